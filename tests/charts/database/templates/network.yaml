apiVersion: v1
kind: Service
metadata:
  {{- include "database.metadata" . | nindent 2 }}
  annotations:
spec:
  type: ClusterIP
  clusterIP: None
  publishNotReadyAddresses: true
  sessionAffinity: None
  ports:
    - {name: database, port: 5432, targetPort: database, nodePort: null}
  selector:
    {{- include "database.selector" . | nindent 4 }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "database.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "database.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  egress:
    - {}
  ingress:
    - ports: [{port: 5432}]
---
apiVersion: {{ .Capabilities.APIVersions.Has "policy/v1/PodDisruptionBudget" | ternary "policy/v1" "policy/v1beta1" }}
kind: PodDisruptionBudget
metadata:
  {{- include "database.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "database.selector" . | nindent 6 }}
