//! Checks an ExternalName Service that is the backend of an Ingress.

use std::net::IpAddr;

use model::{Kind, object};
use proto::v1::{IngressServiceBackend, ServiceSpec};
use rpc::external_name::{cluster_service, is_allowed};
use state::node_view::endpoints::is_open_despite_policies;

use crate::{Cause, Diagnoser, Severity, cause};

impl Diagnoser<'_> {
    /// Returns the problems that are visible in the cluster's state. External names are resolved by the nodes, which report failures as
    /// events.
    pub(crate) fn diagnose_external_backend(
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
        match self.external_name_problem(namespace, target) {
            Some((reason, problem)) => error(reason, format!("is an alias of {target}, {problem}")),
            None => Vec::new(),
        }
    }

    /// Returns the reason why the proxy does not connect to a name for this namespace, and a clause that can follow the name.
    pub(crate) fn external_name_problem(
        &self,
        namespace: &str,
        target: &str,
    ) -> Option<(&'static str, &'static str)> {
        if target == "localhost" || target.parse::<IpAddr>().is_ok_and(|address| !is_allowed(address)) {
            return Some((
                "NoEndpoint",
                "and loopback, link-local and metadata addresses are refused",
            ));
        }
        let domain = self
            .state
            .settings()
            .map_or("", |settings| &settings.cluster_domain);
        let found = cluster_service(target, domain)?;
        // The reader may lack access to the target's namespace, so these messages name none of its other objects.
        let mut policies = self.state.list(Kind::NetworkPolicy, Some(found.namespace), None);
        if found.namespace != namespace
            && policies.next().is_some()
            && !is_open_despite_policies(self.state, found.namespace, found.name)
        {
            return Some(("BlockedByNetworkPolicy", "whose namespace has a NetworkPolicy"));
        }
        let service = self
            .state
            .get(&object::make_key(Kind::Service, found.namespace, found.name));
        service
            .is_none()
            .then_some(("NoEndpoint", "which does not exist"))
    }
}
