apiVersion: apps/v1
kind: Deployment
metadata:
  name: anchored
spec:
  strategy: {type: Recreate}
  replicas: 0
  selector: {matchLabels: &match {app: anchored}}
  template:
    metadata: {labels: *match}
    spec:
      containers:
      - &main
        name: one
        image: nginx:1.27
        resources: &small
          limits: {cpu: 1e-1, memory: 64Mi}
      - name: two
        image: busybox:1.36
        command: [sleep, infinity]
        resources: *small
