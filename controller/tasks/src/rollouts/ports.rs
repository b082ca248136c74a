//! Tests the ports of a canary that receives no request, for example because session affinity keeps all clients on the stable pods.

use host::clock;
use model::Kind;
use model::kinds::service::pod_port;
use proto::v1::Service;
use reconcile::rollout::{Verdict, judge_canary, revision_pods};
use rpc::v1::carry_up::Frame;
use rpc::v1::{Dial, open};
use state::State;
use state::key::ObjectKey;
use state::record::{PodRecord, millis};
use tonic::Status;

use super::{EvidenceCollector, stored_status};

/// The number of Service ports that are tested per canary. Each takes up to two calls to nodes.
const PORTS_MAX: usize = 8;
/// A part of an agent's error if it has tried to connect. Other errors are no evidence about the pod.
const DIAL_FAILURE: &str = "dial tcp ";

/// A port of one pod.
struct PodPort {
    node: String,
    uid: String,
    port: u32,
}

impl EvidenceCollector {
    /// Whether a canary that is due for promotion without any request refuses connections on a Service port that a stable pod serves.
    pub(super) async fn has_closed_port(&self, key: &ObjectKey) -> bool {
        let pairs = ports_to_test(&self.term.node.local_state(), key, clock::now_ms());
        for [canary, stable] in pairs.unwrap_or_default() {
            let is_refused = self
                .dial(&canary)
                .await
                .is_err_and(|it| it.message().contains(DIAL_FAILURE));
            if is_refused && self.dial(&stable).await.is_ok() {
                return true;
            }
        }
        false
    }

    async fn dial(&self, target: &PodPort) -> Result<(), Status> {
        let dial = open::Call::Dial(Dial { port: target.port });
        let mut call = self.call_node(&target.node, dial, &target.uid).await?;
        match call.up.recv().await.transpose()?.and_then(|it| it.frame) {
            Some(Frame::Dialed(_)) => Ok(()),
            _ => Err(Status::internal("the node did not confirm the connection")),
        }
    }
}

/// Returns the targets of each Service port in one canary pod and one stable pod, or `None` if the canary needs no test now.
fn ports_to_test(state: &State, key: &ObjectKey, now: i64) -> Option<Vec<[PodPort; 2]>> {
    let status = stored_status(state, key)?;
    let canary = status.canary?;
    if millis(Some(&canary.promote_at?)) > now || judge_canary(&canary.traffic?) != Verdict::Silent {
        return None;
    }
    let [canary, stable] = [&status.revision, &status.stable_revision].map(|revision| {
        revision_pods(state, key, revision)
            .map(|(_, pod)| pod)
            .find(|pod| pod.is_active() && pod.status.ready)
    });
    let (canary, stable) = (canary?, stable?);
    let services = state.entries(Kind::Service, Some(key.namespace()), None);
    let specs = services.filter_map(|(_, record)| record.typed::<Service>()?.spec.as_ref());
    let ports = specs.flat_map(|spec| spec.ports.iter().map(move |port| (&spec.selector, port)));
    let pairs = ports.filter_map(|(selector, port)| {
        let target = |pod: &PodRecord| {
            let is_selected = !selector.is_empty()
                && selector
                    .iter()
                    .all(|(name, value)| pod.template.labels().get(name) == Some(value));
            let number = pod_port(port, pod.template.spec()?);
            (is_selected && port.protocol == "TCP" && number != 0).then(|| PodPort {
                node: pod.node.to_string(),
                uid: pod.uid.to_string(),
                port: number,
            })
        };
        Some([target(canary)?, target(stable)?])
    });
    Some(pairs.take(PORTS_MAX).collect())
}
