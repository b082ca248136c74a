//! Rules that depend on other objects and apply to every writer: Pod Security, Ingress features and the nodes' own ports.
//!
//! The rules read the state after the request, so a namespace or an IngressClass in the same request counts.

use model::annotations::encryption;
use model::kinds::dynamic_resources::{ADMIN_ACCESS_LABEL, admin_access_path};
use model::kinds::service::{LOAD_BALANCER, uses_built_in_balancer};
use model::pod_security::{ENFORCE, Level, Policy, SETTINGS_NAMESPACE, Standard};
use model::validate::{Cause, FieldError};
use model::{Kind, config_rollout, object};
use proto::Feature;
use proto::v1::object::Object as Any;
use proto::v1::{Ingress, Namespace, Object, ObjectMeta, PodSpec, PodTemplateSpec, Service};
use rpc::v1::{Refusal, Warning};
use state::State;
use state::admission::pod_security::EXISTING_PODS_MAX;

use super::item::AdmittedItem;
use super::refusal::{Reason, invalid, refusal};

/// The UDP port of the VXLAN tunnels between nodes (RFC 7348).
const VXLAN_PORT: u16 = 4789;
/// The TCP port at which each agent serves the kubelet's metrics.
const KUBELET_PORT: i32 = 10_250;
/// Maximum number of warnings, and of audit violations, for one request. Each can have several KiB.
const FINDINGS_MAX: usize = 100;

/// Results of admission that do not reject the request.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// Warnings for the client.
    pub warnings: Vec<Warning>,
    /// Violations of the `audit` level, for the audit log.
    pub audit_violations: Vec<String>,
    /// The items that are written only because their field ownership changes. Their outcome is `unchanged`.
    pub ownership_only: Vec<usize>,
}

/// Checks the items of a request and appends the reasons to reject it to `refusals`.
pub(super) fn check_policies(
    before: &State,
    after: &State,
    admitted: &[AdmittedItem],
    refusals: &mut Vec<Refusal>,
) -> Findings {
    let mut review = PolicyCheck {
        before,
        after,
        refusals,
        findings: Findings::default(),
        pod_budget: EXISTING_PODS_MAX,
    };
    for one in admitted.iter().filter(|one| !one.is_status) {
        match &one.object.object {
            Some(Any::Pod(pod)) => review.check_pod(one, pod.spec.as_ref()),
            Some(Any::Namespace(_)) => review.check_namespace(one),
            Some(Any::Ingress(_)) => review.check_ingress(one),
            Some(Any::Service(service)) => {
                review.check_tunnel_ports(one, service);
                review.check_kubelet_port(one, service);
            }
            Some(Any::ResourceClaim(_) | Any::ResourceClaimTemplate(_)) => review.check_admin_access(one),
            _ => review.check_workload(one),
        }
    }
    review.findings
}

/// The pod template of a workload.
pub fn pod_template(object: &Object) -> Option<PodTemplateSpec> {
    if !object::try_kind(object)?.creates_pods() {
        return None;
    }
    object::workload_mut(&mut object.clone())?.template.take()
}

struct PolicyCheck<'a> {
    before: &'a State,
    after: &'a State,
    refusals: &'a mut Vec<Refusal>,
    findings: Findings,
    /// How many existing pods may still be checked against a new level.
    pod_budget: usize,
}

impl PolicyCheck<'_> {
    /// Only a labelled namespace may request devices that other claims use. The spec is immutable, so updates need no check.
    fn check_admin_access(&mut self, one: &AdmittedItem) {
        let Some(path) = admin_access_path(&one.object).filter(|_| one.live.is_none()) else {
            return;
        };
        let namespace = self.after.namespace(&object::meta(&one.object).namespace);
        let label = namespace.and_then(|it| it.metadata.as_ref()?.labels.get(ADMIN_ACCESS_LABEL));
        if label.is_none_or(|value| value != "true") {
            let message = format!("requires the label {ADMIN_ACCESS_LABEL}=true on the namespace");
            self.refusals.push(invalid(
                one.item,
                FieldError::with_cause(Cause::Forbidden, path, message),
            ));
        }
    }

    fn check_pod(&mut self, one: &AdmittedItem, spec: Option<&PodSpec>) {
        let Some(spec) = spec else { return };
        let live = one.live.as_ref().and_then(object::of::<proto::v1::Pod>);
        // As with Kubernetes' `isSignificantPodUpdate`, an update that keeps the images is not checked. So a pod that was created before
        // the namespace got its Pod Security label can still be relabelled, resized and finalized.
        if live
            .and_then(|pod| pod.spec.as_ref())
            .is_some_and(|old| images(old).eq(images(spec)))
        {
            return;
        }
        let meta = object::meta(&one.object);
        let policy = self.after.pod_security(&meta.namespace);
        match policy.enforce.evaluate(Some(meta), spec) {
            Some(violations) => {
                let message = format!("violates {violations}");
                self.refusals
                    .push(refusal(one.item, "", Reason::Forbidden, message));
            }
            None => self.warn_and_audit(one, policy, Some(meta), spec),
        }
    }

    /// A workload is accepted with a warning. The leader then refuses to create its pods.
    fn check_workload(&mut self, one: &AdmittedItem) {
        if !object::kind(&one.object).creates_pods() {
            return;
        }
        if let Some(workload) = config_rollout::Workload::from_object(&one.object)
            && workload.is_enabled()
            && let Some(message) =
                config_rollout::limit_error(config_rollout::sources(workload.template).len())
        {
            self.refusals
                .push(refusal(one.item, "spec.template.spec", Reason::Invalid, message));
        }
        let policy = self.after.pod_security(&object::meta(&one.object).namespace);
        if policy.warn.level.max(policy.audit.level) > Level::Privileged
            && let Some(template) = pod_template(&one.object)
            && let Some(spec) = &template.spec
        {
            self.warn_and_audit(one, policy, template.metadata.as_ref(), spec);
        }
    }

    fn warn_and_audit(
        &mut self,
        one: &AdmittedItem,
        policy: Policy,
        meta: Option<&ObjectMeta>,
        spec: &PodSpec,
    ) {
        if let Some(violations) = policy.warn.evaluate(meta, spec) {
            self.warn(one, format!("would violate {violations}"));
        }
        if self.findings.audit_violations.len() < FINDINGS_MAX
            && let Some(violations) = policy.audit.evaluate(meta, spec)
        {
            let subject = object::display(&one.object);
            let message = format!("{subject} would violate {violations}");
            self.findings.audit_violations.push(message);
        }
    }

    fn warn(&mut self, one: &AdmittedItem, message: String) {
        if self.findings.warnings.len() < FINDINGS_MAX {
            self.findings.warnings.push(Warning {
                item: u32::try_from(one.item).unwrap_or(u32::MAX),
                path: String::new(),
                message,
            });
        }
    }

    fn check_namespace(&mut self, one: &AdmittedItem) {
        let name = &object::meta(&one.object).name;
        let is_new_default = name == SETTINGS_NAMESPACE
            && self.after.default_pod_security() > self.before.default_pod_security();
        let is_tightened = is_new_default || self.tightened_standard(name).is_some();
        // A stricter level is rejected until all controllers enforce Pod Security, because an older controller would admit any pod.
        if is_tightened && !self.before.supports(Feature::PodSecurity) {
            let message = format!(
                "{ENFORCE} needs schema level {}: upgrade all controllers first; `ctl cluster members` shows their levels",
                Feature::PodSecurity.level()
            );
            self.refusals
                .push(refusal(one.item, "", Reason::Invalid, message));
            return;
        }
        let affected = match is_new_default {
            true => {
                let all = self.after.list(Kind::Namespace, None, None);
                all.map(|namespace| object::meta(&namespace).name.clone())
                    .collect()
            }
            false => vec![name.clone()],
        };
        for name in affected {
            let Some(standard) = self.tightened_standard(&name) else {
                continue;
            };
            for message in self
                .after
                .existing_pod_warnings(&name, standard, &mut self.pod_budget)
            {
                self.warn(one, message);
            }
        }
    }

    /// The new `enforce` standard of a namespace, if pods that met the old one can violate it.
    fn tightened_standard(&self, namespace: &str) -> Option<Standard> {
        let [old, new] = [self.before, self.after].map(|state| state.pod_security(namespace).enforce);
        let is_stricter = new.level > old.level || new.version != old.version;
        (new.level > Level::Privileged && is_stricter).then_some(new)
    }

    fn check_ingress(&mut self, one: &AdmittedItem) {
        let mut errors = self.after.unsupported_features(&one.object);
        // Below this schema level, the features are checked for every class. If the class later became a built-in one, an older controller
        // would serve the Ingress despite unsupported annotations.
        if !self.before.supports(Feature::IngressFeaturesByClass)
            && let Some(ingress) = object::of::<Ingress>(&one.object)
        {
            errors = model::kinds::ingress::support::unsupported_features(ingress);
        }
        // An Ingress that is already blocked stays writable, for example to remove a finalizer.
        if let Some(live) = &one.live {
            let known = self.before.unsupported_features(live);
            errors.retain(|error| known.iter().all(|known| known != error));
        }
        self.refusals
            .extend(errors.into_iter().map(|error| invalid(one.item, error)));
    }

    /// Rejects a Service on the UDP port of a tunnel, because it would receive the pod traffic between nodes.
    /// A load balancer on this port would receive the scrapes of every node, including the scraper's token.
    fn check_kubelet_port(&mut self, one: &AdmittedItem, service: &Service) {
        let live = one.live.as_ref().and_then(object::of::<Service>);
        if let Some(index) = kubelet_port_index(service)
            && live.and_then(kubelet_port_index).is_none()
            && self.after.supports(Feature::KubeletMetrics)
        {
            let message = format!(
                "port {KUBELET_PORT}/TCP serves the metrics of the nodes: choose another port, or use type: NodePort"
            );
            let path = format!("spec.ports[{index}].port");
            self.refusals
                .push(refusal(one.item, &path, Reason::Invalid, message));
        }
    }

    fn check_tunnel_ports(&mut self, one: &AdmittedItem, service: &Service) {
        let wanted = udp_ports(service);
        if wanted.is_empty() {
            return;
        }
        let live = one.live.as_ref().and_then(object::of::<Service>);
        let held = live.map(udp_ports).unwrap_or_default();
        let tunnels = tunnel_ports(self.after);
        for (path, port) in wanted {
            if tunnels.contains(&port) && held.iter().all(|(_, held)| *held != port) {
                let message = format!(
                    "port {port}/UDP carries the tunnels between nodes: choose another port, or use type: NodePort"
                );
                self.refusals
                    .push(refusal(one.item, &path, Reason::Invalid, message));
            }
        }
    }
}

fn images(spec: &PodSpec) -> impl Iterator<Item = (&str, &str)> {
    let regular = spec.init_containers.iter().chain(&spec.containers);
    let all = regular.chain(&spec.ephemeral_containers);
    all.map(|container| (container.name.as_str(), container.image.as_str()))
}

fn kubelet_port_index(service: &Service) -> Option<usize> {
    let spec = service
        .spec
        .as_ref()
        .filter(|spec| uses_built_in_balancer(spec))?;
    spec.ports
        .iter()
        .position(|port| port.port == KUBELET_PORT && port.protocol == "TCP")
}

/// The UDP ports at which nodes intercept traffic for a Service, each with its field.
fn udp_ports(service: &Service) -> Vec<(String, i32)> {
    let Some(spec) = &service.spec else {
        return Vec::new();
    };
    let is_external = spec.r#type == LOAD_BALANCER || !spec.external_i_ps.is_empty();
    let mut ports = Vec::new();
    for (index, port) in spec
        .ports
        .iter()
        .enumerate()
        .filter(|(_, port)| port.protocol == "UDP")
    {
        ports.extend(is_external.then(|| (format!("spec.ports[{index}].port"), port.port)));
        ports
            .extend((port.node_port != 0).then(|| (format!("spec.ports[{index}].nodePort"), port.node_port)));
    }
    ports
}

fn tunnel_ports(state: &State) -> Vec<i32> {
    let settings = state.get(&object::make_key(Kind::Namespace, "", encryption::NAMESPACE));
    let meta = settings
        .and_then(object::into::<Namespace>)
        .and_then(|it| it.metadata);
    let mut ports = vec![VXLAN_PORT];
    ports.extend(encryption::ports(&meta.unwrap_or_default().annotations));
    ports.into_iter().map(i32::from).collect()
}
