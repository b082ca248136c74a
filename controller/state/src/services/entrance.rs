//! Conflicts over the ingress ports 80 and 443. Either all Ingresses share them, or a Service or pods use them.

use model::kinds::ingress::PORTS;

use super::holders::is_outward;
use super::{Claim, Services};
use crate::quantity::HostPort;

impl Services {
    /// Describes the Service or pod that uses an ingress port.
    pub(crate) fn at_the_entrance(&self) -> Option<String> {
        PORTS.iter().find_map(|port| {
            let claim = Claim::AtNodes(*port, "TCP".to_owned());
            let service = self.claims.get(&claim).map(|key| ("service", key));
            let (what, key) = service.or_else(|| Some(("pod", self.holders.pod(*port, "TCP")?)))?;
            Some(format!(
                "{claim} is taken by {what} {}/{}",
                key.namespace(),
                key.name()
            ))
        })
    }

    /// Whether any of these host ports is an ingress port.
    pub(crate) fn blocks_the_entrance(ports: &[HostPort]) -> bool {
        let mut outward = ports.iter().filter(|port| is_outward(port));
        outward.any(|port| port.protocol == "TCP" && PORTS.iter().any(|own| i32::from(*own) == port.port))
    }
}
