apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "operator.metadata" . | nindent 2 }}
data:
  operator.sh: {{ .Files.Get "files/operator.sh" | toJson }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "operator.metadata" . | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  strategy:
    rollingUpdate: {maxSurge: 100%, maxUnavailable: 0}
  selector:
    matchLabels:
      {{- include "operator.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "operator.selector" . | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: manager
    spec:
      serviceAccountName: {{ .Release.Name }}
      terminationGracePeriodSeconds: 10
      securityContext: {runAsNonRoot: true, runAsUser: 65532}
      containers:
        - name: manager
          image: {{ .Values.image }}
          command: [sh, /operator/operator.sh]
          env:
            - {name: HOME, value: /tmp}
            - {name: LEASE, value: {{ .Release.Name }}}
            - {name: LEASE_SECONDS, value: {{ .Values.leaseSeconds | quote }}}
            - {name: SALUTE, value: {{ .Values.salute | quote }}}
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: operator, mountPath: /operator}
      volumes:
        - {name: operator, configMap: {name: {{ .Release.Name }}}}
