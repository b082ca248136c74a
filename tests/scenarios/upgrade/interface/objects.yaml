# Running workloads, Bulkhead's own annotations, and narrow roles. A release stores the objects that its schema level supports.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {kept: 'yes'}}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web, kept: 'yes'}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: main, image: 'hello:1', command: [httpd, -f, -p, '80', -h, /data], volumeMounts: [{name: data, mountPath: /data}]}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Secret
metadata: {name: users}
stringData: {auth: 'ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ='}
---
apiVersion: v1
kind: Pod
metadata: {name: finished}
spec: {restartPolicy: Never, containers: [{name: main, image: 'hello:1', command: [echo]}]}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: annotated
  annotations: {bulkhead.io/auto-rollback: 'true', bulkhead.io/canary: '1', bulkhead.io/canary-duration: 1m}
spec:
  replicas: 0
  selector: {matchLabels: {app: annotated}}
  template:
    metadata:
      labels: {app: annotated}
      annotations: {bulkhead.io/pids-limit: '100', bulkhead.io/oom-kill: process, bulkhead.io/backup-freeze-limit: 5s}
    spec: {containers: [{name: main, image: 'hello:1'}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: word}
data: {OTHER: a}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: configured
  labels: {kept: 'yes'}
  annotations: {bulkhead.io/config-rollout: 'true'}
spec:
  selector: {matchLabels: {app: configured}}
  template:
    metadata: {labels: {app: configured, kept: 'yes'}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: main, image: 'hello:1', command: [sleep, '3600'], envFrom: [{configMapRef: {name: word}}]}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: stateful
  labels: {kept: 'yes'}
  annotations: {bulkhead.io/config-rollout: 'true'}
spec:
  serviceName: stateful
  selector: {matchLabels: {app: stateful}}
  template:
    metadata: {labels: {app: stateful, kept: 'yes'}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: main, image: 'hello:1', command: [sleep, '3600'], envFrom: [{configMapRef: {name: word}}]}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: daemons
  labels: {kept: 'yes'}
  annotations: {bulkhead.io/config-rollout: 'true'}
spec:
  selector: {matchLabels: {app: daemons}}
  template:
    metadata: {labels: {app: daemons, kept: 'yes'}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: main, image: 'hello:1', command: [sleep, '3600'], envFrom: [{configMapRef: {name: word}}]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: get}
rules: [{apiGroups: ['', apps, batch], resources: [pods, deployments, statefulsets, jobs], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: list}
rules: [{apiGroups: ['', apps, batch], resources: [pods, configmaps, secrets, jobs], verbs: [list]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: delete}
rules: [{apiGroups: ['', apps, batch], resources: [pods, configmaps, secrets, deployments], verbs: [delete]}]
