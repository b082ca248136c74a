# Runs Mirror.java, which the Secret `files` contains together with a kubeconfig.
apiVersion: v1
kind: ServiceAccount
metadata: {name: mirror, namespace: java}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: mirror, namespace: java}
rules:
- {apiGroups: [""], resources: [configmaps], verbs: [list, watch, create, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: mirror, namespace: java}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: mirror}
subjects: [{kind: ServiceAccount, name: mirror, namespace: java}]
---
apiVersion: v1
kind: Pod
metadata: {name: mirror, namespace: java}
spec:
  serviceAccountName: mirror
  terminationGracePeriodSeconds: 0
  containers:
  - name: java
    image: host:1
    # Java is not process 1, so that the scenario can suspend it from inside the container.
    command:
    - sh
    - -c
    - /jdk/bin/java -XX:TieredStopAtLevel=1 -cp '/opt/jars/*' /files/Mirror.java /files/kubeconfig & echo $! >/tmp/pid; wait $!
    volumeMounts:
    - {name: usr, mountPath: /usr, readOnly: true}
    - {name: package, mountPath: /opt, readOnly: true}
    - {name: jdk, mountPath: /jdk, readOnly: true}
    - {name: files, mountPath: /files}
  volumes:
  - {name: usr, hostPath: {path: /usr}}
  - {name: package, hostPath: {path: $PACKAGE}}
  - {name: jdk, hostPath: {path: $JDK}}
  - {name: files, secret: {secretName: files}}
