//! Schema levels: the features that members and agents support, and the level that the cluster has agreed on.
//!
//! Protobuf silently drops unknown fields, so nothing is proposed that some member could not apply. The leader queries each member's level
//! and raises the cluster's level once all support a higher one. Likewise, a pod is scheduled only on a node whose agent supports its whole
//! spec. The schema annotates each field, case and value with its level ([`model::encoding::level`]).
//!
//! The effect of a command may differ between versions only if the cluster's level selects the behaviour. The constants here name those
//! levels.

use model::annotations::{backup, compatibility, isolation, rollout};
use model::encoding::level;
use model::kinds::horizontal_pod_autoscaler::scales_custom_resource;
use model::kinds::ingress::pattern::has_patterns;
use model::kinds::pod_disruption_budget::has_no_bounds;
use model::kinds::resource_quota::counted_crds;
use model::{Kind, crd};
use proto::Message;
use proto::state::v1::Command;
use proto::state::v1::command::Kind as Body;
use proto::v1::object::Object as Any;
use proto::v1::persistent_volume_spec::Source;
use proto::v1::{Node, Object, PersistentVolume, PodSpec};

use crate::SCHEMA_LEVEL_MIN;
use crate::kinds::api_access;
use crate::kinds::encryption::Phase;
use crate::record::{PodRecord, Record};
use crate::store::State;

/// The level of finalizers, including foreground deletion.
pub(crate) const FINALIZERS: u32 = 5;
/// From this level on, apply rejects a binding if the pod does not fit the node.
pub(crate) const FIT_CHECK_ON_BIND: u32 = 4;
/// From this level on, a node's status has its agent's schema level.
pub const AGENT_LEVEL_IN_STATUS: u32 = 4;
/// The level of CA rotation, and of the certificate issuer in a node's status.
pub const CA_ROTATION: u32 = 6;
/// The level of aggregated ClusterRoles.
pub const AGGREGATED_ROLES: u32 = 6;
/// From this level on, the history stores last applied configurations, an undo restores them, and a recreated namespace starts without the
/// history of its predecessor.
pub const LAST_APPLIED_IN_HISTORY: u32 = 7;

/// From this level on, clusters have all of Kubernetes' system namespaces.
pub(crate) const SYSTEM_NAMESPACES: u32 = 7;
/// From this level on, nodes also have the deprecated `beta.kubernetes.io` labels for OS and architecture.
pub(crate) const BETA_NODE_LABELS: u32 = 7;
/// From this level on, a host port is reserved only on its `hostIP`.
pub(crate) const PORTS_BY_ADDRESS: u32 = 7;
/// The level of PersistentVolumeClaims, and of volumes in a node's status.
pub const VOLUMES: u32 = 9;
/// From this level on, nodes report the claims of volumes from before a restore, and those claims are reattached.
pub const VOLUME_REATTACHMENT: u32 = 16;
/// From this level on every controller enforces Pod Security labels.
pub const POD_SECURITY: u32 = 16;
/// From this level on no controller serves an Ingress whose annotations it cannot enforce, so other classes may use any annotation.
pub const INGRESS_FEATURES_BY_CLASS: u32 = 16;
/// The level of evictions that respect PodDisruptionBudgets.
pub const DISRUPTION_BUDGETS: u32 = 10;
/// The level of preemption.
pub const PREEMPTION: u32 = 11;
/// The level of ephemeral containers: older agents start none.
pub const EPHEMERAL_CONTAINERS: u32 = 11;
/// The level of HorizontalPodAutoscalers.
pub const AUTOSCALERS: u32 = 10;
/// The level of Ingresses: older agents serve none.
pub const INGRESSES: u32 = 10;
/// The level of NetworkPolicies: older agents would leave pods open.
pub(crate) const NETWORK_POLICIES: u32 = 10;
/// From this level on, a pod that names a service account gets a token unless `automountServiceAccountToken` is false.
pub(crate) const NAMED_ACCOUNT_TOKENS: u32 = 11;
/// From this level on, the built-in controller serves Ingresses that name a well-known third-party class with no IngressClass object.
pub(crate) const THIRD_PARTY_INGRESS_CLASSES: u32 = 11;
/// The level of patterns in Ingress paths: older agents treat them as plain paths.
pub(crate) const INGRESS_PATH_PATTERNS: u32 = 11;
/// The level of request filters and canaries on Ingresses, and of the proxy's settings on the built-in IngressClass.
pub(crate) const INGRESS_FILTERS: u32 = 19;
/// The level of `loadBalancerSourceRanges`: older agents would admit all clients.
pub(crate) const SOURCE_RANGES: u32 = 11;
/// The level of encryption between nodes, and of its fields in a node's status.
pub const ENCRYPTION: u32 = 11;
/// The level of configurable WireGuard ports: older agents always use the default ports.
pub(crate) const ENCRYPTION_PORTS: u32 = 16;
/// The level at which a failed Job's pods are terminated but kept: older agents would keep them running.
pub(crate) const KEEP_TERMINATED_JOB_PODS: u32 = 11;
/// The level of enforced volume sizes.
pub const VOLUME_SIZE_LIMITS: u32 = 11;
/// The level of NFS volumes: older agents would mount an empty directory instead.
pub(crate) const NFS_VOLUMES: u32 = 11;
/// From this level on, a node under memory, disk or PID pressure accepts no new pods.
pub(crate) const PRESSURE: u32 = 12;
/// The level of in-place pod resize: older agents would keep a container's initial resources.
pub(crate) const RESIZE: u32 = 12;
/// The level of CRDs with CEL rules: older members would accept objects that violate them.
const CEL_RULES: u32 = 12;
/// The level of CRDs with Unicode classes in patterns or newer CEL functions: older members would skip those patterns and rules.
const EXTENDED_VALIDATION: u32 = 16;
/// From this level on, objects have `managedFields`, which replace the last applied configurations.
pub const MANAGED_FIELDS: u32 = 17;
/// From this level on, an object that a client wrote keeps its `generateName`.
pub(crate) const STORED_GENERATE_NAME: u32 = 17;
/// The level of images in a node's status.
pub const NODE_IMAGES: u32 = 14;
/// From this level on, `metadata.generation` rises when the deletion of an object begins.
pub(crate) const GENERATION_ON_DELETION: u32 = 16;
/// From this level on, clients write the status of every kind, and the cluster's own status updates preserve their conditions.
pub const WRITABLE_STATUS: u32 = 17;
/// From this level on, users write ReplicaSets and ControllerRevisions, and external provisioners provide volumes.
pub const OTHER_CONTROLLERS: u32 = 17;
/// The level of pods that are bound at creation.
pub const BIND_AT_CREATION: u32 = 15;
/// From this level on a node's status has its certificate's expiry time, and a node's revocation outlasts the renewal window.
pub const EXPIRED_CERTIFICATES: u32 = 16;
/// The level of the compatibility mode, and of the token volume that new pods get in that mode or through a binding.
pub const COMPATIBILITY_MODE: u32 = 17;
/// From this level on, the `kubernetes` Service and each namespace's `kube-root-ca.crt` ConfigMap are stored objects.
pub const API_ACCESS_OBJECTS: u32 = 17;
/// The level of ServiceAccount tokens with a public-key signature, and of token Secrets: older members reject such tokens.
pub const SIGNED_TOKENS: u32 = 17;
/// From this level on, a stored custom resource may record its version, and a write that changes that version replaces its status.
pub const CONVERSION_WEBHOOKS: u32 = 17;
/// From this level on, Kubernetes requests need exactly Kubernetes' RBAC verbs, and clusters have its `system:*` roles.
pub const KUBERNETES_VERBS: u32 = 17;
/// From this level on, every member removes an Event that another member has deleted.
pub const EVENT_DELETION: u32 = 17;
/// From this level on, some kinds without a status have a `metadata.generation`, as in Kubernetes.
pub(crate) const GENERATION_WITHOUT_STATUS: u32 = 17;
/// The level of the tunnel, and of APIServices with the objects that the leader creates for them.
pub const AGGREGATED_APIS: u32 = 17;
/// From this level on, a LoadBalancer Service whose port is in use is accepted and stays pending.
pub const PENDING_LOAD_BALANCERS: u32 = 18;
/// The level of AddressPools and of `healthCheckNodePort`: older agents announce no address.
pub const ADDRESS_POOLS: u32 = 19;
/// From this level on, a PodDisruptionBudget may have no bounds, and a HorizontalPodAutoscaler may scale a custom resource.
pub const RELAXED_POLICY_KINDS: u32 = 18;
/// From this level on, a foreground deletion waits only for dependents with `blockOwnerDeletion`.
pub const BLOCK_OWNER_DELETION: u32 = 18;
/// The level of the kubelet's metrics endpoints, and of their port in a node's status.
pub const KUBELET_METRICS: u32 = 18;
/// The level of the `RouteMetrics` call, which members relay to each other.
pub const ROUTE_METRICS: u32 = 19;
/// The level of isolation findings, learned seccomp profiles, and the pod annotations for the pids limit and the seccomp listener.
pub const ISOLATION_DIAGNOSIS: u32 = 18;
/// From this level on, `metadata.generation` also rises with the spellings of a spec and with the annotations of a Deployment, and no longer
/// with the deletion of a CRD.
pub(crate) const GENERATION_AS_IN_KUBERNETES: u32 = 18;
/// From this level on, the StorageClass `local-path` is implied instead of stored.
pub const IMPLIED_STORAGE_CLASS: u32 = 18;
/// From this level on, the deletion of a namespace can have a grace period.
pub(crate) const NAMESPACE_GRACE_PERIOD: u32 = 18;
/// The level of the Gateway API: older agents serve no Gateway.
pub const GATEWAY_API: u32 = 19;
/// The level of automatic HTTPS: older agents answer no ACME challenge.
pub const AUTOMATIC_HTTPS: u32 = 19;
/// From this level on, pods use the copies of ConfigMaps and Secrets that their template lists, and a change of a ConfigMap or Secret
/// raises the generation of the workloads that copy it.
pub const CONFIG_ROLLOUTS: u32 = 20;
/// The level of the annotations that control rollouts, of `status.rollout`, and of the agents' request counts for canaries.
pub const MANAGED_ROLLOUTS: u32 = 20;
/// The level of volume backups, restores and moves: older agents know none of their calls.
pub const VOLUME_OPERATIONS: u32 = 20;
/// From this level on, volumes and their snapshots record their lineage, and backups are verified.
pub const VOLUME_LINEAGE: u32 = 21;
/// From this level on, a released volume is deleted when its reclaim policy changes to `Delete`.
pub(crate) const LATE_RECLAIM: u32 = 21;
/// From this level on, configuration rollouts leave a workload's template unchanged, and a rollout's status records trusted revisions and
/// rotated Secrets.
pub const ROLLOUTS_IN_STATUS: u32 = 21;
/// From this level on, the pods of a Job with `backoffLimitPerIndex` have an annotation with the failures of their index.
pub(crate) const JOB_INDEX_FAILURE_COUNT: u32 = 21;
/// From this level on, a renamed PersistentVolume is always found by its uid.
pub(crate) const RENAMED_UIDS: u32 = 21;
/// From this level on, the state stores the owner of each host.
pub const HOST_OWNERS: u32 = 21;
/// From this level on, the headless label, or that of Kubernetes' own controller, can exclude an EndpointSlice from its Service.
pub(crate) const IGNORED_SLICES: u32 = 21;
/// From this level on, an agent keeps reporting a pool address that it cannot announce after the address has moved.
pub const ADDRESS_OUTAGES: u32 = 21;
/// From this level on, an object may be created before the objects that it names, as in Kubernetes.
pub const ANY_CREATION_ORDER: u32 = 21;
/// A cluster or backup that reaches this level directly from below [`KUBERNETES_VERBS`] marks its roles, which then keep their meaning.
pub(crate) const LEGACY_VERBS: u32 = 21;
/// The level of retryable joins: a token records its users, and the node joins in the same command.
pub const RETRYABLE_JOINS: u32 = 7;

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

/// Returns the lowest schema level that supports all fields of an object.
pub fn for_object(object: &Object) -> u32 {
    let own = match &object.object {
        Some(_) if rollout::is_annotated(model::object::meta(object)) => MANAGED_ROLLOUTS,
        _ if backup::is_used_by(object) => VOLUME_OPERATIONS,
        _ if isolation::is_used_by(object) => ISOLATION_DIAGNOSIS,
        Some(Any::ResourceQuota(quota)) if counted_crds(quota).next().is_some() => ANY_CREATION_ORDER,
        Some(Any::Secret(secret)) if secret.r#type == model::kinds::secret::TOKEN_TYPE => SIGNED_TOKENS,
        Some(Any::Namespace(namespace))
            if namespace.metadata.as_ref().is_some_and(compatibility::is_enabled) =>
        {
            COMPATIBILITY_MODE
        }
        Some(Any::Service(service))
            if service
                .metadata
                .as_ref()
                .is_some_and(api_access::names_api_service) =>
        {
            API_ACCESS_OBJECTS
        }
        Some(Any::Service(service)) if crate::kinds::address_pools::needs_pools(service) => ADDRESS_POOLS,
        Some(Any::Ingress(ingress)) if has_patterns(ingress) => INGRESS_PATH_PATTERNS,
        Some(Any::IngressClass(class)) if model::kinds::ingress_class::settings::has_settings(class) => {
            INGRESS_FILTERS
        }
        Some(Any::CustomResourceDefinition(definition)) if crd::has_extended_validation(definition) => {
            EXTENDED_VALIDATION
        }
        Some(Any::CustomResourceDefinition(definition)) if crd::has_rules(definition) => CEL_RULES,
        Some(Any::StorageClass(class)) if model::kinds::storage_class::is_external(class) => {
            OTHER_CONTROLLERS
        }
        Some(Any::PodDisruptionBudget(budget)) if has_no_bounds(budget) => RELAXED_POLICY_KINDS,
        Some(Any::HorizontalPodAutoscaler(it)) if scales_custom_resource(it) => RELAXED_POLICY_KINDS,
        Some(Any::ReplicaSet(_) | Any::ControllerRevision(_)) => OTHER_CONTROLLERS,
        _ => SCHEMA_LEVEL_MIN,
    };
    level::required(object, "bulkhead.v1.Object").max(own)
}

/// Returns the lowest schema level of an agent that honours a pod's annotations. Controllers reject them below that level.
pub(crate) fn for_pod_metadata(meta: Option<&proto::v1::ObjectMeta>) -> u32 {
    match meta.is_some_and(isolation::is_annotated) {
        true => ISOLATION_DIAGNOSIS,
        false => SCHEMA_LEVEL_MIN,
    }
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
    level::required_ignoring(spec, "bulkhead.v1.PodSpec", &SCHEDULER_FIELDS).max(SCHEMA_LEVEL_MIN)
}

/// Returns the level that all agents need for an object. An older agent would admit denied traffic, misroute requests, or mount an empty
/// directory for an NFS volume.
pub(crate) fn required_agent_level(object: &Object) -> Option<u32> {
    match &object.object {
        Some(Any::NetworkPolicy(_)) => Some(NETWORK_POLICIES),
        Some(Any::Ingress(ingress)) => has_patterns(ingress).then_some(INGRESS_PATH_PATTERNS),
        Some(Any::PersistentVolume(volume)) => is_nfs(volume).then_some(NFS_VOLUMES),
        Some(Any::Service(service)) => {
            let spec = service.spec.as_ref()?;
            (!spec.load_balancer_source_ranges.is_empty()).then_some(SOURCE_RANGES)
        }
        _ => None,
    }
}

/// Returns the schema level that a node's agent last reported.
pub fn agent_level(node: &Node) -> u32 {
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    info.map_or(0, |info| info.schema_level).max(SCHEMA_LEVEL_MIN)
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

    /// Returns the lowest schema level of an agent that can run a node's pods and enforce the cluster-wide settings.
    pub fn level_needed_on(&self, node: &str) -> u32 {
        let pods = self.pod_records_on(node);
        let levels = pods.map(|(_, pod)| pod.template.level);
        let policies = self.entries(Kind::NetworkPolicy, None, None).next();
        let levels = levels.chain(policies.map(|_| NETWORK_POLICIES));
        let mut services = self.entries(Kind::Service, None, None);
        let guarded = services.find_map(|(_, record)| match record {
            Record::Whole(object) => required_agent_level(object),
            Record::Pod(_) => None,
        });
        let levels = levels.chain(guarded);
        // Any node may get a pod with an NFS volume later.
        let mut volumes = self.entries(Kind::PersistentVolume, None, None);
        let share = volumes.find(|(_, record)| record.typed().is_some_and(is_nfs));
        let levels = levels.chain(share.map(|_| NFS_VOLUMES));
        // An older agent would send plaintext to nodes that drop it.
        let is_encrypted = self.encryption().phase > Phase::Prepared;
        let levels = levels.chain(is_encrypted.then_some(ENCRYPTION));
        levels.max().unwrap_or(SCHEMA_LEVEL_MIN)
    }

    /// Whether a failed Job's pod can be terminated and kept: it is bound to a node whose agent supports that.
    pub fn can_terminate_and_keep(&self, pod: &PodRecord) -> bool {
        let knows = |node| agent_level(node) >= KEEP_TERMINATED_JOB_PODS;
        self.level() >= KEEP_TERMINATED_JOB_PODS && self.node(&pod.node).is_some_and(knows)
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
