---
apiVersion: v1
kind: Pod
metadata:
  name: hardened
spec:
  hostUsers: false
  hostname: hardened
  shareProcessNamespace: true
  terminationGracePeriodSeconds: 0
  restartPolicy: OnFailure
  securityContext:
    runAsNonRoot: true
    runAsUser: 1000
    runAsGroup: 3000
    fsGroup: 2000
    fsGroupChangePolicy: OnRootMismatch
    supplementalGroups: [4000, 5000]
    seccompProfile:
      type: RuntimeDefault
    sysctls:
    - name: net.ipv4.ip_unprivileged_port_start
      value: "0"
  containers:
  - name: main
    image: "gcr.io/distroless/static-debian12"
    command: ["/app"]
    workingDir: /home/app
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      privileged: false
      procMount: Default
      capabilities:
        drop: ["ALL"]
        add: ["NET_BIND_SERVICE"]
      seccompProfile:
        type: Localhost
        localhostProfile: profiles/audit.json
      seLinuxOptions:
        type: container_t
        level: "s0:c123,c456"
      appArmorProfile:
        type: Unconfined
    resources:
      limits: {cpu: "1", memory: 1Gi}
    volumeMounts:
    - mountPath: /cache
      name: cache
  volumes:
  - name: cache
    emptyDir:
      medium: Memory
      sizeLimit: 64Mi
