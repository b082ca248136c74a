//! Checks an ExternalName Service that is the backend of an Ingress.

use std::net::IpAddr;

use model::{Kind, object};
use proto::v1::{IngressServiceBackend, ServiceSpec};
use rpc::external_name::{cluster_service, is_allowed};

use super::{Cause, Diagnoser, Severity, cause};

impl Diagnoser<'_> {
    /// Returns the problems that are visible in the cluster's state. External names are resolved by the nodes, which report failures as
    /// events.
    pub(super) fn diagnose_external_backend(
        &self,
        subject: &str,
        namespace: &str,
        backend: &IngressServiceBackend,
        spec: &ServiceSpec,
    ) -> Vec<Cause> {
        let (name, target) = (&backend.name, spec.external_name.trim_end_matches('.'));
        let error = |reason, problem: String| {
            let message = format!("service {name} {problem}: its clients get 503");
            vec![cause(Severity::Error, subject, reason, message)]
        };
        let port = backend.port.as_ref().map_or("", |port| &port.name);
        if !port.is_empty() && !spec.ports.iter().any(|declared| declared.name == port) {
            return error("NoPort", format!("has no port named {port}"));
        }
        if target == "localhost" || target.parse::<IpAddr>().is_ok_and(|address| !is_allowed(address)) {
            let problem = format!(
                "is an alias of {target}, and loopback, link-local and metadata addresses are refused"
            );
            return error("NoEndpoint", problem);
        }
        let domain = self
            .state
            .settings()
            .map_or("", |settings| &settings.cluster_domain);
        let Some(found) = cluster_service(target, domain) else {
            return Vec::new();
        };
        // The reader may lack access to the target's namespace, so these messages name none of its other objects.
        let mut policies = self.state.list(Kind::NetworkPolicy, Some(found.namespace), None);
        if found.namespace != namespace && policies.next().is_some() {
            let problem = format!("is an alias of {target}, whose namespace has a NetworkPolicy");
            return error("BlockedByNetworkPolicy", problem);
        }
        match self
            .state
            .get(&object::make_key(Kind::Service, found.namespace, found.name))
        {
            Some(_) => Vec::new(),
            None => error(
                "NoEndpoint",
                format!("is an alias of {target}, which does not exist"),
            ),
        }
    }
}
