# A small shop of three Deployments that find each other by Service name, on any node. `front` listens on NodePort 30080, and fetches
# the list of articles from `catalog` and their quantities from `stock`. A NetworkPolicy allows only `front` to reach these two.
apiVersion: v1
kind: Service
metadata:
  name: front
spec:
  type: NodePort
  selector:
    app: front
  ports:
    - port: 80
      targetPort: http
      nodePort: 30080
---
apiVersion: v1
kind: Service
metadata:
  name: catalog
spec:
  selector:
    app: catalog
  ports:
    - port: 80
      targetPort: http
---
apiVersion: v1
kind: Service
metadata:
  name: stock
spec:
  selector:
    app: stock
  ports:
    - port: 8000
      targetPort: http
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: behind-the-front
spec:
  podSelector:
    matchExpressions:
      - key: app
        operator: In
        values: [catalog, stock]
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app: front
      ports:
        - port: http
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: front
spec:
  replicas: 2
  selector:
    matchLabels:
      app: front
  template:
    metadata:
      labels:
        app: front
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
              for article in $(wget -q -O - http://catalog/); do
                echo "$article: $(wget -q -O - "http://stock:8000/$article")"
              done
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
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: catalog
spec:
  replicas: 2
  selector:
    matchLabels:
      app: catalog
  template:
    metadata:
      labels:
        app: catalog
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: web
          image: hello:1
          command: ["sh", "-c"]
          args:
            - |
              printf 'apples\npears\n' > /www/index.html
              exec httpd -f -p 8080 -h /www
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /
              port: http
            periodSeconds: 1
          resources:
            limits:
              memory: 64Mi
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: stock
spec:
  replicas: 2
  selector:
    matchLabels:
      app: stock
  template:
    metadata:
      labels:
        app: stock
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: web
          image: hello:1
          command: ["sh", "-c"]
          args:
            - |
              echo 12 > /www/apples
              echo 7 > /www/pears
              exec httpd -f -p 8080 -h /www
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /apples
              port: http
            periodSeconds: 1
          resources:
            limits:
              memory: 64Mi
