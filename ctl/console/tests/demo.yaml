# The application in the screenshots. Every image is the example image under another name.
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: Namespace
metadata: {name: monitoring}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: storefront, namespace: shop, labels: {app: storefront}}
spec:
  replicas: 6
  selector: {matchLabels: {app: storefront}}
  template:
    metadata: {labels: {app: storefront}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: storefront
          image: shop/storefront:2.4.0
          command: [sh, -c, 'exec httpd -f -p 8080 -h /www']
          resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 64Mi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: catalog, namespace: shop, labels: {app: catalog}}
spec:
  replicas: 4
  selector: {matchLabels: {app: catalog}}
  template:
    metadata: {labels: {app: catalog}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: catalog
          image: shop/catalog:1.9.2
          command: [sh, -c, 'exec httpd -f -p 8080 -h /www']
          resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 64Mi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: checkout, namespace: shop, labels: {app: checkout}}
spec:
  replicas: 3
  selector: {matchLabels: {app: checkout}}
  template:
    metadata: {labels: {app: checkout}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: checkout
          image: shop/checkout:3.1.0
          command: [sh, -c, 'exec httpd -f -p 8080 -h /www']
          resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 64Mi}}
---
# Fails: the program writes to its read-only root file system.
apiVersion: apps/v1
kind: Deployment
metadata: {name: payments, namespace: shop, labels: {app: payments}}
spec:
  replicas: 2
  selector: {matchLabels: {app: payments}}
  template:
    metadata: {labels: {app: payments}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: payments
          image: shop/payments:0.8.1
          command: [mkdir, /cache]
          securityContext: {readOnlyRootFilesystem: true}
          resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 64Mi}}
---
# Waits: no node has this much memory.
apiVersion: apps/v1
kind: Deployment
metadata: {name: recommender, namespace: shop, labels: {app: recommender}}
spec:
  replicas: 1
  selector: {matchLabels: {app: recommender}}
  template:
    metadata: {labels: {app: recommender}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: recommender
          image: shop/catalog:1.9.2
          command: [sh, -c, 'exec httpd -f -p 8080 -h /www']
          resources: {requests: {memory: 512Gi}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: orders-db, namespace: shop, labels: {app: orders-db}}
spec:
  replicas: 2
  selector: {matchLabels: {app: orders-db}}
  template:
    metadata: {labels: {app: orders-db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: orders-db
          image: shop/database:17
          command: [sh, -c, 'swapoff /data; head -c $((9 + 19 * ${HOSTNAME##*-}))000000 /dev/zero >/data/table; exec httpd -f -p 8080']
          resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 64Mi}}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 32Mi}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: node-exporter, namespace: monitoring, labels: {app: node-exporter}}
spec:
  selector: {matchLabels: {app: node-exporter}}
  template:
    metadata: {labels: {app: node-exporter}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: node-exporter
          image: monitoring/exporter:1.8
          command: [sh, -c, 'exec httpd -f -p 8080 -h /www']
          resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 64Mi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: dashboards, namespace: monitoring, labels: {app: dashboards}}
spec:
  replicas: 2
  selector: {matchLabels: {app: dashboards}}
  template:
    metadata: {labels: {app: dashboards}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: dashboards
          image: monitoring/exporter:1.8
          command: [sh, -c, 'exec httpd -f -p 8080 -h /www']
          resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 64Mi}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly-backup, namespace: shop}
spec:
  schedule: 30 2 * * *
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: backup, image: "shop/database:17", command: ["true"]}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: migrate-schema, namespace: shop}
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{name: migrate, image: "shop/database:17", command: ["true"]}]
---
apiVersion: v1
kind: Service
metadata: {name: storefront, namespace: shop}
spec: {selector: {app: storefront}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: catalog, namespace: shop}
spec: {selector: {app: catalog}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: checkout, namespace: shop}
spec: {selector: {app: checkout}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: payments, namespace: shop}
spec: {selector: {app: payments}, ports: [{port: 443, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: orders-db, namespace: shop}
spec: {clusterIP: None, selector: {app: orders-db}, ports: [{port: 5432, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: dashboards, namespace: monitoring}
spec: {selector: {app: dashboards}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop, namespace: shop}
spec:
  rules:
    - host: shop.example.com
      http:
        paths:
          - {path: /, pathType: Prefix, backend: {service: {name: storefront, port: {number: 80}}}}
          - {path: /catalog, pathType: Prefix, backend: {service: {name: catalog, port: {number: 80}}}}
          - {path: /checkout, pathType: Prefix, backend: {service: {name: checkout, port: {number: 80}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: dashboards, namespace: monitoring}
spec:
  rules:
    - host: dashboards.example.com
      http:
        paths:
          - {path: /, pathType: Prefix, backend: {service: {name: dashboards, port: {number: 80}}}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: payments-clients, namespace: shop}
spec:
  podSelector: {matchLabels: {app: payments}}
  ingress:
    - from: [{podSelector: {matchLabels: {app: checkout}}}]
      ports: [{port: 8080}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: database-clients, namespace: shop}
spec:
  podSelector: {matchLabels: {app: orders-db}}
  ingress:
    - from: [{podSelector: {matchLabels: {app: checkout}}}, {podSelector: {matchLabels: {app: catalog}}}]
      ports: [{port: 8080}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: storefront, namespace: shop}
data:
  currency: EUR
  features.ini: |
    [search]
    suggestions = true
---
apiVersion: v1
kind: Secret
metadata: {name: orders-db, namespace: shop}
stringData: {username: orders, password: not-a-real-password}
