//! Kubernetes' well-known labels, annotations and taints, and how Bulkhead handles each. A key that changes behaviour is either honoured or
//! explicitly rejected. An informational key is accepted.
//!
//! The table follows Kubernetes' "Well-Known Labels, Annotations and Taints" (1.34), plus the keys that kubectl and the workload
//! controllers write. Bulkhead's own annotations are in [`super::table`]. Other keys belong to third-party tools and are accepted.

mod ingress;

use std::collections::BTreeMap;

use proto::v1;

use crate::kinds::service::routing;
use crate::kinds::{endpoint_slice, persistent_volume_claim, storage_class};
use crate::pod_spec::taint;
use crate::{Kind, pod_security, schema};

pub use ingress::INGRESSES;

/// The cost of deleting a pod. A ReplicaSet that scales down deletes the cheapest pods first.
pub const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
/// The container that commands use if none is named.
pub const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";
/// The label that holds a namespace's name, so that selectors can match it.
pub const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";
/// The prefix of the deprecated annotations that select an AppArmor profile. A container's name follows it.
pub const APP_ARMOR_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
/// The bandwidth limits of a whole pod.
pub const BANDWIDTH: [&str; 2] = [
    "kubernetes.io/ingress-bandwidth",
    "kubernetes.io/egress-bandwidth",
];

/// The location of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyLocation {
    /// In `metadata.labels`.
    Label,
    /// In `metadata.annotations`.
    Annotation,
    /// In a node's taint or a pod's toleration.
    Taint,
}

/// The objects to which a key applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppliesTo {
    /// Objects of any kind.
    Any,
    /// Objects of one kind. A pod template counts as a Pod.
    Kind(Kind),
    /// A kind that is not supported, so its objects are rejected. Review these rows when adding the kind.
    UnsupportedKind(&'static str),
}

/// How Bulkhead handles a key.
#[derive(Clone, Copy, Debug)]
pub enum Handling {
    /// The key has the same effect as in Kubernetes. The function validates its value.
    Honored(fn(&str) -> Result<(), String>),
    /// The key is informational, or its effect is irrelevant here.
    Informational,
    /// The key's effect is not implemented. The listed values match Bulkhead's behaviour and are accepted; any other is rejected with the
    /// message.
    Unsupported(&'static [&'static str], &'static str),
}

/// One row of the table of well-known keys.
#[derive(Clone, Copy, Debug)]
pub struct WellKnownKey {
    /// The key. A trailing `*` matches every key with that prefix.
    pub key: &'static str,
    /// The key's location.
    pub location: KeyLocation,
    /// The objects to which the key applies.
    pub applies_to: AppliesTo,
    /// How the key is handled.
    pub handling: Handling,
}

const fn row(place: KeyLocation, of: AppliesTo, key: &'static str, here: Handling) -> WellKnownKey {
    WellKnownKey {
        key,
        location: place,
        applies_to: of,
        handling: here,
    }
}

pub(super) fn accept_any(_: &str) -> Result<(), String> {
    Ok(())
}

const HONORED: Handling = Honored(accept_any);

use AppliesTo::{Any, UnsupportedKind};
use Handling::{Honored, Informational, Unsupported};
use KeyLocation::{Annotation, Label, Taint};

const POD: AppliesTo = AppliesTo::Kind(Kind::Pod);
const NAMESPACE: AppliesTo = AppliesTo::Kind(Kind::Namespace);
const NODE: AppliesTo = AppliesTo::Kind(Kind::Node);
const ACCOUNT: AppliesTo = AppliesTo::Kind(Kind::ServiceAccount);
const CLASS: AppliesTo = AppliesTo::Kind(Kind::StorageClass);
const CLAIM: AppliesTo = AppliesTo::Kind(Kind::PersistentVolumeClaim);
const SERVICE: AppliesTo = AppliesTo::Kind(Kind::Service);
const SLICE: AppliesTo = AppliesTo::Kind(Kind::EndpointSlice);
const ENDPOINTS: AppliesTo = AppliesTo::Kind(Kind::Endpoints);

/// Every key that users may expect to have an effect. A specific key must precede the wildcard that covers it.
pub const TABLE: &[WellKnownKey] = &[
    // Pods.
    row(Annotation, POD, DELETION_COST, Honored(validate_cost)),
    row(Annotation, POD, DEFAULT_CONTAINER, HONORED),
    row(
        Annotation,
        POD,
        "kubectl.kubernetes.io/default-logs-container",
        Informational,
    ), // ignored since 1.25
    row(Annotation, POD, BANDWIDTH[0], Honored(validate_bandwidth)),
    row(Annotation, POD, BANDWIDTH[1], Honored(validate_bandwidth)),
    row(
        Annotation,
        POD,
        "container.apparmor.security.beta.kubernetes.io/*",
        // The agent applies these two values. An older agent would ignore `localhost/NAME`, and run the container unconfined.
        Unsupported(
            &["runtime/default", "unconfined"],
            "not supported yet: write securityContext.appArmorProfile, which replaced it",
        ),
    ),
    row(
        Annotation,
        POD,
        "seccomp.security.alpha.kubernetes.io/pod",
        Unsupported(SECCOMP, WRITE_SECCOMP),
    ),
    row(
        Annotation,
        POD,
        "container.seccomp.security.alpha.kubernetes.io/*",
        Unsupported(SECCOMP, WRITE_SECCOMP),
    ),
    row(
        Annotation,
        POD,
        "experimental.windows.kubernetes.io/isolation-type",
        Unsupported(&[], "not supported yet: there are no Windows nodes; remove it"),
    ),
    row(
        Label,
        POD,
        "kubernetes.io/os",
        Unsupported(
            &["linux"],
            "no node can run the pod: all of them run linux; write linux, or remove it",
        ),
    ),
    row(
        Annotation,
        POD,
        "scheduler.alpha.kubernetes.io/critical-pod",
        Informational,
    ), // ignored since 1.16
    row(
        Annotation,
        POD,
        "cluster-autoscaler.kubernetes.io/*",
        Informational,
    ), // there is no cluster autoscaler
    row(Annotation, POD, "kubernetes.io/limit-ranger", Informational),
    row(Annotation, POD, "kubernetes.io/psp", Informational),
    row(Annotation, POD, "kubernetes.io/config.*", Informational), // the source from which a kubelet got the pod
    row(Annotation, POD, "batch.kubernetes.io/*", Informational),
    row(Label, POD, "batch.kubernetes.io/*", Informational),
    row(Label, POD, "job-name", Informational),
    row(Label, POD, "controller-uid", Informational),
    row(Label, POD, "apps.kubernetes.io/pod-index", Informational),
    row(Label, POD, "statefulset.kubernetes.io/pod-name", Informational),
    row(Annotation, POD, "kubeadm.kubernetes.io/*", Informational),
    // Pod templates: a new value changes the template and triggers a rollout.
    row(Annotation, Any, "kubectl.kubernetes.io/restartedAt", HONORED),
    // Namespaces.
    row(Label, NAMESPACE, NAMESPACE_NAME, HONORED),
    row(
        Label,
        NAMESPACE,
        pod_security::ENFORCE,
        Honored(validate_security_level),
    ),
    row(
        Label,
        NAMESPACE,
        pod_security::ENFORCE_VERSION,
        Honored(validate_security_version),
    ),
    row(
        Label,
        NAMESPACE,
        pod_security::WARN,
        Honored(validate_security_level),
    ),
    row(
        Label,
        NAMESPACE,
        pod_security::WARN_VERSION,
        Honored(validate_security_version),
    ),
    row(
        Label,
        NAMESPACE,
        pod_security::AUDIT,
        Honored(validate_security_level),
    ),
    row(
        Label,
        NAMESPACE,
        pod_security::AUDIT_VERSION,
        Honored(validate_security_version),
    ),
    row(Label, NAMESPACE, "pod-security.kubernetes.io/*", Informational),
    row(
        Annotation,
        Any,
        "pod-security.bulkhead.io/*",
        Unsupported(
            &[],
            "unknown annotation: the namespace kube-system can have pod-security.bulkhead.io/default-level, and any namespace can have pod-security.bulkhead.io/host-users-fallback",
        ),
    ),
    row(
        Annotation,
        NAMESPACE,
        "scheduler.alpha.kubernetes.io/node-selector",
        Unsupported(
            &[""],
            "not supported yet, and pods would go to any node: write nodeSelector into each pod",
        ),
    ),
    row(
        Annotation,
        NAMESPACE,
        "scheduler.alpha.kubernetes.io/defaultTolerations",
        Informational,
    ), // belongs to an admission plugin that is disabled by default
    row(
        Annotation,
        NAMESPACE,
        "scheduler.alpha.kubernetes.io/tolerationsWhitelist",
        Informational,
    ),
    // Nodes. A pod's `nodeSelector` can match any of these labels.
    row(Label, NODE, "kubernetes.io/arch", HONORED),
    row(Label, NODE, "kubernetes.io/os", HONORED),
    row(Label, NODE, "kubernetes.io/hostname", HONORED),
    row(Label, NODE, "topology.kubernetes.io/*", HONORED),
    row(
        Label,
        NODE,
        "node.kubernetes.io/exclude-from-external-load-balancers",
        HONORED,
    ),
    row(Label, NODE, "node.kubernetes.io/*", Informational),
    row(Label, NODE, "node-role.kubernetes.io/*", Informational),
    row(Label, NODE, "beta.kubernetes.io/*", Informational),
    row(Label, NODE, "failure-domain.beta.kubernetes.io/*", Informational),
    row(Label, NODE, "feature.node.kubernetes.io/*", Informational),
    row(Label, NODE, "nfd.node.kubernetes.io/*", Informational),
    row(Annotation, NODE, "nfd.node.kubernetes.io/*", Informational),
    row(
        Annotation,
        NODE,
        "alpha.kubernetes.io/provided-node-ip",
        Informational,
    ),
    row(
        Annotation,
        NODE,
        "volumes.kubernetes.io/controller-managed-attach-detach",
        Informational,
    ),
    row(
        Annotation,
        NODE,
        "kubeadm.alpha.kubernetes.io/cri-socket",
        Informational,
    ),
    row(
        Annotation,
        NODE,
        "scheduler.alpha.kubernetes.io/preferAvoidPods",
        Unsupported(
            &[""],
            "not supported yet: `ctl cordon NODE` keeps new pods off the node",
        ),
    ),
    // Lost and cordoned nodes behave as if they had these taints.
    row(Taint, NODE, taint::UNREACHABLE, HONORED),
    row(Taint, NODE, taint::UNSCHEDULABLE, HONORED),
    // Only users add these taints in Bulkhead.
    row(Taint, NODE, crate::csi::OUT_OF_SERVICE_TAINT, HONORED),
    row(Taint, NODE, "node.kubernetes.io/*", Informational),
    row(Taint, NODE, "node.cloudprovider.kubernetes.io/*", Informational),
    row(Taint, NODE, "node-role.kubernetes.io/*", Informational),
    // Services.
    row(Label, SERVICE, routing::PROXY_NAME, HONORED),
    row(Label, SERVICE, "service.kubernetes.io/*", Informational),
    row(
        Annotation,
        SERVICE,
        "service.beta.kubernetes.io/load-balancer-source-ranges",
        Unsupported(
            &["", "0.0.0.0/0"],
            "not supported: write spec.loadBalancerSourceRanges, which replaced it",
        ),
    ),
    row(Annotation, SERVICE, routing::TOPOLOGY_MODE, HONORED),
    row(Annotation, SERVICE, routing::TOPOLOGY_HINTS, HONORED),
    row(
        Annotation,
        SERVICE,
        "service.alpha.kubernetes.io/*",
        Informational,
    ), // replaced by publishNotReadyAddresses
    row(Annotation, SERVICE, "service.beta.kubernetes.io/*", Informational), // for cloud load balancers
    row(Annotation, SERVICE, "service.kubernetes.io/*", Informational),
    // ServiceAccounts, roles, Secrets and ConfigMaps.
    row(
        Annotation,
        ACCOUNT,
        "kubernetes.io/enforce-mountable-secrets",
        Unsupported(
            &["false"],
            "not supported yet, and pods could use any Secret of the namespace: remove it, and keep other Secrets in another namespace",
        ),
    ),
    row(
        Annotation,
        Any,
        "rbac.authorization.kubernetes.io/autoupdate",
        HONORED,
    ),
    row(Label, Any, "rbac.authorization.k8s.io/aggregate-to-*", HONORED),
    row(Label, Any, "kubernetes.io/bootstrapping", Informational),
    row(Annotation, Any, "kubernetes.io/service-account.*", Informational),
    row(Label, Any, "kubernetes.io/legacy-token-*", Informational),
    row(
        Annotation,
        Any,
        "kubeadm.kubernetes.io/component-config.hash",
        Informational,
    ),
    // Workloads.
    row(Annotation, Any, "deployment.kubernetes.io/revision", HONORED),
    row(Annotation, Any, "deployment.kubernetes.io/*", Informational),
    row(Annotation, Any, "kubernetes.io/change-cause", HONORED),
    // Any object.
    row(
        Annotation,
        Any,
        "kubectl.kubernetes.io/last-applied-configuration",
        Informational,
    ),
    row(Annotation, Any, "kubernetes.io/description", Informational),
    row(Label, Any, "app.kubernetes.io/*", Informational),
    row(Label, Any, "applyset.kubernetes.io/*", Informational),
    row(Annotation, Any, "applyset.kubernetes.io/*", Informational),
    row(Label, Any, "addonmanager.kubernetes.io/mode", Informational),
    row(Label, Any, "kubernetes.io/cluster-service", Informational),
    row(Annotation, Any, "config.kubernetes.io/*", Informational),
    row(Annotation, Any, "internal.config.kubernetes.io/*", Informational),
    row(Annotation, Any, "authorization.k8s.io/*", Informational), // audit event annotations, like the next ones
    row(
        Annotation,
        Any,
        "insecure-sha1.invalid-cert.kubernetes.io/*",
        Informational,
    ),
    row(
        Annotation,
        Any,
        "missing-san.invalid-cert.kubernetes.io/*",
        Informational,
    ),
    row(Annotation, Any, "pod-security.kubernetes.io/*", Informational),
    // PersistentVolumeClaims and PersistentVolumes.
    row(Annotation, CLASS, storage_class::DEFAULT, Honored(validate_bool)),
    row(
        Annotation,
        CLAIM,
        persistent_volume_claim::CLASS_ANNOTATION,
        HONORED,
    ),
    row(Annotation, NODE, crate::csi::NODE_ID_ANNOTATION, HONORED),
    row(Annotation, Any, "pv.kubernetes.io/*", Informational),
    row(Annotation, Any, "volume.beta.kubernetes.io/*", Informational),
    row(Annotation, Any, "volume.kubernetes.io/*", Informational),
    // Unsupported kinds, and endpoints.
    row(
        Annotation,
        Any,
        "apf.kubernetes.io/autoupdate-spec",
        Informational,
    ),
    row(
        Label,
        AppliesTo::Kind(Kind::ApiService),
        "kube-aggregator.kubernetes.io/automanaged",
        Informational,
    ),
    row(Label, SLICE, endpoint_slice::SERVICE_NAME_LABEL, HONORED),
    row(Label, SLICE, "endpointslice.kubernetes.io/*", Informational),
    row(
        Label,
        ENDPOINTS,
        endpoint_slice::SKIP_MIRROR,
        Honored(validate_bool),
    ),
    row(Label, ENDPOINTS, "endpoints.kubernetes.io/*", Informational),
    row(Annotation, ENDPOINTS, "endpoints.kubernetes.io/*", Informational),
    row(
        Annotation,
        ENDPOINTS,
        "control-plane.alpha.kubernetes.io/leader",
        Informational,
    ),
    row(
        Annotation,
        AppliesTo::Kind(Kind::CsiNode),
        "storage.alpha.kubernetes.io/migrated-plugins",
        Informational,
    ),
    row(
        Annotation,
        UnsupportedKind("VolumeSnapshotContent"),
        "snapshot.storage.kubernetes.io/allow-volume-mode-change",
        Informational,
    ),
];

/// The profiles that equal a container's default.
const SECCOMP: &[&str] = &["runtime/default", "docker/default"];
const WRITE_SECCOMP: &str = "not supported yet: write securityContext.seccompProfile, which replaced it";

impl WellKnownKey {
    fn matches_key(&self, key: &str) -> bool {
        match self.key.strip_suffix('*') {
            Some(family) => key.len() > family.len() && key.starts_with(family),
            None => key == self.key,
        }
    }

    /// Validates a value of this key.
    pub(crate) fn check(&self, value: &str) -> Result<(), String> {
        match self.handling {
            Honored(check) => check(value),
            Informational => Ok(()),
            Unsupported(harmless, _) if harmless.contains(&value) => Ok(()),
            Unsupported(_, message) => Err(message.to_owned()),
        }
    }
}

/// Looks up the table row for a key.
pub fn find(place: KeyLocation, of: AppliesTo, key: &str) -> Option<&'static WellKnownKey> {
    let mut rows = TABLE.iter().chain(INGRESSES);
    rows.find(|row| {
        row.location == place && (row.applies_to == of || row.applies_to == Any) && row.matches_key(key)
    })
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
    let number = annotations
        .get(DELETION_COST)
        .filter(|text| validate_cost(text).is_ok());
    number.and_then(|text| text.parse().ok()).unwrap_or(0)
}

pub(super) fn validate_security_level(text: &str) -> Result<(), String> {
    pod_security::Level::parse(text).map(drop).map_err(String::from)
}

fn validate_security_version(text: &str) -> Result<(), String> {
    pod_security::Version::parse(text).map(drop).map_err(String::from)
}

pub(super) fn validate_bool(text: &str) -> Result<(), String> {
    schema::one_of(text, &["true", "false"])
}

/// Validates a deletion cost: a 32-bit integer without `+` or leading zeros (Kubernetes, pkg/apis/core/helper,
/// GetDeletionCostFromPodAnnotations).
fn validate_cost(text: &str) -> Result<(), String> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let plain = digits == "0" || !digits.starts_with(['0', '+']);
    match text.parse::<i32>() {
        Ok(_) if plain => Ok(()),
        _ => Err(format!(
            "must be a whole number from {} to {}, is `{}`",
            i32::MIN,
            i32::MAX,
            crate::text::excerpt(text)
        )),
    }
}

/// Validates a bandwidth within Kubernetes' bounds: 1k to 1P bits per second.
fn validate_bandwidth(text: &str) -> Result<(), String> {
    match crate::quantity::parse(text) {
        Ok(amount) if (1_000..=1_000_000_000_000_000).contains(&amount.bytes()) => Ok(()),
        Ok(_) => Err(format!("must be from 1k to 1P (bits a second), is `{text}`")),
        Err(error) => Err(error.to_string()),
    }
}
