//! The kubelet's metrics endpoints, `/metrics` of the Kubernetes API, and the usage history.

mod port;
mod prometheus;

use std::time::Duration;

use serde_json::Value;
use tests::Cluster;

const TIMEOUT: Duration = Duration::from_secs(120);
const MIB: u64 = 1 << 20;

/// A pod that writes 2 MiB to a claim and holds 8 MiB of memory. Its CPU limit throttles it meanwhile. Then it serves the claim's files.
const WORKLOAD: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  nodeSelector: {kubernetes.io/hostname: node-2}
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: hello:1
      command:
        - sh
        - -c
        - |
          head -c 2097152 /dev/urandom > /data/file && head -c 8388608 /dev/urandom > /memory/file && sync /data/file &&
          exec httpd -f -p 8080 -h /data
      resources: {limits: {cpu: 100m, memory: 64Mi}}
      readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
      volumeMounts: [{name: data, mountPath: /data}, {name: memory, mountPath: /memory}]
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: data}}
    - {name: memory, emptyDir: {medium: Memory, sizeLimit: 16Mi}}
";

/// Starts a cluster with two nodes and the pod `web` on the second. Returns the ready pod too.
fn cluster_with_workload(controllers: u32) -> (Cluster, Value) {
    let cluster = Cluster::up(controllers, 2);
    cluster.apply(WORKLOAD);
    let pod = cluster.wait_ready("web");
    (cluster, pod)
}

/// Returns the manifest of a ServiceAccount with a ClusterRole of the same name.
fn account_with_rules(name: &str, rules: &str) -> String {
    format!(
        "
apiVersion: v1
kind: ServiceAccount
metadata: {{name: {name}}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {{name: {name}}}
rules: {rules}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {{name: {name}}}
roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {name}}}
subjects: [{{kind: ServiceAccount, name: {name}, namespace: default}}]
"
    )
}
