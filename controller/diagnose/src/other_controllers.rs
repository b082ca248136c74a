//! Diagnoses objects that wait for a controller outside Bulkhead: a scheduler, a load balancer, or the owner of a scheduling gate.

use model::kinds::service::has_system_class;
use model::pod_spec::resource_claims::{UNSUPPORTED_MESSAGE, UNSUPPORTED_REASON};
use model::pod_spec::scheduler::external_scheduler;
use proto::v1::{Pod, Service};

use crate::{Cause, Diagnoser, Severity, cause};

impl Diagnoser<'_> {
    /// Explains why the built-in scheduler leaves an unbound pod pending.
    pub(crate) fn waits_for_other_scheduler(&self, subject: &str, pod: &Pod) -> Option<Cause> {
        let (meta, spec) = (pod.metadata.as_ref()?, pod.spec.as_ref()?);
        if !spec.resource_claims.is_empty() {
            let hint =
                "remove resourceClaims, and request the device from a device plugin in resources.limits";
            return Some(cause(Severity::Error, subject, UNSUPPORTED_REASON, UNSUPPORTED_MESSAGE).hint(hint));
        }
        if !spec.scheduling_gates.is_empty() {
            let gates: Vec<&str> = spec
                .scheduling_gates
                .iter()
                .map(|gate| gate.name.as_str())
                .collect();
            let message = format!(
                "it is not scheduled until these schedulingGates are removed: {}",
                gates.join(", ")
            );
            let hint = "check the controllers that own the gates";
            return Some(cause(Severity::Waiting, subject, "SchedulingGated", message).hint(hint));
        }
        let scheduler = external_scheduler(spec)?;
        let record = self
            .state
            .records()
            .get(self.state.object_key_by_uid(&meta.uid)?)?;
        if record.pod()?.pinned_node.is_some() {
            return None;
        }
        let conditions = pod.status.as_ref().map_or(&[][..], |status| &status.conditions);
        let reported = conditions
            .iter()
            .find(|condition| condition.r#type == "PodScheduled");
        let message = match reported.filter(|condition| !condition.message.is_empty()) {
            Some(condition) => format!("its scheduler {scheduler} reports: {}", condition.message),
            None => format!("its scheduler {scheduler} has not bound it to a node"),
        };
        let hint = format!(
            "check that {scheduler} is running, or remove schedulerName to use the built-in scheduler"
        );
        Some(cause(Severity::Waiting, subject, "ExternalScheduler", message).hint(hint))
    }
}

/// Reports a Service to which the controller of its `loadBalancerClass` has not assigned an address.
pub(crate) fn pending_load_balancer(service: &Service) -> Option<Cause> {
    let spec = service.spec.as_ref().filter(|spec| !has_system_class(spec))?;
    let class = &spec.load_balancer_class;
    let addresses = service
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref());
    if class.is_empty() || addresses.is_some_and(|addresses| !addresses.ingress.is_empty()) {
        return None;
    }
    let subject = format!("service/{}", service.metadata.as_ref()?.name);
    let message = format!("the load balancer for the class {class} has not assigned an external address");
    let hint = "check that this load balancer is running, or recreate the Service without loadBalancerClass";
    Some(cause(Severity::Waiting, &subject, "ExternalLoadBalancer", message).hint(hint))
}
