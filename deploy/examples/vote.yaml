# A poll between cats and dogs. `vote` accepts votes on NodePort 30082 and adds them to `queue`. Workers move them to `tally`, which
# counts them. `result` shows the totals on NodePort 30083. NetworkPolicies restrict the backends to these connections.
#
#   curl 'http://NODE:30082/cgi-bin/for?cats'
#   curl http://NODE:30083/
apiVersion: v1
kind: Service
metadata:
  name: vote
spec:
  type: NodePort
  selector:
    app: vote
  ports:
    - port: 80
      targetPort: http
      nodePort: 30082
---
apiVersion: v1
kind: Service
metadata:
  name: result
spec:
  type: NodePort
  selector:
    app: result
  ports:
    - port: 80
      targetPort: http
      nodePort: 30083
---
apiVersion: v1
kind: Service
metadata:
  name: queue
spec:
  selector:
    app: queue
  ports:
    - port: 80
      targetPort: http
---
apiVersion: v1
kind: Service
metadata:
  name: tally
spec:
  selector:
    app: tally
  ports:
    - port: 80
      targetPort: http
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: queue
spec:
  podSelector:
    matchLabels:
      app: queue
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - key: app
                operator: In
                values: [vote, worker]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tally
spec:
  podSelector:
    matchLabels:
      app: tally
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - key: app
                operator: In
                values: [worker, result]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: worker
spec:
  podSelector:
    matchLabels:
      app: worker
  policyTypes: [Ingress, Egress]
  egress:
    - to:
        - podSelector:
            matchExpressions:
              - key: app
                operator: In
                values: [queue, tally]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vote
spec:
  replicas: 2
  selector:
    matchLabels:
      app: vote
  template:
    metadata:
      labels:
        app: vote
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: web
          image: hello:1
          command: ["sh", "-c"]
          args:
            - |
              mkdir -p /www/cgi-bin
              cat > /www/cgi-bin/for <<'PAGE'
              #!/bin/sh
              printf 'Content-Type: text/plain\r\n\r\n'
              case $QUERY_STRING in
                cats|dogs) exec wget -q -O - "http://queue/cgi-bin/put?$QUERY_STRING" ;;
                *) echo 'cats or dogs?' ;;
              esac
              PAGE
              chmod +x /www/cgi-bin/for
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
  name: queue
spec:
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app: queue
  template:
    metadata:
      labels:
        app: queue
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: web
          image: hello:1
          command: ["sh", "-c"]
          args:
            - |
              mkdir -p /www/cgi-bin /votes
              cat > /www/cgi-bin/put <<'PAGE'
              #!/bin/sh
              printf 'Content-Type: text/plain\r\n\r\n'
              file=$(mktemp /votes/.XXXXXX) && echo "$QUERY_STRING" > "$file" && mv "$file" "/votes/${file#/votes/.}" && echo taken
              PAGE
              cat > /www/cgi-bin/take <<'PAGE'
              #!/bin/sh
              printf 'Content-Type: text/plain\r\n\r\n'
              # If two workers request the same vote at once, only one receives it.
              for file in /votes/*; do
                mv "$file" /tmp/ 2>/dev/null && exec cat "/tmp/${file#/votes/}"
              done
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
  name: worker
spec:
  replicas: 2
  selector:
    matchLabels:
      app: worker
  template:
    metadata:
      labels:
        app: worker
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: work
          image: hello:1
          command: ["sh", "-c"]
          args:
            - |
              while :; do
                vote=$(timeout 5 wget -q -O - http://queue/cgi-bin/take)
                if [ -z "$vote" ]; then sleep 1; continue; fi
                until timeout 5 wget -q -O - "http://tally/cgi-bin/count?$vote"; do sleep 1; done
              done
          resources:
            limits:
              memory: 64Mi
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tally
spec:
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app: tally
  template:
    metadata:
      labels:
        app: tally
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: web
          image: hello:1
          command: ["sh", "-c"]
          args:
            - |
              mkdir -p /www/cgi-bin && : > /tmp/votes
              cat > /www/cgi-bin/count <<'PAGE'
              #!/bin/sh
              printf 'Content-Type: text/plain\r\n\r\n'
              echo "$QUERY_STRING" >> /tmp/votes
              PAGE
              cat > /www/cgi-bin/index.cgi <<'PAGE'
              #!/bin/sh
              printf 'Content-Type: text/plain\r\n\r\n'
              for side in cats dogs; do echo "$side: $(grep -c "$side" /tmp/votes)"; done
              PAGE
              chmod +x /www/cgi-bin/*
              rm -f /www/index.html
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
  name: result
spec:
  selector:
    matchLabels:
      app: result
  template:
    metadata:
      labels:
        app: result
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
              exec wget -q -O - http://tally/
              PAGE
              chmod +x /www/cgi-bin/index.cgi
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
