apiVersion: v1
kind: Pod
metadata:
  generateName: node-tools-
spec:
  nodeName: node-1
  hostNetwork: true
  hostPID: true
  hostIPC: true
  restartPolicy: Never
  containers:
    - name: tools
      image: debian
      imagePullPolicy: Always
      command:
        - sh
        - -c
        - |
          echo "on $(hostname)"
          exec sleep infinity
      ports:
        - containerPort: 9100
      securityContext:
        privileged: true
      volumeMounts:
        - name: host
          mountPath: /host
          readOnly: true
  volumes:
    - name: host
      hostPath:
        path: /
        type: Directory
