# Vault in development mode. It may review tokens, and issue credentials in the namespace `shop`.
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: vault, namespace: vault}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: vault, namespace: shop}
rules:
- {apiGroups: [""], resources: [serviceaccounts], verbs: [create, delete]}
- {apiGroups: [""], resources: [serviceaccounts/token], verbs: [create]}
- {apiGroups: [rbac.authorization.k8s.io], resources: [roles, rolebindings], verbs: [create, delete]}
# Vault can grant only the permissions that it has.
- {apiGroups: [""], resources: [configmaps], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: vault, namespace: shop}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: vault}
subjects: [{kind: ServiceAccount, name: vault, namespace: vault}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: vault}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:auth-delegator"}
subjects: [{kind: ServiceAccount, name: vault, namespace: vault}]
---
apiVersion: v1
kind: Service
metadata: {name: vault, namespace: vault}
spec:
  type: NodePort
  selector: {app: vault}
  ports: [{port: 8200, nodePort: 30200}]
---
apiVersion: v1
kind: Pod
metadata: {name: vault, namespace: vault, labels: {app: vault}}
spec:
  serviceAccountName: vault
  terminationGracePeriodSeconds: 0
  containers:
  - name: vault
    image: host:1
    # Vault logs the cause of a rejected login only at the debug level.
    command: [/opt/bin/vault, server, -log-level=debug, -dev, -dev-root-token-id=root, "-dev-listen-address=0.0.0.0:8200"]
    env:
    # The cloud libraries in Vault must not query metadata services.
    - {name: SNOWFLAKE_DISABLE_PLATFORM_DETECTION, value: "true"}
    - {name: AWS_EC2_METADATA_DISABLED, value: "true"}
    # The development mode creates the root token after the server has become healthy.
    readinessProbe:
      httpGet: {port: 8200, path: /v1/auth/token/lookup-self, httpHeaders: [{name: X-Vault-Token, value: root}]}
      periodSeconds: 1
      timeoutSeconds: 10
    volumeMounts:
    - {name: usr, mountPath: /usr, readOnly: true}
    - {name: package, mountPath: /opt, readOnly: true}
  volumes:
  - {name: usr, hostPath: {path: /usr}}
  - {name: package, hostPath: {path: $PACKAGE}}
