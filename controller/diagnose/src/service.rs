//! Services: whether they have endpoints, and why their pods are not ready.

use model::kinds::endpoint_slice::SERVICE_NAME_LABEL;
use model::kinds::service::routing::PROXY_NAME;
use model::kinds::service::{EXTERNAL_NAME, format_selector, has_system_class, pod_port};
use proto::v1::{Pod, Service, ServiceSpec};
use state::kinds::services::{PortHolder, waits_for_ports};
use state::node_view::selected_pods;
use state::record::millis;

use crate::{Cause, Diagnoser, Severity, cause, condition, is_condition_true};

/// Most unready pods to explain; their reasons repeat.
const PODS_MAX: usize = 5;

impl Diagnoser<'_> {
    pub(crate) fn diagnose_service(&self, service: &Service) -> Vec<Cause> {
        let mut causes = self.diagnose_endpoints(service);
        causes.extend(other_proxy(service));
        causes.extend(self.blocked_ports(service));
        causes.extend(self.waits_for_node_port(service));
        causes.extend(crate::load_balancer::unannounced_address(service));
        causes.extend(crate::other_controllers::pending_load_balancer(service));
        causes
    }

    /// Explains why the built-in load balancer does not serve a Service yet.
    fn waits_for_node_port(&self, service: &Service) -> Option<Cause> {
        let blocked = waits_for_ports(service).then(|| self.state.blocked_port(service))??;
        let subject = format!("service/{}", service.metadata.as_ref()?.name);
        let (severity, hint) = match blocked.holder {
            PortHolder::Object(_) => (
                Severity::Waiting,
                "free the port, choose another one, or use the Service's node ports",
            ),
            PortHolder::Reserved(_) => (
                Severity::Error,
                "choose another port, or use the Service's node ports",
            ),
        };
        let message = format!("it has no external address, because {blocked}");
        Some(cause(severity, &subject, "PortInUse", message).hint(hint))
    }

    /// Explains why a Service lacks endpoints.
    pub(crate) fn diagnose_endpoints(&self, service: &Service) -> Vec<Cause> {
        let meta = service.metadata.clone().unwrap_or_default();
        let (Some(spec), subject) = (&service.spec, format!("service/{}", meta.name)) else {
            return Vec::new();
        };
        // ExternalName Services, the built-in classes and the `kubernetes` Service have no pods.
        let is_api = (&*meta.namespace, &*meta.name) == ("default", "kubernetes");
        if spec.r#type == EXTERNAL_NAME || has_system_class(spec) || is_api {
            return Vec::new();
        }
        if spec.selector.is_empty() {
            if self.state.has_manual_endpoints(service) {
                return Vec::new();
            }
            let message =
                "no endpoint: it has no selector, and no EndpointSlice has an endpoint for its port names";
            let hint = format!(
                "set spec.selector, or create an EndpointSlice with the label {SERVICE_NAME_LABEL}: {} and the Service's port names",
                meta.name
            );
            return vec![cause(Severity::Error, &subject, "NoEndpoint", message).hint(hint)];
        }
        let pods: Vec<Pod> = selected_pods(self.state, service);
        if pods.is_empty() {
            let message = format!(
                "no endpoint: no pod of namespace {} has the labels {}",
                meta.namespace,
                format_selector(spec)
            );
            let hint = format!(
                "`ctl get pods -n {} --show-labels` lists the pods and their labels",
                meta.namespace
            );
            return vec![cause(Severity::Error, &subject, "NoEndpoint", message).hint(hint)];
        }
        if pods.iter().all(is_terminating) {
            let message = format!("no endpoint soon: all of its {} pods are terminating", pods.len());
            return vec![cause(Severity::Error, &subject, "NoEndpoint", message)];
        }
        let mut causes = Vec::new();
        let (ready, others): (Vec<&Pod>, Vec<&Pod>) = pods.iter().partition(|pod| is_ready(pod));
        if ready.is_empty() && !spec.publish_not_ready_addresses {
            let message = format!(
                "no endpoint: {} of {} pods are not ready{}",
                others.len(),
                pods.len(),
                self.unready_duration(&others)
            );
            causes.push(cause(Severity::Error, &subject, "NoEndpoint", message));
        }
        causes.extend(missing_named_ports(&subject, spec, &pods));
        causes.extend(
            others
                .iter()
                .take(PODS_MAX)
                .flat_map(|pod| self.diagnose_pod(pod)),
        );
        causes
    }

    /// Formats the time since the last of these pods became unready.
    fn unready_duration(&self, pods: &[&Pod]) -> String {
        let changed = pods.iter().filter_map(|pod| {
            let ready = condition(&pod.status.as_ref()?.conditions, "Ready")?;
            ready.last_transition_time.as_ref()
        });
        match changed.max_by_key(|time| millis(Some(time))) {
            Some(last) => format!(" since {}", self.ago(Some(last))),
            None => String::new(),
        }
    }
}

/// Explains why the nodes do not route a Service.
fn other_proxy(service: &Service) -> Option<Cause> {
    let meta = service.metadata.as_ref()?;
    let proxy = meta.labels.get(PROXY_NAME)?;
    let subject = format!("service/{}", meta.name);
    let message =
        format!("nodes do not route it, because its label {PROXY_NAME} selects the proxy {proxy:?}");
    let hint = format!(
        "check that proxy, or run `ctl label {subject} -n {} {PROXY_NAME}-`",
        meta.namespace
    );
    Some(cause(Severity::Info, &subject, "OtherProxy", message).hint(hint))
}

fn is_terminating(pod: &Pod) -> bool {
    pod.metadata
        .as_ref()
        .is_some_and(|meta| meta.deletion_timestamp.is_some())
}

pub(crate) fn is_ready(pod: &Pod) -> bool {
    pod.status
        .as_ref()
        .is_some_and(|status| is_condition_true(&status.conditions, "Ready"))
}

/// Reports named target ports that no container has.
fn missing_named_ports(subject: &str, spec: &ServiceSpec, pods: &[Pod]) -> Vec<Cause> {
    let lost = spec.ports.iter().filter(|port| {
        let mut specs = pods.iter().filter_map(|pod| pod.spec.as_ref());
        specs.all(|spec| pod_port(port, spec) == 0)
    });
    let findings = lost.map(|port| {
        let name = match port.target_port.as_ref().and_then(|target| target.value.as_ref()) {
            Some(proto::v1::int_or_string::Value::Text(name)) => name.as_str(),
            _ => "",
        };
        let message = format!(
            "port {} has no target: no container of its pods has a {} port with the name {name}",
            port.port, port.protocol
        );
        cause(Severity::Error, subject, "NoPort", message)
            .hint("declare the name in the containers' ports, or set targetPort to a number")
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_for_another_proxy_is_reported_even_without_a_value() {
        let mut service = Service::default();
        assert!(other_proxy(&service).is_none());
        let labels = &mut service.metadata.get_or_insert_default().labels;
        labels.insert(PROXY_NAME.to_owned(), String::new());
        assert!(other_proxy(&service).is_some());
    }
}
