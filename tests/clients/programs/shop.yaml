# The content of Argo CD's repository. Every pod logs its release and its text, and exits if either is `broken`.
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {TEXT: $VALUE}
---
# The name changes with the text, so Argo CD must prune the previous object.
apiVersion: v1
kind: ConfigMap
metadata: {name: only-$VALUE}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
  annotations: {bulkhead.io/config-rollout: "true", bulkhead.io/auto-rollback: "true"}
spec:
  replicas: 1
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: host:1
        command: [sh, -c, "echo $RELEASE $TEXT | grep -v broken && exec httpd -f -p 8080"]
        envFrom: [{configMapRef: {name: settings}}]
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: store
  annotations: {bulkhead.io/config-rollout: "true", bulkhead.io/auto-rollback: "true"}
spec:
  selector: {matchLabels: {app: store}}
  template:
    metadata: {labels: {app: store}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: host:1
        command: [sh, -c, "echo $RELEASE $TEXT | grep -v broken && exec httpd -f -p 8080"]
        envFrom: [{configMapRef: {name: settings}}]
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: agent
  annotations: {bulkhead.io/config-rollout: "true", bulkhead.io/auto-rollback: "true"}
spec:
  selector: {matchLabels: {app: agent}}
  template:
    metadata: {labels: {app: agent}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: host:1
        command: [sh, -c, "echo $RELEASE $TEXT | grep -v broken && exec httpd -f -p 8080"]
        envFrom: [{configMapRef: {name: settings}}]
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
