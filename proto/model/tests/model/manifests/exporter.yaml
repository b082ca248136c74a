# What every machine has: it sees the whole node, also what is mounted later.
apiVersion: v1
kind: ServiceAccount
metadata: {name: exporter}
secrets: [{name: exporter-token}]
imagePullSecrets: [{name: registry}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: exporter}
spec:
  selector: {matchLabels: {app: exporter}}
  template:
    metadata: {labels: {app: exporter}}
    spec:
      serviceAccount: exporter
      hostNetwork: true
      hostPID: true
      containers:
        - name: exporter
          image: exporter:1
          args: [--path.rootfs=/host/root]
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: {cpu: 100m, memory: 64Mi, ephemeral-storage: 50Mi}
            limits: {memory: 128Mi, ephemeral-storage: 2Gi}
          volumeMounts:
            - {name: root, mountPath: /host/root, mountPropagation: HostToContainer, readOnly: true}
            - {name: sys, mountPath: /host/sys, readOnly: true, recursiveReadOnly: IfPossible}
        - name: mounter
          image: mounter:1
          securityContext: {privileged: true}
          volumeMounts:
            - {name: mounts, mountPath: /mounts, mountPropagation: Bidirectional}
      volumes:
        - name: root
          hostPath: {path: /}
        - name: sys
          hostPath: {path: /sys}
        - name: mounts
          hostPath: {path: /srv/mounts}
---
apiVersion: v1
kind: Pod
metadata: {name: shell}
spec:
  activeDeadlineSeconds: 3600
  restartPolicy: Never
  imagePullSecrets: [{name: registry}]
  containers:
    - name: shell
      image: debian
      command: [cat]
      tty: true
      stdin: true
      stdinOnce: true
      env:
        - name: POD
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
      lifecycle: {stopSignal: SIGHUP}
      volumeMounts:
        - {name: work, mountPath: /work, subPathExpr: logs/$(POD)}
  volumes:
    - name: work
