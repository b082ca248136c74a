# As charts write them, and as Kubernetes gives them back.
apiVersion: v1
kind: Service
metadata:
  name: web
  labels:
    app.kubernetes.io/name: web
spec:
  type: NodePort
  selector:
    app: web
  ports:
    - name: http
      port: 80
      targetPort: http
      nodePort: 30080
      appProtocol: http
    - name: dns
      port: 53
      protocol: UDP
  sessionAffinity: ClientIP
  externalTrafficPolicy: Local
---
apiVersion: v1
kind: Service
metadata:
  name: db
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: db
---
apiVersion: v1
kind: Service
metadata:
  name: mail
spec:
  type: ExternalName
  externalName: mail.example.com
---
apiVersion: v1
kind: Service
metadata:
  annotations:
    kubectl.kubernetes.io/last-applied-configuration: "{}"
  creationTimestamp: "2025-01-01T00:00:00Z"
  name: front
  namespace: default
  resourceVersion: "4711"
  uid: 6f1f7cf1-7a2c-4a51-8f4e-6f2d1b3f6c11
spec:
  allocateLoadBalancerNodePorts: true
  clusterIP: 10.96.7.7
  clusterIPs:
  - 10.96.7.7
  externalTrafficPolicy: Cluster
  internalTrafficPolicy: Cluster
  ipFamilies:
  - IPv4
  ipFamilyPolicy: SingleStack
  loadBalancerIP: ""
  ports:
  - name: https
    nodePort: 31234
    port: 443
    protocol: TCP
    targetPort: 8443
  selector:
    app: front
  sessionAffinity: None
  type: LoadBalancer
status:
  loadBalancer:
    ingress:
    - ip: 203.0.113.7
