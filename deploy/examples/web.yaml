# Six web servers that are spread over the nodes, and one standalone pod.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
  labels:
    app: web
spec:
  replicas: 6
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
          args:
            - |
              echo "Hello from $(hostname)" > /www/index.html
              exec httpd -f -p 80 -h /www
          ports:
            - containerPort: 80
          readinessProbe:
            httpGet:
              path: /
              port: 80
            periodSeconds: 1
          resources:
            requests:
              cpu: 20m
              memory: 16Mi
            limits:
              cpu: 500m
              memory: 64Mi
---
apiVersion: v1
kind: Pod
metadata:
  name: single
  labels:
    app: single
spec:
  terminationGracePeriodSeconds: 2
  containers:
    - name: web
      image: hello:1
      command: ["sh", "-c"]
      args:
        - |
          echo "Hello from $(hostname)" > /www/index.html
          exec httpd -f -p 80 -h /www
      ports:
        - containerPort: 80
      resources:
        limits:
          memory: 64Mi
