# A guestbook. The frontend `guestbook` listens on NodePort 30081. It writes entries to `guestbook-leader` and reads them from two
# followers that replicate the leader. NetworkPolicies restrict the backends to these connections.
#
#   curl 'http://NODE:30081/cgi-bin/sign?hello'
#   curl http://NODE:30081/
apiVersion: v1
kind: Service
metadata:
  name: guestbook
spec:
  type: NodePort
  selector:
    app: guestbook
  ports:
    - port: 80
      targetPort: http
      nodePort: 30081
---
apiVersion: v1
kind: Service
metadata:
  name: guestbook-leader
spec:
  selector:
    app: guestbook-leader
  ports:
    - port: 80
      targetPort: http
---
apiVersion: v1
kind: Service
metadata:
  name: guestbook-followers
spec:
  selector:
    app: guestbook-follower
  ports:
    - port: 80
      targetPort: http
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: guestbook-leader
spec:
  podSelector:
    matchLabels:
      app: guestbook-leader
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - key: app
                operator: In
                values: [guestbook, guestbook-follower]
      ports:
        - port: http
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: guestbook-followers
spec:
  podSelector:
    matchLabels:
      app: guestbook-follower
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app: guestbook
      ports:
        - port: http
  egress:
    - to:
        - podSelector:
            matchLabels:
              app: guestbook-leader
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: guestbook
spec:
  replicas: 2
  selector:
    matchLabels:
      app: guestbook
  template:
    metadata:
      labels:
        app: guestbook
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: web
          image: hello:1
          command: ["sh", "-c"]
          args:
            - |
              mkdir -p /www/cgi-bin && rm -f /www/index.html
              cat > /www/cgi-bin/index.cgi <<'PAGE'
              #!/bin/sh
              printf 'Content-Type: text/plain\r\n\r\n'
              exec wget -q -O - http://guestbook-followers/entries
              PAGE
              cat > /www/cgi-bin/sign <<'PAGE'
              #!/bin/sh
              printf 'Content-Type: text/plain\r\n\r\n'
              exec wget -q -O - "http://guestbook-leader/cgi-bin/add?$QUERY_STRING"
              PAGE
              chmod +x /www/cgi-bin/*
              exec httpd -f -p 8080 -h /www
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            tcpSocket:
              port: http
            periodSeconds: 1
          resources:
            limits:
              memory: 64Mi
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: guestbook-leader
spec:
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app: guestbook-leader
  template:
    metadata:
      labels:
        app: guestbook-leader
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: web
          image: hello:1
          command: ["sh", "-c"]
          args:
            - |
              mkdir -p /www/cgi-bin && : > /www/entries
              cat > /www/cgi-bin/add <<'PAGE'
              #!/bin/sh
              printf 'Content-Type: text/plain\r\n\r\nthank you\n'
              printf '%s\n' "$QUERY_STRING" >> /www/entries
              PAGE
              chmod +x /www/cgi-bin/add
              exec httpd -f -p 8080 -h /www
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /entries
              port: http
            periodSeconds: 1
          resources:
            limits:
              memory: 64Mi
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: guestbook-follower
spec:
  replicas: 2
  selector:
    matchLabels:
      app: guestbook-follower
  template:
    metadata:
      labels:
        app: guestbook-follower
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: copy
          image: hello:1
          command: ["sh", "-c"]
          args:
            - |
              while sleep 1; do
                timeout 2 wget -q -O /data/new http://guestbook-leader/entries && mv /data/new /data/entries
              done
          volumeMounts:
            - name: data
              mountPath: /data
          resources:
            limits:
              memory: 64Mi
        - name: web
          image: hello:1
          command: ["httpd", "-f", "-p", "8080", "-h", "/data"]
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /entries
              port: http
            periodSeconds: 1
          volumeMounts:
            - name: data
              mountPath: /data
              readOnly: true
          resources:
            limits:
              memory: 64Mi
      volumes:
        - name: data
          emptyDir: {}
