apiVersion: apps/v1
kind: Deployment
metadata:
  name: api
  managedFields: [{manager: kubectl}]
spec:
  selector: {matchLabels: {app: api}}
  template:
    metadata: {labels: {app: api}}
    spec:
      automountServiceAccountToken: true
      serviceAccount: api
      priorityClassName: high
      tolerations: [] 
      affinity:
        podAntiAffinity: {}
      topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: zone, whenUnsatisfiable: ScheduleAnyway}
      schedulingGroup: {podGroupName: api} # refused
      dnsPolicy: ClusterFirst
      containers:
      - name: api
        image: example.com/api:1
        lifecycle:
          preStop: {exec: {command: [sleep, "5"]}}
        securityContext: {windowsOptions: {hostProcess: true}} # refused
        env:
        - name: PASSWORD
          valueFrom:
            secretKeyRef:
              name: db
              key: password
        - name: CPUS
          valueFrom:
            resourceFieldRef: {resource: limits.cpu}
        resources:
          limits:
            nvidia.com/gpu: 1
            hugepages-2Mi: 1Gi
        readinessProbe:
          grpc:
            port: 9000
            mode: TLS # refused
        volumeMounts:
        - name: data
          mountPath: /data
          bindMountOptions: [noexec] # refused
      volumes:
      - name: data
        cephfs: {monitors: [files], path: /data} # refused
      - name: tls
        glusterfs: {path: /tls} # refused
---
apiVersion: v1
kind: ComponentStatus # refused
metadata: {name: api}
