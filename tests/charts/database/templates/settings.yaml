{{- $before := lookup "v1" "Secret" .Release.Namespace .Release.Name }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "database.metadata" . | nindent 2 }}
type: Opaque
data:
  password: {{ dig "data" "password" (randAlphaNum 16 | b64enc) $before | quote }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "database.metadata" . | nindent 2 }}
data:
  database.conf: |
    connections = {{ .Values.connections }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "database.metadata" . | nindent 2 }}
automountServiceAccountToken: false
