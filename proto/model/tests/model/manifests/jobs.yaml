apiVersion: batch/v1
kind: Job
metadata:
  name: migrate
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 600
  ttlSecondsAfterFinished: 0
  completionMode: NonIndexed
  podReplacementPolicy: TerminatingOrFailed
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: migrate
          image: registry.example/shop:1.4
          command: [shop, migrate]
---
apiVersion: batch/v1
kind: Job
metadata:
  name: queue
spec:
  parallelism: 3
  suspend: true
  template:
    metadata:
      labels:
        app: queue
    spec:
      restartPolicy: OnFailure
      containers:
        - name: worker
          image: registry.example/worker:2
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: report
spec:
  schedule: "30 2 * * mon-fri"
  timeZone: Europe/Berlin
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 600
  successfulJobsHistoryLimit: 0
  jobTemplate:
    metadata:
      labels:
        app: report
    spec:
      backoffLimit: 1
      template:
        spec:
          restartPolicy: OnFailure
          containers:
            - name: report
              image: registry.example/report:3
