//! Conflicts over the ingress ports 80 and 443. Either all Ingresses share them, or a Service or pods use them.

use model::kinds::ingress::PORTS;

use super::host_usage::is_external;
use super::{Allocation, ServiceIndex};
use crate::fields::quantity::HostPort;

impl ServiceIndex {
    /// Describes the Service or pod that uses an ingress port.
    pub(crate) fn ingress_port_holder(&self) -> Option<String> {
        PORTS.iter().find_map(|port| {
            let claim = Allocation::NodePort(*port, "TCP".to_owned());
            let service = self.allocations.get(&claim).map(|key| ("service", key));
            let (what, key) = service.or_else(|| Some(("pod", self.holders.pod_with_port(*port, "TCP")?)))?;
            Some(format!(
                "{claim} is taken by {what} {}/{}",
                key.namespace(),
                key.name()
            ))
        })
    }

    /// Whether any of these host ports is an ingress port.
    pub(crate) fn includes_ingress_port(ports: &[HostPort]) -> bool {
        let mut outward = ports.iter().filter(|port| is_external(port));
        outward.any(|port| port.protocol == "TCP" && PORTS.iter().any(|own| i32::from(*own) == port.port))
    }
}
