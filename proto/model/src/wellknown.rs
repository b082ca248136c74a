//! Kubernetes' well-known labels, annotations and taints, and how Bulkhead handles each. A key that changes behaviour is either honoured or
//! explicitly rejected. An informational key is accepted.
//!
//! The table follows Kubernetes' "Well-Known Labels, Annotations and Taints" (1.34), plus the keys that kubectl and the workload
//! controllers write. Other keys belong to third-party tools and are accepted.

mod ingress;

use std::collections::BTreeMap;

use proto::v1;

use crate::kinds::{endpoint_slice, persistent_volume_claim, storage_class};
use crate::{Kind, at_most_once, oom_kill, pod_security, schema, taint};

pub use ingress::INGRESSES;

/// The cost of deleting a pod. A ReplicaSet that scales down deletes the cheapest pods first.
pub const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
/// The container that commands use if none is named.
pub const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";
/// The label that holds a namespace's name, so that selectors can match it.
pub const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";
/// The bandwidth limits of a whole pod.
pub const BANDWIDTH: [&str; 2] = [
    "kubernetes.io/ingress-bandwidth",
    "kubernetes.io/egress-bandwidth",
];

/// The location of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// In `metadata.labels`.
    Label,
    /// In `metadata.annotations`.
    Annotation,
    /// In a node's taint or a pod's toleration.
    Taint,
}

/// The objects to which a key applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Of {
    /// Objects of any kind.
    Any,
    /// Objects of one kind. A pod template counts as a Pod.
    Kind(Kind),
    /// A kind that is not supported, so its objects are rejected. Review these rows when adding the kind.
    Absent(&'static str),
}

/// How Bulkhead handles a key.
#[derive(Clone, Copy, Debug)]
pub enum Here {
    /// The key has the same effect as in Kubernetes. The function validates its value.
    Obeyed(fn(&str) -> Result<(), String>),
    /// The key is informational, or its effect is irrelevant here.
    Says,
    /// The key's effect is not implemented. The listed values match Bulkhead's behaviour and are accepted; any other is rejected with the
    /// message.
    Refused(&'static [&'static str], &'static str),
}

/// One row of the table of well-known keys.
#[derive(Clone, Copy, Debug)]
pub struct Known {
    /// The key. A trailing `*` matches every key with that prefix.
    pub key: &'static str,
    /// The key's location.
    pub place: Place,
    /// The objects to which the key applies.
    pub of: Of,
    /// How the key is handled.
    pub here: Here,
}

const fn row(place: Place, of: Of, key: &'static str, here: Here) -> Known {
    Known { key, place, of, here }
}

fn any(_: &str) -> Result<(), String> {
    Ok(())
}

const OBEYED: Here = Obeyed(any);

use Here::{Obeyed, Refused, Says};
use Of::{Absent, Any};
use Place::{Annotation, Label, Taint};

const POD: Of = Of::Kind(Kind::Pod);
const NAMESPACE: Of = Of::Kind(Kind::Namespace);
const NODE: Of = Of::Kind(Kind::Node);
const ACCOUNT: Of = Of::Kind(Kind::ServiceAccount);
const CLASS: Of = Of::Kind(Kind::StorageClass);
const CLAIM: Of = Of::Kind(Kind::PersistentVolumeClaim);
const SERVICE: Of = Of::Kind(Kind::Service);
const SLICE: Of = Of::Kind(Kind::EndpointSlice);
const ENDPOINTS: Of = Of::Kind(Kind::Endpoints);

/// Every key that users may expect to have an effect. A specific key must precede the wildcard that covers it.
pub const TABLE: &[Known] = &[
    // Pods.
    row(Annotation, POD, DELETION_COST, Obeyed(cost)),
    row(Annotation, POD, DEFAULT_CONTAINER, OBEYED),
    row(
        Annotation,
        POD,
        "kubectl.kubernetes.io/default-logs-container",
        Says,
    ), // ignored since 1.25
    row(Annotation, POD, BANDWIDTH[0], Obeyed(bandwidth)),
    row(Annotation, POD, BANDWIDTH[1], Obeyed(bandwidth)),
    row(
        Annotation,
        POD,
        at_most_once::ANNOTATION,
        Obeyed(at_most_once::check),
    ),
    row(Annotation, POD, oom_kill::ANNOTATION, Obeyed(oom_kill::check)),
    row(
        Annotation,
        POD,
        "container.apparmor.security.beta.kubernetes.io/*",
        // No node has a default AppArmor profile, so both values equal the default.
        Refused(
            &["runtime/default", "unconfined"],
            "not supported yet: write securityContext.appArmorProfile, which replaced it",
        ),
    ),
    row(
        Annotation,
        POD,
        "seccomp.security.alpha.kubernetes.io/pod",
        Refused(SECCOMP, WRITE_SECCOMP),
    ),
    row(
        Annotation,
        POD,
        "container.seccomp.security.alpha.kubernetes.io/*",
        Refused(SECCOMP, WRITE_SECCOMP),
    ),
    row(
        Annotation,
        POD,
        "experimental.windows.kubernetes.io/isolation-type",
        Refused(&[], "not supported yet: there are no Windows nodes; remove it"),
    ),
    row(
        Label,
        POD,
        "kubernetes.io/os",
        Refused(
            &["linux"],
            "no node can run the pod: all of them run linux; write linux, or remove it",
        ),
    ),
    row(
        Annotation,
        POD,
        "scheduler.alpha.kubernetes.io/critical-pod",
        Says,
    ), // ignored since 1.16
    row(Annotation, POD, "cluster-autoscaler.kubernetes.io/*", Says), // there is no cluster autoscaler
    row(Annotation, POD, "kubernetes.io/limit-ranger", Says),
    row(Annotation, POD, "kubernetes.io/psp", Says),
    row(Annotation, POD, "kubernetes.io/config.*", Says), // the source from which a kubelet got the pod
    row(Annotation, POD, "batch.kubernetes.io/*", Says),
    row(Label, POD, "batch.kubernetes.io/*", Says),
    row(Label, POD, "job-name", Says),
    row(Label, POD, "controller-uid", Says),
    row(Label, POD, "apps.kubernetes.io/pod-index", Says),
    row(Label, POD, "statefulset.kubernetes.io/pod-name", Says),
    row(Annotation, POD, "kubeadm.kubernetes.io/*", Says),
    // Pod templates: a new value changes the template and triggers a rollout.
    row(Annotation, Any, "kubectl.kubernetes.io/restartedAt", OBEYED),
    // Namespaces.
    row(Label, NAMESPACE, NAMESPACE_NAME, OBEYED),
    row(Label, NAMESPACE, pod_security::ENFORCE, Obeyed(security_level)),
    row(
        Label,
        NAMESPACE,
        pod_security::ENFORCE_VERSION,
        Obeyed(security_version),
    ),
    row(Label, NAMESPACE, pod_security::WARN, Obeyed(security_level)),
    row(
        Label,
        NAMESPACE,
        pod_security::WARN_VERSION,
        Obeyed(security_version),
    ),
    row(Label, NAMESPACE, pod_security::AUDIT, Obeyed(security_level)),
    row(
        Label,
        NAMESPACE,
        pod_security::AUDIT_VERSION,
        Obeyed(security_version),
    ),
    row(Label, NAMESPACE, "pod-security.kubernetes.io/*", Says),
    row(
        Annotation,
        NAMESPACE,
        pod_security::DEFAULT_LEVEL,
        Obeyed(security_level),
    ),
    row(
        Annotation,
        Any,
        "pod-security.bulkhead.io/*",
        Refused(
            &[],
            "unknown annotation: the namespace kube-system can have pod-security.bulkhead.io/default-level",
        ),
    ),
    row(
        Annotation,
        NAMESPACE,
        "scheduler.alpha.kubernetes.io/node-selector",
        Refused(
            &[""],
            "not supported yet, and pods would go to any node: write nodeSelector into each pod",
        ),
    ),
    row(
        Annotation,
        NAMESPACE,
        "scheduler.alpha.kubernetes.io/defaultTolerations",
        Says,
    ), // belongs to an admission plugin that is disabled by default
    row(
        Annotation,
        NAMESPACE,
        "scheduler.alpha.kubernetes.io/tolerationsWhitelist",
        Says,
    ),
    // Nodes. A pod's `nodeSelector` can match any of these labels.
    row(Label, NODE, "kubernetes.io/arch", OBEYED),
    row(Label, NODE, "kubernetes.io/os", OBEYED),
    row(Label, NODE, "kubernetes.io/hostname", OBEYED),
    row(Label, NODE, "topology.kubernetes.io/*", OBEYED),
    row(
        Label,
        NODE,
        "node.kubernetes.io/exclude-from-external-load-balancers",
        OBEYED,
    ),
    row(Label, NODE, "node.kubernetes.io/*", Says),
    row(Label, NODE, "node-role.kubernetes.io/*", Says),
    row(Label, NODE, "beta.kubernetes.io/*", Says),
    row(Label, NODE, "failure-domain.beta.kubernetes.io/*", Says),
    row(Label, NODE, "feature.node.kubernetes.io/*", Says),
    row(Label, NODE, "nfd.node.kubernetes.io/*", Says),
    row(Annotation, NODE, "nfd.node.kubernetes.io/*", Says),
    row(Annotation, NODE, "alpha.kubernetes.io/provided-node-ip", Says),
    row(
        Annotation,
        NODE,
        "volumes.kubernetes.io/controller-managed-attach-detach",
        Says,
    ),
    row(Annotation, NODE, "kubeadm.alpha.kubernetes.io/cri-socket", Says),
    row(
        Annotation,
        NODE,
        "scheduler.alpha.kubernetes.io/preferAvoidPods",
        Refused(
            &[""],
            "not supported yet: `ctl cordon NODE` keeps new pods off the node",
        ),
    ),
    // Lost and cordoned nodes behave as if they had these taints.
    row(Taint, NODE, taint::UNREACHABLE, OBEYED),
    row(Taint, NODE, taint::UNSCHEDULABLE, OBEYED),
    // Only users add these taints in Bulkhead.
    row(Taint, NODE, "node.kubernetes.io/*", Says),
    row(Taint, NODE, "node.cloudprovider.kubernetes.io/*", Says),
    row(Taint, NODE, "node-role.kubernetes.io/*", Says),
    // Services.
    row(
        Label,
        SERVICE,
        "service.kubernetes.io/service-proxy-name",
        Refused(
            &[],
            "not supported yet: each node serves the Service itself, and no other program does; remove it",
        ),
    ),
    row(Label, SERVICE, "service.kubernetes.io/*", Says),
    row(
        Annotation,
        SERVICE,
        "service.beta.kubernetes.io/load-balancer-source-ranges",
        Refused(
            &["", "0.0.0.0/0"],
            "not supported: write spec.loadBalancerSourceRanges, which replaced it",
        ),
    ),
    row(
        Annotation,
        SERVICE,
        "service.kubernetes.io/topology-mode",
        Obeyed(anywhere),
    ),
    row(
        Annotation,
        SERVICE,
        "service.kubernetes.io/topology-aware-hints",
        Obeyed(anywhere),
    ),
    row(Annotation, SERVICE, "service.alpha.kubernetes.io/*", Says), // replaced by publishNotReadyAddresses
    row(Annotation, SERVICE, "service.beta.kubernetes.io/*", Says),  // for cloud load balancers
    row(Annotation, SERVICE, "service.kubernetes.io/*", Says),
    // ServiceAccounts, roles, Secrets and ConfigMaps.
    row(
        Annotation,
        ACCOUNT,
        "kubernetes.io/enforce-mountable-secrets",
        Refused(
            &["false"],
            "not supported yet, and pods could use any Secret of the namespace: remove it, and keep other Secrets in another namespace",
        ),
    ),
    row(
        Annotation,
        Any,
        "rbac.authorization.kubernetes.io/autoupdate",
        OBEYED,
    ),
    row(Label, Any, "rbac.authorization.k8s.io/aggregate-to-*", OBEYED),
    row(Label, Any, "kubernetes.io/bootstrapping", Says),
    row(Annotation, Any, "kubernetes.io/service-account.*", Says),
    row(Label, Any, "kubernetes.io/legacy-token-*", Says),
    row(
        Annotation,
        Any,
        "kubeadm.kubernetes.io/component-config.hash",
        Says,
    ),
    // Workloads.
    row(Annotation, Any, "deployment.kubernetes.io/revision", OBEYED),
    row(Annotation, Any, "deployment.kubernetes.io/*", Says),
    row(Annotation, Any, "kubernetes.io/change-cause", OBEYED),
    // Any object.
    row(
        Annotation,
        Any,
        "kubectl.kubernetes.io/last-applied-configuration",
        Says,
    ),
    row(Annotation, Any, "kubernetes.io/description", Says),
    row(Label, Any, "app.kubernetes.io/*", Says),
    row(Label, Any, "applyset.kubernetes.io/*", Says),
    row(Annotation, Any, "applyset.kubernetes.io/*", Says),
    row(Label, Any, "addonmanager.kubernetes.io/mode", Says),
    row(Label, Any, "kubernetes.io/cluster-service", Says),
    row(Annotation, Any, "config.kubernetes.io/*", Says),
    row(Annotation, Any, "internal.config.kubernetes.io/*", Says),
    row(Annotation, Any, "authorization.k8s.io/*", Says), // audit event annotations, like the next ones
    row(
        Annotation,
        Any,
        "insecure-sha1.invalid-cert.kubernetes.io/*",
        Says,
    ),
    row(Annotation, Any, "missing-san.invalid-cert.kubernetes.io/*", Says),
    row(Annotation, Any, "pod-security.kubernetes.io/*", Says),
    // PersistentVolumeClaims and PersistentVolumes.
    row(Annotation, CLASS, storage_class::DEFAULT, Obeyed(truth)),
    row(Annotation, CLAIM, persistent_volume_claim::CLASS, OBEYED),
    row(Annotation, Any, "pv.kubernetes.io/*", Says),
    row(Annotation, Any, "volume.beta.kubernetes.io/*", Says),
    row(Annotation, Any, "volume.kubernetes.io/*", Says),
    // Unsupported kinds, and endpoints.
    row(
        Annotation,
        Absent("FlowSchema"),
        "apf.kubernetes.io/autoupdate-spec",
        Says,
    ),
    row(
        Label,
        Absent("APIService"),
        "kube-aggregator.kubernetes.io/automanaged",
        Says,
    ),
    row(Label, SLICE, endpoint_slice::SERVICE, OBEYED),
    row(Label, SLICE, "endpointslice.kubernetes.io/*", Says),
    row(Label, ENDPOINTS, endpoint_slice::SKIP_MIRROR, Obeyed(truth)),
    row(Label, ENDPOINTS, "endpoints.kubernetes.io/*", Says),
    row(Annotation, ENDPOINTS, "endpoints.kubernetes.io/*", Says),
    row(
        Annotation,
        ENDPOINTS,
        "control-plane.alpha.kubernetes.io/leader",
        Says,
    ),
    row(
        Annotation,
        Absent("CSINode"),
        "storage.alpha.kubernetes.io/migrated-plugins",
        Says,
    ),
    row(
        Annotation,
        Absent("VolumeSnapshotContent"),
        "snapshot.storage.kubernetes.io/allow-volume-mode-change",
        Says,
    ),
];

/// The profiles that equal a container's default.
const SECCOMP: &[&str] = &["runtime/default", "docker/default"];
const WRITE_SECCOMP: &str = "not supported yet: write securityContext.seccompProfile, which replaced it";

impl Known {
    fn is(&self, key: &str) -> bool {
        match self.key.strip_suffix('*') {
            Some(family) => key.len() > family.len() && key.starts_with(family),
            None => key == self.key,
        }
    }

    /// Validates a value of this key.
    pub fn check(&self, value: &str) -> Result<(), String> {
        match self.here {
            Obeyed(check) => check(value),
            Says => Ok(()),
            Refused(harmless, _) if harmless.contains(&value) => Ok(()),
            Refused(_, message) => Err(message.to_owned()),
        }
    }
}

/// Looks up the table row for a key.
pub fn find(place: Place, of: Of, key: &str) -> Option<&'static Known> {
    let mut rows = TABLE.iter().chain(INGRESSES);
    rows.find(|row| row.place == place && (row.of == of || row.of == Any) && row.is(key))
}

/// Returns the default container, and whether the pod's annotation selected it. Returns `None` for a pod without containers. As in kubectl
/// (pkg/cmd/util/podcmd, FindOrDefaultContainerByName), an annotation that names no container is ignored.
pub fn default_container(pod: &v1::Pod) -> Option<(&str, bool)> {
    let spec = pod.spec.as_ref()?;
    let annotations = pod.metadata.as_ref().map(|meta| &meta.annotations);
    let named = annotations.and_then(|annotations| annotations.get(DEFAULT_CONTAINER));
    let mut all = spec.init_containers.iter().chain(&spec.containers);
    let named = named.and_then(|name| all.find(|container| container.name == *name));
    match named {
        Some(container) => Some((&container.name, true)),
        None => spec
            .containers
            .first()
            .map(|container| (container.name.as_str(), false)),
    }
}

/// Returns the deletion cost of a pod with these annotations. An invalid value, which an earlier version may have stored, counts as 0.
pub fn deletion_cost(annotations: &BTreeMap<String, String>) -> i32 {
    let number = annotations.get(DELETION_COST).filter(|text| cost(text).is_ok());
    number.and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn security_level(text: &str) -> Result<(), String> {
    pod_security::Level::parse(text).map(drop)
}

fn security_version(text: &str) -> Result<(), String> {
    pod_security::Version::parse(text).map(drop)
}

fn truth(text: &str) -> Result<(), String> {
    schema::one_of(text, &["true", "false"])
}

/// Validates a deletion cost: a 32-bit integer without `+` or leading zeros (Kubernetes, pkg/apis/core/helper,
/// GetDeletionCostFromPodAnnotations).
fn cost(text: &str) -> Result<(), String> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let plain = digits == "0" || !digits.starts_with(['0', '+']);
    match text.parse::<i32>() {
        Ok(_) if plain => Ok(()),
        _ => Err(format!(
            "must be a whole number from {} to {}, is `{}`",
            i32::MIN,
            i32::MAX,
            crate::text::shown(text)
        )),
    }
}

/// Rejects `Auto`, the only topology mode that restricts a Service to pods of some zones (staging/src/k8s.io/endpointslice, hintsEnabled).
fn anywhere(text: &str) -> Result<(), String> {
    match text {
        "Auto" | "auto" => {
            Err("not supported: write spec.trafficDistribution: PreferSameZone, which replaced it".to_owned())
        }
        _ => Ok(()),
    }
}

/// Validates a bandwidth within Kubernetes' bounds: 1k to 1P bits per second.
fn bandwidth(text: &str) -> Result<(), String> {
    match crate::quantity::parse(text) {
        Ok(amount) if (1_000..=1_000_000_000_000_000).contains(&amount.bytes()) => Ok(()),
        Ok(_) => Err(format!("must be from 1k to 1P (bits a second), is `{text}`")),
        Err(error) => Err(error.to_string()),
    }
}
