# As those who ship logs and read the nodes' figures write theirs.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: node-agent
  labels: {app: node-agent}
spec:
  selector: {matchLabels: {app: node-agent}}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels: {app: node-agent}
      annotations: {example.com/note: shown}
    spec:
      hostNetwork: true
      hostPID: true
      serviceAccountName: node-agent
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
      - {operator: Exists}
      - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
      - {key: dedicated, operator: Equal, value: logs, effect: NoExecute, tolerationSeconds: 60}
      containers:
      - name: agent
        image: example.com/agent:1
        ports: [{name: metrics, containerPort: 9100}]
        env:
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
        - {name: GOMAXPROCS, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}
        - name: GOMEMLIMIT
          valueFrom: {resourceFieldRef: {containerName: agent, resource: limits.memory, divisor: "0"}}
        resources:
          limits: {cpu: 500m, memory: 200Mi}
        volumeMounts:
        - {name: logs, mountPath: /var/log, readOnly: true}
        - {name: pod, mountPath: /etc/pod}
        - {name: all, mountPath: /etc/agent, readOnly: true}
      volumes:
      - name: logs
        hostPath: {path: /var/log}
      - name: pod
        downwardAPI:
          items:
          - {path: labels, fieldRef: {fieldPath: metadata.labels}}
          - {path: note, mode: 0400, fieldRef: {fieldPath: "metadata.annotations['example.com/note']"}}
          - {path: cpu, resourceFieldRef: {containerName: agent, resource: requests.cpu, divisor: 1m}}
      - name: all
        projected:
          defaultMode: 0440
          sources:
          - configMap: {name: agent, items: [{key: agent.conf, path: agent.conf}]}
          - secret: {name: agent, optional: true}
          - serviceAccountToken: {path: token, expirationSeconds: 7200}
          - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
