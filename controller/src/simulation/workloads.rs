//! A simulated client that runs a StatefulSet, a DaemonSet, Jobs and CronJobs, and evicts pods.

use host::new_uuid;
use model::{object, read};
use proto::state::v1::Evict;
use rpc::v1::{ApplyItem, ApplyRequest, EvictRequest};
use tokio::time::Instant;

use super::client::Client;

/// The `minAvailable` of the PodDisruptionBudget for the Deployment `web`.
pub(super) const MIN_AVAILABLE: usize = 1;
/// Most replicas of the StatefulSet.
const REPLICAS_MAX: u64 = 3;
/// The most Jobs per scenario, since all must finish during convergence.
const JOBS_MAX: u64 = 4;

/// Objects that exist throughout. The simulation starts shortly before clocks in Berlin skip from 02:00 to 03:00.
const BASE_MANIFESTS: &str = "
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: web}, spec: {minAvailable: SPARED, selector: {matchLabels: {app: web}}}}
---
{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: urgent}, value: 100}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: often}
spec: {schedule: '* * * * *', concurrencyPolicy: Forbid, jobTemplate: {spec: {backoffLimit: 0, template: {spec: WORK}}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly}
spec: {schedule: '30 2 * * *', timeZone: Europe/Berlin, jobTemplate: {spec: {backoffLimit: 0, template: {spec: WORK}}}}
";
const WORK: &str = "{restartPolicy: Never, containers: [{name: main, image: 'work:1'}]}";

const STATEFUL_SET: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: store}
spec:
  replicas: COUNT
  selector: {matchLabels: {app: store}}
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete}
  template:
    metadata: {labels: {app: store}}
    spec: {containers: [{name: main, image: 'store:VERSION'}]}
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
";

/// The most pairs of Deployments with a shared claim per scenario.
const PAIRS_MAX: u64 = 2;

const SHARED_CLAIM: &str = "
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: shared-NUMBER}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
";

/// A Deployment that uses a shared PersistentVolumeClaim. Two of these are applied together with the claim, so the scheduler sees both pods
/// while the claim is unbound.
const CLAIM_USER: &str = "---
apiVersion: apps/v1
kind: Deployment
metadata: {name: ROLE-NUMBER}
spec:
  selector: {matchLabels: {app: ROLE-NUMBER}}
  template:
    metadata: {labels: {app: ROLE-NUMBER}}
    spec:
      containers: [{name: main, image: 'ROLE:1', volumeMounts: [{name: data, mountPath: /data}]}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: shared-NUMBER}}]
";

const DAEMON_SET: &str = "
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: shipper}
spec:
  selector: {matchLabels: {app: shipper}}
  template:
    metadata: {labels: {app: shipper}}
    spec: {containers: [{name: main, image: 'shipper:VERSION'}]}
";

const INDEXED_JOB: &str = "
apiVersion: batch/v1
kind: Job
metadata: {name: pieces-NUMBER}
spec: {completionMode: Indexed, completions: 5, parallelism: 2, backoffLimit: 2, template: {spec: WORK}}
";

/// A Job that needs most of a node, so it usually preempts other pods.
const PREEMPTING_JOB: &str = "
apiVersion: batch/v1
kind: Job
metadata: {name: urgent-NUMBER}
spec:
  backoffLimit: 1
  template:
    spec:
      restartPolicy: Never
      priorityClassName: urgent
      containers: [{name: main, image: 'work:1', resources: {requests: {cpu: 2500m}}}]
";

impl Client {
    /// Applies random workloads until the deadline. A cluster at the old schema level rejects all of them.
    pub(super) async fn run_workloads(mut self, until: Instant) {
        let (mut stands, mut jobs, mut pairs) = (false, 0, 0);
        while Instant::now() < until {
            stands = stands || self.apply_manifest(BASE_MANIFESTS, 0).await;
            if stands && pairs < PAIRS_MAX && self.random.below(3) == 0 {
                let sharers = ["reader", "writer"].map(|role| CLAIM_USER.replace("ROLE", role));
                pairs += 1;
                self.apply_manifest(&[SHARED_CLAIM, &sharers.concat()].concat(), pairs)
                    .await;
            }
            self.churn_constrained_pods().await;
            self.sleep_random(100, 1200).await;
            let manifest = match self.random.below(8) {
                0..3 => STATEFUL_SET,
                3 => DAEMON_SET,
                4 if jobs < JOBS_MAX => INDEXED_JOB,
                5 if jobs < JOBS_MAX && stands => PREEMPTING_JOB,
                _ => {
                    self.evict_all().await;
                    continue;
                }
            };
            jobs += u64::from(manifest.contains("NUMBER"));
            self.apply_manifest(manifest, jobs).await;
        }
    }

    /// Fills in the placeholders and applies the manifest. Returns whether that was confirmed.
    pub(super) async fn apply_manifest(&mut self, manifest: &str, number: u64) -> bool {
        let text = manifest
            .replace("WORK", WORK)
            .replace("SPARED", &MIN_AVAILABLE.to_string())
            .replace("NUMBER", &number.to_string())
            .replace("COUNT", &(1 + self.random.below(REPLICAS_MAX)).to_string())
            .replace("VERSION", &self.random.below(2).to_string());
        let manifests = read::manifests("workloads", text.as_bytes()).expect("manifests of ours");
        let items = manifests.into_iter().map(|manifest| ApplyItem {
            object: Some(manifest.object),
            ..ApplyItem::default()
        });
        let request = ApplyRequest {
            items: items.collect(),
            request_id: new_uuid(),
            ..ApplyRequest::default()
        };
        let member = self.any_member();
        let mut api = self.api(member);
        self.with_timeout(api.apply(request)).await.is_ok()
    }

    /// Evicts all pods of `web` concurrently through random members, as simultaneous drains do.
    async fn evict_all(&mut self) {
        let mut calls = Vec::new();
        for pod in &self.pods("app=web").await {
            let evict = Evict {
                pod: Some(object::key(pod)),
                ..Evict::default()
            };
            let request = EvictRequest {
                pod: Some(evict),
                dry_run: false,
            };
            let member = self.any_member();
            let mut api = self.api(member);
            calls.push(async move { api.evict(request).await });
        }
        let all = async { Ok(tonic::Response::new(futures_util::future::join_all(calls).await)) };
        // The outcome does not matter, because the checks use the applied changes.
        if let Err(status) = self.with_timeout(all).await {
            tracing::debug!(%status, "evictions were not answered");
        }
    }
}
