# A web server with its configuration, as tutorials have it.
apiVersion: v1
kind: Namespace
metadata:
  name: shop
  labels:
    team: storefront
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: web-config
  namespace: shop
data:
  LOG_LEVEL: info
  nginx.conf: |
    worker_processes auto;
    events { worker_connections 1024; }
    http {
    	server { listen 8080; }
    }
  empty: ""
binaryData:
  favicon.ico: AAABAAEAEBAAAAEAIABoBAAA
immutable: false
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
  namespace: shop
  labels: &labels
    app.kubernetes.io/name: web
    app.kubernetes.io/version: "1.27"
  annotations:
    example.com/owner: "storefront@example.com"
spec:
  replicas: 3
  revisionHistoryLimit: 5
  progressDeadlineSeconds: 120
  minReadySeconds: 5
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 25%
  selector:
    matchLabels:
      app.kubernetes.io/name: web
    matchExpressions:
    - key: app.kubernetes.io/name
      operator: In
      values: [web, www]
  template:
    metadata:
      creationTimestamp: null
      labels: *labels
      annotations:
        kubernetes.io/ingress-bandwidth: 10M
        kubernetes.io/egress-bandwidth: 10M
    spec:
      nodeSelector:
        kubernetes.io/os: linux
      initContainers:
      - name: prepare
        image: busybox:1.36
        command: ["sh", "-c", "cp /config/nginx.conf /work/"]
        volumeMounts:
        - {name: config, mountPath: /config, readOnly: true}
        - {name: work, mountPath: /work}
      containers:
      - name: nginx
        image: registry.example.com:5000/library/nginx:1.27@sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
        imagePullPolicy: IfNotPresent
        args:
        - -g
        - "daemon off;"
        ports:
        - name: http
          containerPort: 8080
          protocol: TCP
        - name: metrics
          containerPort: 9113
          hostPort: 19113
        envFrom:
        - prefix: CFG_
          configMapRef:
            name: web-config
            optional: true
        env:
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: VERSION
          valueFrom:
            fieldRef:
              fieldPath: metadata.labels['app.kubernetes.io/version']
        - name: LOG_LEVEL
          valueFrom:
            configMapKeyRef:
              name: web-config
              key: LOG_LEVEL
        - name: EMPTY
        resources:
          requests:
            cpu: 100m
            memory: 64Mi
          limits:
            cpu: 0.5
            memory: 128Mi
            bulkhead.io/read-bps: 10M
            bulkhead.io/write-iops: 500
        livenessProbe:
          httpGet:
            path: /healthz
            port: http
            httpHeaders:
            - name: X-Probe
              value: "1"
          initialDelaySeconds: 3
        readinessProbe:
          tcpSocket:
            port: 8080
          periodSeconds: 5
          successThreshold: 2
        startupProbe:
          exec:
            command:
            - cat
            - /tmp/started
          failureThreshold: 30
        volumeMounts:
        - name: work
          mountPath: /etc/nginx/nginx.conf
          subPath: nginx.conf
        terminationMessagePath: /dev/termination-log
      volumes:
      - name: config
        configMap:
          name: web-config
          defaultMode: 0644
          items:
          - key: nginx.conf
            path: conf.d/nginx.conf
            mode: 0o400
      - name: work
        emptyDir: {}
status: {}
