//! Explains a node that is not ready and whose certificate has expired.

use identity::renewal::CERTIFICATE_EXPIRED;
use proto::v1::Node;
use state::record::millis;

use crate::{Cause, Diagnoser, Severity, cause, is_condition_true};

impl Diagnoser<'_> {
    pub(crate) fn node_certificate(&self, node: &Node) -> Option<Cause> {
        let (meta, status) = (node.metadata.as_ref()?, node.status.as_ref());
        if status.is_some_and(|status| is_condition_true(&status.conditions, "Ready")) {
            return None;
        }
        let subject = format!("node/{}", meta.name);
        let rejoin = format!(
            "join the node again with a token from `ctl token create --name {}`",
            meta.name
        );
        let info = status.and_then(|status| status.node_info.as_ref());
        let expires = info.and_then(|info| info.certificate_expires.as_ref());
        let mut events = (self.events)(&meta.uid).into_iter();
        let (message, hint) = match events.rfind(|event| event.reason == CERTIFICATE_EXPIRED) {
            Some(refusal) => (refusal.message, rejoin),
            None if expires.is_some() && millis(expires) < self.now_ms => (
                format!("the node's certificate expired {} ago", self.ago(expires)),
                format!(
                    "start bulkhead-agent: it renews the certificate within the controllers' --renew-expired-days, unless the \
                     certificate is revoked or its CA is retired; otherwise {rejoin}"
                ),
            ),
            None => return None,
        };
        Some(cause(Severity::Error, &subject, CERTIFICATE_EXPIRED, message).hint(hint))
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::{Condition, NodeStatus, NodeSystemInfo, ObjectMeta};
    use state::record::timestamp;

    use super::*;

    #[test]
    fn an_expired_certificate_is_reported_for_a_node_that_is_not_ready() {
        let explain = |ready: &str, now_ms| {
            let status = NodeStatus {
                conditions: vec![Condition {
                    r#type: "Ready".to_owned(),
                    status: ready.to_owned(),
                    ..Default::default()
                }],
                node_info: Some(NodeSystemInfo {
                    certificate_expires: Some(timestamp(1_000)),
                    ..Default::default()
                }),
                ..Default::default()
            };
            let node = Node {
                metadata: Some(ObjectMeta::default()),
                status: Some(status),
                ..Default::default()
            };
            let diagnoser = Diagnoser {
                state: &state::State::new(),
                events: &|_| Vec::new(),
                now_ms,
            };
            diagnoser.node_certificate(&node).map(|cause| cause.message)
        };
        let expired = "the node's certificate expired 60s ago";
        assert_eq!(explain("Unknown", 61_000).as_deref(), Some(expired));
        assert_eq!(explain("Unknown", 0), None);
        assert_eq!(explain("True", 61_000), None);
    }
}
