apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "web.metadata" . | nindent 2 }}
data:
  index.html: {{ .Values.greeting | quote }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "web.metadata" . | nindent 2 }}
spec:
  {{- if not .Values.autoscaling }}
  replicas: {{ .Values.replicas }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "web.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "web.selector" . | nindent 8 }}
      annotations:
        checksum/page: {{ sha256sum .Values.greeting }}
    spec:
      terminationGracePeriodSeconds: 0
      securityContext: {}
      containers:
        - name: web
          image: {{ .Values.image }}
          command: [httpd, -f, -p, "8080", -h, /page]
          ports:
            - {name: http, containerPort: 8080, protocol: TCP}
          livenessProbe:
            httpGet: {path: /, port: http}
          readinessProbe:
            httpGet: {path: /, port: http}
            periodSeconds: 1
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: page, mountPath: /page, readOnly: true}
      volumes:
        - {name: page, configMap: {name: {{ .Release.Name }}}}
{{- if .Values.autoscaling }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  {{- include "web.metadata" . | nindent 2 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ .Release.Name }}}
  minReplicas: 1
  maxReplicas: 2
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: 80}
{{- end }}
