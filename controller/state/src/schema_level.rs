//! Schema levels: the features that members and agents support, and the level that the cluster has agreed on.
//!
//! Protobuf silently drops unknown fields, so nothing is proposed that some member could not apply. The leader queries each member's level
//! and raises the cluster's level once all support a higher one. Likewise, a pod is scheduled only on a node whose agent supports its whole
//! spec. The schema annotates each field, case and value with its level ([`model::encoding::level`]).
//!
//! The effect of a command may differ between versions only if the cluster's level selects the behaviour. [`Feature`] names those
//! levels.

use model::annotations::table;
use model::encoding::level;
use model::kinds::horizontal_pod_autoscaler::scales_custom_resource;
use model::kinds::ingress::pattern::has_patterns;
use model::kinds::pod_disruption_budget::has_no_bounds;
use model::kinds::resource_quota::{QuotaResource, counted_crds, usage_lines};
use model::kinds::service::has_system_class;
use model::kinds::service::routing::{has_auto_topology, has_other_proxy};
use model::pod_spec::restart;
use model::{Kind, crd};
use proto::Feature;
use proto::Message;
use proto::state::v1::Command;
use proto::state::v1::command::Kind as Body;
use proto::v1::object::Object as Any;
use proto::v1::persistent_volume_spec::Source;
use proto::v1::{Node, Object, PersistentVolume, PodSpec};

use crate::SCHEMA_LEVEL_MIN;
use crate::kinds::api_access::names_api_service;
use crate::kinds::encryption::Phase;
use crate::record::{PodRecord, Record};
use crate::store::State;

/// Returns the lowest schema level that can apply a command.
pub fn for_command(command: &Command) -> u32 {
    for_encoded_command(command, &command.encode_to_vec())
}

/// Like [`for_command`], for a command that is already encoded.
pub fn for_encoded_command(command: &Command, bytes: &[u8]) -> u32 {
    let raised = match &command.kind {
        Some(Body::RaiseLevel(raise)) => raise.level,
        _ => SCHEMA_LEVEL_MIN,
    };
    level::required_for_encoded(bytes, "bulkhead.state.v1.Command").max(raised)
}

/// Returns the lowest schema level that supports all fields and annotations of an object. It only decides whether a write is proposed,
/// so it may differ between versions.
pub fn for_object(object: &Object) -> u32 {
    let features = table::member_features(object).chain(content_feature(object));
    let features = features.chain(model::client_view::pod_spec(object).and_then(restart::required_feature));
    level::required(object, "bulkhead.v1.Object").max(highest_level(features))
}

/// Returns the feature for content that the schema's options cannot describe. The cases of one kind are in descending order of level.
fn content_feature(object: &Object) -> Option<Feature> {
    Some(match object.object.as_ref()? {
        Any::ResourceQuota(quota) if counted_crds(quota).next().is_some() => Feature::AnyCreationOrder,
        Any::ResourceQuota(it) if usage_lines(it).any(|line| counts_claims(line.name)) => {
            Feature::InactiveKinds
        }
        Any::Secret(secret) if secret.r#type == model::kinds::secret::TOKEN_TYPE => Feature::SignedTokens,
        Any::Service(it) if has_other_proxy(it) || has_auto_topology(it) => Feature::ServiceRouting,
        Any::Service(it) if it.spec.as_ref().is_some_and(has_system_class) => Feature::AddressPools,
        Any::Service(it) if it.metadata.as_ref().is_some_and(names_api_service) => Feature::ApiAccessObjects,
        Any::Ingress(ingress) if has_patterns(ingress) => Feature::IngressPathPatterns,
        Any::CustomResourceDefinition(it) if crd::has_extended_validation(it) => Feature::ExtendedValidation,
        Any::CustomResourceDefinition(it) if crd::has_rules(it) => Feature::CelRules,
        Any::StorageClass(it) if model::kinds::storage_class::is_external(it) => Feature::OtherControllers,
        Any::PodDisruptionBudget(budget) if has_no_bounds(budget) => Feature::RelaxedPolicyKinds,
        Any::HorizontalPodAutoscaler(it) if scales_custom_resource(it) => Feature::RelaxedPolicyKinds,
        Any::ReplicaSet(_) | Any::ControllerRevision(_) => Feature::OtherControllers,
        _ => return None,
    })
}

/// Whether a quota's resource counts ResourceClaims, their templates or their devices.
fn counts_claims(resource: &str) -> bool {
    match QuotaResource::parse(resource) {
        Ok(QuotaResource::Objects(kind)) => kind.about().inactive_reason.is_some(),
        other => matches!(other, Ok(QuotaResource::Devices(_))),
    }
}

fn highest_level(features: impl Iterator<Item = Feature>) -> u32 {
    features.map(Feature::level).fold(SCHEMA_LEVEL_MIN, u32::max)
}

/// Returns the lowest schema level of an agent that honours a pod's annotations. Controllers reject them below that level.
pub(crate) fn for_pod_metadata(meta: Option<&proto::v1::ObjectMeta>) -> u32 {
    highest_level(meta.into_iter().flat_map(table::agent_features))
}

/// Returns the lowest schema level of an agent that can run a pod.
pub(crate) fn for_pod(spec: &PodSpec) -> u32 {
    // Only the controller reads these fields.
    const SCHEDULER_FIELDS: [&str; 10] = [
        "spellings",
        "schedulingGates",
        "schedulerName",
        "readinessGates",
        "priority",
        "priorityClassName",
        "preemptionPolicy",
        "tolerations",
        "affinity",
        "topologySpreadConstraints",
    ];
    level::required_ignoring(spec, "bulkhead.v1.PodSpec", &SCHEDULER_FIELDS)
        .max(highest_level(restart::required_feature(spec).into_iter()))
}

/// Returns the level that all agents need for an object. An older agent would admit denied traffic, misroute requests, or mount an empty
/// directory for an NFS volume.
pub(crate) fn required_agent_level(object: &Object) -> Option<u32> {
    match &object.object {
        Some(Any::NetworkPolicy(_)) => Some(Feature::NetworkPolicies.level()),
        Some(Any::Ingress(ingress)) => has_patterns(ingress).then_some(Feature::IngressPathPatterns.level()),
        Some(Any::PersistentVolume(volume)) => is_nfs(volume).then_some(Feature::NfsVolumes.level()),
        Some(Any::Service(service)) if has_other_proxy(service) => Some(Feature::ServiceRouting.level()),
        Some(Any::Service(service)) => {
            let spec = service.spec.as_ref()?;
            (!spec.load_balancer_source_ranges.is_empty()).then_some(Feature::SourceRanges.level())
        }
        _ => None,
    }
}

/// Returns the schema level that a node's agent last reported.
pub fn agent_level(node: &Node) -> u32 {
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    info.map_or(0, |info| info.schema_level).max(SCHEMA_LEVEL_MIN)
}

/// Whether a node's agent has a feature.
pub fn agent_supports(node: &Node, feature: Feature) -> bool {
    feature.is_in(agent_level(node))
}

/// Whether a volume is an NFS export.
fn is_nfs(volume: &PersistentVolume) -> bool {
    let source = volume.spec.as_ref().and_then(|spec| spec.source.as_ref());
    matches!(source, Some(Source::Nfs(_)))
}

impl State {
    /// Returns the cluster's schema level: the highest that all members are known to support. Nothing above it is proposed.
    #[inline]
    pub fn level(&self) -> u32 {
        self.level.max(SCHEMA_LEVEL_MIN)
    }

    /// Whether all members have a feature.
    #[inline]
    pub fn supports(&self, feature: Feature) -> bool {
        feature.is_in(self.level())
    }

    /// Returns the lowest schema level of an agent that can run a node's pods and enforce the cluster-wide settings.
    pub fn level_needed_on(&self, node: &str) -> u32 {
        let pods = self.pod_records_on(node);
        let levels = pods.map(|(_, pod)| pod.template.level);
        let policies = self.entries(Kind::NetworkPolicy, None, None).next();
        let levels = levels.chain(policies.map(|_| Feature::NetworkPolicies.level()));
        let services = self.entries(Kind::Service, None, None);
        let guarded = services.filter_map(|(_, record)| match record {
            Record::Whole(object) => required_agent_level(object),
            Record::Pod(_) => None,
        });
        let levels = levels.chain(guarded);
        // Any node may get a pod with an NFS volume later.
        let mut volumes = self.entries(Kind::PersistentVolume, None, None);
        let share = volumes.find(|(_, record)| record.typed().is_some_and(is_nfs));
        let levels = levels.chain(share.map(|_| Feature::NfsVolumes.level()));
        // An older agent would send plaintext to nodes that drop it.
        let is_encrypted = self.encryption().phase > Phase::Prepared;
        let levels = levels.chain(is_encrypted.then_some(Feature::Encryption.level()));
        levels.max().unwrap_or(SCHEMA_LEVEL_MIN)
    }

    /// Whether a failed Job's pod can be terminated and kept: it is bound to a node whose agent supports that.
    pub fn can_terminate_and_keep(&self, pod: &PodRecord) -> bool {
        let knows = |node| agent_supports(node, Feature::KeepTerminatedJobPods);
        self.supports(Feature::KeepTerminatedJobPods) && self.node(&pod.node).is_some_and(knows)
    }

    /// Returns the nodes whose agents are below a level. A node that has not reported yet is omitted; its agent is checked when it
    /// connects.
    pub(crate) fn nodes_below(&self, level: u32) -> Vec<&str> {
        let has_spoken = |node: &&Node| {
            let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
            info.is_some_and(|info| !info.agent_version.is_empty())
        };
        let old = self
            .nodes()
            .filter(has_spoken)
            .filter(|node| agent_level(node) < level);
        old.filter_map(|node| Some(node.metadata.as_ref()?.name.as_str()))
            .collect()
    }
}
