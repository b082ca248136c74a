# A pod in which the scenario runs OpenTofu. The ConfigMap `files` contains main.tf.
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: tofu, namespace: tofu}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: tofu, namespace: tofu}
rules:
- {apiGroups: [""], resources: [secrets], verbs: [get, list, create, update]}
- {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: tofu, namespace: tofu}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tofu}
subjects: [{kind: ServiceAccount, name: tofu, namespace: tofu}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: tofu, namespace: shop}
rules:
- {apiGroups: [""], resources: [configmaps, services], verbs: [get, create, patch, delete]}
- {apiGroups: [apps], resources: [deployments, statefulsets, daemonsets], verbs: [get, create, patch, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: tofu, namespace: shop}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tofu}
subjects: [{kind: ServiceAccount, name: tofu, namespace: tofu}]
---
apiVersion: v1
kind: Pod
metadata: {name: tofu, namespace: tofu}
spec:
  serviceAccountName: tofu
  terminationGracePeriodSeconds: 0
  containers:
  - name: tofu
    image: host:1
    command: [sleep, inf]
    workingDir: /root
    env:
    - {name: CHECKPOINT_DISABLE, value: "1"}
    - {name: AWS_EC2_METADATA_DISABLED, value: "true"}
    volumeMounts:
    - {name: usr, mountPath: /usr, readOnly: true}
    - {name: package, mountPath: /opt, readOnly: true}
    - {name: files, mountPath: /root/main.tf, subPath: main.tf}
  volumes:
  - {name: usr, hostPath: {path: /usr}}
  - {name: package, hostPath: {path: $PACKAGE}}
  - {name: files, configMap: {name: files}}
