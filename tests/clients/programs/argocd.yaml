# Argo CD without its web server. It has no cluster-wide permission, and manages only the namespace `shop`.
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: applications.argoproj.io}
spec:
  group: argoproj.io
  scope: Namespaced
  names: {kind: Application, plural: applications}
  versions:
  - {name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: appprojects.argoproj.io}
spec:
  group: argoproj.io
  scope: Namespaced
  names: {kind: AppProject, plural: appprojects}
  versions:
  - {name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: argocd, namespace: argocd}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: argocd, namespace: argocd}
rules:
- {apiGroups: [""], resources: [configmaps, secrets], verbs: [get, list, watch]}
- {apiGroups: [""], resources: [events], verbs: [create]}
- {apiGroups: [argoproj.io], resources: [appprojects], verbs: [get, list, watch]}
- {apiGroups: [argoproj.io], resources: [applications], verbs: [get, list, watch, update, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: argocd, namespace: argocd}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: argocd}
subjects: [{kind: ServiceAccount, name: argocd, namespace: argocd}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: argocd, namespace: shop}
rules:
- {apiGroups: [""], resources: [configmaps, services], verbs: [get, list, watch, create, patch, delete]}
- {apiGroups: [apps], resources: [deployments, statefulsets, daemonsets], verbs: [get, list, watch, create, patch, delete]}
- {apiGroups: [""], resources: [pods], verbs: [list, watch]}
- {apiGroups: [apps], resources: [replicasets, controllerrevisions], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: argocd, namespace: shop}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: argocd}
subjects: [{kind: ServiceAccount, name: argocd, namespace: argocd}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: argocd-cm, namespace: argocd, labels: {app.kubernetes.io/part-of: argocd}}
# Argo CD skips each kind that it may not list, after it has confirmed the refusal with a SelfSubjectAccessReview.
data: {resource.respectRBAC: strict}
---
apiVersion: v1
kind: Secret
metadata: {name: argocd-secret, namespace: argocd, labels: {app.kubernetes.io/part-of: argocd}}
stringData: {server.secretkey: unused}
---
apiVersion: v1
kind: Secret
metadata: {name: cluster, namespace: argocd, labels: {argocd.argoproj.io/secret-type: cluster}}
stringData: {name: local, server: "https://kubernetes.default.svc", namespaces: shop, config: "{}"}
---
apiVersion: v1
kind: Pod
metadata: {name: argocd, namespace: argocd}
spec:
  serviceAccountName: argocd
  terminationGracePeriodSeconds: 0
  containers:
  - name: redis
    image: host:1
    command: [/opt/bin/redis-server, --bind, 127.0.0.1, --save, ""]
    volumeMounts: &mounts
    - {name: usr, mountPath: /usr, readOnly: true}
    - {name: package, mountPath: /opt, readOnly: true}
    - {name: repository, mountPath: /repository, readOnly: true}
  - name: repo-server
    image: host:1
    command: [/opt/bin/argocd, "--redis=127.0.0.1:6379", --disable-tls, --logformat=text, --loglevel=warn]
    env:
    - {name: ARGOCD_BINARY_NAME, value: argocd-repo-server}
    - {name: ARGOCD_GPG_ENABLED, value: "false"}
    - {name: AWS_EC2_METADATA_DISABLED, value: "true"}
    readinessProbe: {tcpSocket: {port: 8081}, periodSeconds: 1}
    volumeMounts: *mounts
  - name: controller
    image: host:1
    command:
    - /opt/bin/argocd
    - --redis=127.0.0.1:6379
    - --repo-server=127.0.0.1:8081
    - --repo-server-plaintext
    - --app-resync=3600
    - --self-heal-timeout-seconds=1
    - --persist-resource-health
    - --logformat=text
    env:
    - {name: ARGOCD_BINARY_NAME, value: argocd-application-controller}
    - {name: AWS_EC2_METADATA_DISABLED, value: "true"}
    volumeMounts: *mounts
  volumes:
  - {name: usr, hostPath: {path: /usr}}
  - {name: package, hostPath: {path: $PACKAGE}}
  - {name: repository, hostPath: {path: $REPOSITORY}}
