apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "database.metadata" . | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ .Release.Name }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {}
  selector:
    matchLabels:
      {{- include "database.selector" . | nindent 6 }}
  template:
    metadata:
      name: {{ .Release.Name }}
      labels:
        {{- include "database.selector" . | nindent 8 }}
      annotations:
        checksum/settings: {{ .Values.connections | toString | sha256sum }}
    spec:
      serviceAccountName: {{ .Release.Name }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 0
      priorityClassName: {{ .Values.priorityClassName | quote }}
      tolerations: {{ toJson .Values.tolerations }}
      hostNetwork: false
      hostIPC: false
      affinity:
        podAffinity:
        nodeAffinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "database.selector" . | nindent 20 }}
      securityContext:
        fsGroup: 1001
        fsGroupChangePolicy: Always
        supplementalGroups: []
        sysctls: []
      containers:
        - name: database
          image: {{ .Values.image }}
          imagePullPolicy: IfNotPresent
          # Each start appends a line to the volume.
          command: [sh, -c, 'echo "$PASSWORD $(cat /settings/database.conf)" >> /data/starts; exec httpd -f -p 5432 -h /data']
          env:
            - name: PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ .Release.Name }}, key: password}
            - name: EXTRA_FLAGS
              value: ""
          ports:
            - {name: database, containerPort: 5432}
          securityContext:
            runAsUser: 1001
            runAsGroup: 1001
            runAsNonRoot: true
            privileged: false
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seLinuxOptions: {}
            seccompProfile: {type: RuntimeDefault}
          readinessProbe:
            tcpSocket: {port: database}
            initialDelaySeconds: 0
            periodSeconds: 1
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: settings, mountPath: /settings}
            - {name: scratch, mountPath: /tmp, subPath: tmp}
      volumes:
        - {name: settings, configMap: {name: {{ .Release.Name }}}}
        - {name: scratch, emptyDir: {}}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: {{ .Values.size | quote }}
