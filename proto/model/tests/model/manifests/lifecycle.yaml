apiVersion: apps/v1
kind: Deployment
metadata: {name: api}
spec:
  selector: {matchLabels: {app: api}}
  template:
    metadata: {labels: {app: api}}
    spec:
      terminationGracePeriodSeconds: 40
      initContainers:
      - name: migrate
        image: example.com/api:1
        args: [migrate]
      - name: proxy
        image: example.com/proxy:1
        restartPolicy: Always
        ports: [{name: admin, containerPort: 9901}]
        startupProbe:
          httpGet: {path: /ready, port: admin}
        lifecycle:
          preStop:
            httpGet: {path: /drain, port: admin}
      containers:
      - name: api
        image: example.com/api:1
        restartPolicy: Always # what the pod says of all
        lifecycle:
          postStart:
            exec: {command: [/bin/warm-up]}
          preStop:
            sleep: {seconds: 5}
        readinessProbe:
          grpc: {port: 9000, service: api}
      - name: log
        image: example.com/log:1
        lifecycle:
          preStop:
            sleep: {seconds: 0}
