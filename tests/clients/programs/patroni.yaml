# Three Patroni members with synchronous replication. Patroni writes the Endpoints of the Service `db`.
apiVersion: v1
kind: ServiceAccount
metadata: {name: patroni, namespace: patroni}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: patroni, namespace: patroni}
rules:
- {apiGroups: [""], resources: [endpoints], verbs: [get, list, watch, create, patch]}
- {apiGroups: [""], resources: [pods], verbs: [list, watch, patch]}
- {apiGroups: [""], resources: [services], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: patroni, namespace: patroni}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: patroni}
subjects: [{kind: ServiceAccount, name: patroni, namespace: patroni}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: patroni, namespace: patroni}
data:
  patroni.yaml: |
    scope: db
    kubernetes:
      namespace: patroni
      labels: {app: db}
      use_endpoints: true
      ports: [{name: postgres, port: 5432}]
    restapi: {listen: "0.0.0.0:8008"}
    watchdog: {mode: "off"}
    bootstrap:
      initdb: [no-sync, data-checksums, {locale: C}, {encoding: UTF8}]
      dcs:
        ttl: 30
        loop_wait: 2
        retry_timeout: 10
        synchronous_mode: true
        synchronous_mode_strict: true
        postgresql: {use_pg_rewind: true}
    postgresql:
      listen: "0.0.0.0:5432"
      bin_dir: PROGRAMS
      data_dir: /data/pg
      authentication: {superuser: {username: postgres}, replication: {username: replicator}}
      pg_hba: [local all all trust, host all all all trust, host replication all all trust]
      basebackup: [no-sync, {checkpoint: fast}]
      parameters: {unix_socket_directories: /tmp, jit: "off"}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: patroni}
spec:
  replicas: 3
  # All members compete for the lock at the start.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db, cluster-name: db}}
    spec:
      serviceAccountName: patroni
      terminationGracePeriodSeconds: 0
      securityContext: {runAsUser: 999, runAsGroup: 999}
      containers:
      - name: patroni
        image: host:1
        # The shell does not forward SIGTERM, so a deletion is a crash for Patroni.
        command: [sh, -c, "/usr/bin/python3 -m patroni /config/patroni.yaml & wait $!"]
        env:
        - {name: PYTHONPATH, value: /opt/packages}
        - {name: TZ, value: UTC}
        - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: PATRONI_KUBERNETES_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):5432"}
        - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):8008"}
        volumeMounts:
        - {name: usr, mountPath: /usr, readOnly: true}
        - {name: package, mountPath: /opt, readOnly: true}
        - {name: config, mountPath: /config}
        - {name: data, mountPath: /data}
      volumes:
      - {name: usr, hostPath: {path: /usr}}
      - {name: package, hostPath: {path: $PACKAGE}}
      - {name: config, configMap: {name: patroni}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: patroni}
spec:
  type: NodePort
  ports: [{name: postgres, port: 5432, nodePort: 30432}]
---
apiVersion: v1
kind: Service
metadata: {name: member-0, namespace: patroni}
spec:
  type: NodePort
  selector: {statefulset.kubernetes.io/pod-name: db-0}
  ports: [{port: 5432, nodePort: 30440}]
---
apiVersion: v1
kind: Service
metadata: {name: member-1, namespace: patroni}
spec:
  type: NodePort
  selector: {statefulset.kubernetes.io/pod-name: db-1}
  ports: [{port: 5432, nodePort: 30441}]
---
apiVersion: v1
kind: Service
metadata: {name: member-2, namespace: patroni}
spec:
  type: NodePort
  selector: {statefulset.kubernetes.io/pod-name: db-2}
  ports: [{port: 5432, nodePort: 30442}]
