# An Ingress for hello.example.com that routes /time to the Service `clock` and all other paths to `web`. Try it without DNS:
#   curl --resolve hello.example.com:80:NODE http://hello.example.com/
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: hello
spec:
  rules:
    - host: hello.example.com
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: web
                port:
                  name: http
          - path: /time
            pathType: Prefix
            backend:
              service:
                name: clock
                port:
                  name: http
---
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  selector:
    app: web
  ports:
    - name: http
      port: 80
      targetPort: http
---
apiVersion: v1
kind: Service
metadata:
  name: clock
spec:
  selector:
    app: clock
  ports:
    - name: http
      port: 80
      targetPort: http
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 2
  selector:
    matchLabels:
      app: web
  template:
    metadata:
      labels:
        app: web
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: web
          image: hello:1
          command: ["sh", "-c"]
          args: ["hostname > /www/index.html; exec httpd -f -p 8080 -h /www"]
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
  name: clock
spec:
  replicas: 1
  selector:
    matchLabels:
      app: clock
  template:
    metadata:
      labels:
        app: clock
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: web
          image: hello:1
          command: ["sh", "-c"]
          args:
            - |
              mkdir -p /www/time
              while date > /www/next && mv /www/next /www/time/index.html; do sleep 1; done &
              exec httpd -f -p 8080 -h /www
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /time/
              port: http
            periodSeconds: 1
          resources:
            limits:
              memory: 64Mi
