//! Schema levels: what members and agents have to know, and what the cluster has agreed on.
//!
//! protobuf drops in silence what a reader does not know. So nothing is proposed that some member could not apply: the leader
//! asks all of them what they know, and raises the level of the cluster when each knows more. Likewise a pod is placed only
//! where the agent understands all of it. Which field, case or value needs which level stands behind it in the schema
//! ([`model::level`]). What follows from a command may differ between versions only where the level of the cluster tells them
//! apart: those levels are named here.

use model::kinds::ingress::pattern::has_patterns;
use model::{Kind, custom, level};
use proto::Message;
use proto::state::v1::Command;
use proto::state::v1::command::Kind as Body;
use proto::v1::object::Object as Any;
use proto::v1::persistent_volume_spec::Source;
use proto::v1::{Node, Object, PersistentVolume, PodSpec};

use crate::SCHEMA_LEVEL_MIN;
use crate::encryption::Phase;
use crate::record::{PodRecord, Record};
use crate::store::State;

/// The level of finalizers, and of foreground deletion as one of them.
pub(crate) const FINALIZERS: u32 = 5;
/// From this level on a pod is bound only where it fits when it is bound.
pub(crate) const ROOM_WHEN_BOUND: u32 = 4;
/// The level of what a node's status says of its agent's.
pub const LEVELS_OF_AGENTS: u32 = 4;
/// The level of changes of the CA, and of what a node's status says of who signed its certificate.
pub const CHANGES_OF_THE_CA: u32 = 6;
/// The level of ClusterRoles whose rules are those of others.
pub const AGGREGATED_ROLES: u32 = 6;
/// From this level on the history has what was said of each form, an undo brings it back, and a namespace that is made again
/// begins without the history of the one before.
pub const UNDO_OF_APPLIES: u32 = 7;

/// From this level on clusters have all the namespaces that Kubernetes' have.
pub(crate) const SYSTEM_NAMESPACES: u32 = 7;
/// From this level on nodes have their system and architecture under Kubernetes' old names of these labels too.
pub(crate) const OLD_NODE_LABELS: u32 = 7;
/// From this level on a host port is taken on its `hostIP` alone.
pub(crate) const PORTS_BY_ADDRESS: u32 = 7;
/// The level of claims, and of what a node's status says of volumes.
pub const VOLUMES: u32 = 9;
/// From this level on, nodes report the claims of volumes from before a restore, and those claims are reattached.
pub const VOLUME_REATTACHMENT: u32 = 16;
/// From this level on every controller enforces Pod Security labels.
pub const POD_SECURITY: u32 = 16;
/// From this level on no controller serves an Ingress whose annotations it cannot enforce, so other classes may use any annotation.
pub const INGRESS_FEATURES_BY_CLASS: u32 = 16;
/// The level of evictions that ask budgets.
pub const BUDGETS: u32 = 10;
/// From this level on pods end for more important ones.
pub const PREEMPTION: u32 = 11;
/// The level of ephemeral containers: older agents start none.
pub const EPHEMERAL_CONTAINERS: u32 = 11;
/// The level of HorizontalPodAutoscalers.
pub const AUTOSCALERS: u32 = 10;
/// The level of Ingresses: older agents serve none.
pub const INGRESSES: u32 = 10;
/// The level of NetworkPolicies: older agents would leave pods open.
pub(crate) const POLICIES: u32 = 10;
/// From this level on a pod that names its service account gets a token of it, unless somebody says that it does not.
pub(crate) const TOKENS_OF_NAMED_ACCOUNTS: u32 = 11;
/// From this level on the nodes serve Ingresses of classes that manifests of others name and that nobody has made.
pub(crate) const CLASSES_OF_OTHERS: u32 = 11;
/// The level of paths of Ingresses that are patterns: older agents take them for plain ones.
pub(crate) const PATTERNS: u32 = 11;
/// The level of Services for some clients alone: older agents would let everybody in.
pub(crate) const SOURCE_RANGES: u32 = 11;
/// The level of encryption between nodes, and of what a node's status says of it.
pub const ENCRYPTION: u32 = 11;
/// The level of configurable WireGuard ports: older agents always use the default ports.
pub(crate) const ENCRYPTION_PORTS: u32 = 16;
/// The level of pods that end and stay when their Job gives them up: older agents would have them go on.
pub(crate) const GIVING_UP: u32 = 11;
/// The level of volumes that are held to their size.
pub const QUOTAS: u32 = 11;
/// The level of shares of NFS: older agents would give pods an empty directory in their place.
pub(crate) const SHARES: u32 = 11;
/// From this level on a node that is short of memory, disk or tasks takes no new pods.
pub(crate) const PRESSURE: u32 = 12;
/// The level of pods that are resized in place: older agents would go on with what a container was started with.
pub(crate) const RESIZE: u32 = 12;
/// The level of definitions with rules in CEL: older members would take objects that break them.
const RULES: u32 = 12;
/// The level of CRDs with Unicode classes in patterns or newer CEL functions: older members would skip those patterns and rules.
const EXTENDED_VALIDATION: u32 = 16;
/// The level of what a node's status says of its images.
pub const IMAGES: u32 = 14;
/// From this level on, `metadata.generation` rises when the deletion of an object begins.
pub(crate) const GENERATION_ON_DELETION: u32 = 16;
/// The level of pods that are made with their node.
pub const BORN_BOUND: u32 = 15;
/// From this level on a node's status has its certificate's expiry time, and a node's revocation outlasts the renewal window.
pub const EXPIRED_CERTIFICATES: u32 = 16;
/// The level of tokens that remember who used them, and of nodes that join in the same step.
pub const JOINS_TRIED_AGAIN: u32 = 7;

/// Least schema level that can apply a command.
pub fn of(command: &Command) -> u32 {
    of_encoded(command, &command.encode_to_vec())
}

/// As [`of`], of a command and its bytes.
pub fn of_encoded(command: &Command, bytes: &[u8]) -> u32 {
    let raised = match &command.kind {
        Some(Body::RaiseLevel(raise)) => raise.level,
        _ => SCHEMA_LEVEL_MIN,
    };
    level::of_encoded(bytes, "bulkhead.state.v1.Command").max(raised)
}

/// Least schema level that knows all that an object says.
pub fn of_object(object: &Object) -> u32 {
    let own = match &object.object {
        Some(Any::Ingress(ingress)) if has_patterns(ingress) => PATTERNS,
        Some(Any::CustomResourceDefinition(definition)) if custom::has_extended_validation(definition) => {
            EXTENDED_VALIDATION
        }
        Some(Any::CustomResourceDefinition(definition)) if custom::has_rules(definition) => RULES,
        _ => SCHEMA_LEVEL_MIN,
    };
    level::of(object, "bulkhead.v1.Object").max(own)
}

/// Least schema level of an agent that runs a pod as its spec says.
pub(crate) fn of_pod(spec: &PodSpec) -> u32 {
    // Who goes first, and where, is decided before there is an agent.
    const DECIDED: [&str; 6] = [
        "priority",
        "priorityClassName",
        "preemptionPolicy",
        "tolerations",
        "affinity",
        "topologySpreadConstraints",
    ];
    level::without(spec, "bulkhead.v1.PodSpec", &DECIDED).max(SCHEMA_LEVEL_MIN)
}

/// The level that each agent needs for an object: an older one would let in whom it keeps out, lead visitors astray, or give pods an
/// empty directory for a share.
pub(crate) fn needed_of_agents(object: &Object) -> Option<u32> {
    match &object.object {
        Some(Any::NetworkPolicy(_)) => Some(POLICIES),
        Some(Any::Ingress(ingress)) => has_patterns(ingress).then_some(PATTERNS),
        Some(Any::PersistentVolume(volume)) => is_share(volume).then_some(SHARES),
        Some(Any::Service(service)) => {
            let spec = service.spec.as_ref()?;
            (!spec.load_balancer_source_ranges.is_empty()).then_some(SOURCE_RANGES)
        }
        _ => None,
    }
}

/// What a node's agent understands, as it said when it was heard last.
pub fn of_node(node: &Node) -> u32 {
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    info.map_or(0, |info| info.schema_level).max(SCHEMA_LEVEL_MIN)
}

/// Whether a volume is a share of a server.
fn is_share(volume: &PersistentVolume) -> bool {
    let source = volume.spec.as_ref().and_then(|spec| spec.source.as_ref());
    matches!(source, Some(Source::Nfs(_)))
}

impl State {
    /// The highest level that every member can apply, as they have agreed: nothing above it is proposed.
    #[inline]
    pub fn level(&self) -> u32 {
        self.level.max(SCHEMA_LEVEL_MIN)
    }

    /// Least schema level of an agent that runs what is bound to a node, and keeps to what holds on every node.
    pub fn level_needed_on(&self, node: &str) -> u32 {
        let pods = self.pod_records_on(node);
        let levels = pods.map(|(_, pod)| pod.template.level);
        let policies = self.entries(Kind::NetworkPolicy, None, None).next();
        let levels = levels.chain(policies.map(|_| POLICIES));
        let mut services = self.entries(Kind::Service, None, None);
        let guarded = services.find_map(|(_, record)| match record {
            Record::Whole(object) => needed_of_agents(object),
            Record::Pod(_) => None,
        });
        let levels = levels.chain(guarded);
        // Which pods will have one is known only when they are bound.
        let mut volumes = self.entries(Kind::PersistentVolume, None, None);
        let share = volumes.find(|(_, record)| record.typed().is_some_and(is_share));
        let levels = levels.chain(share.map(|_| SHARES));
        // An older one would send in the clear, to nodes that take nothing of that.
        let is_encrypted = self.encryption().phase > Phase::Prepared;
        let levels = levels.chain(is_encrypted.then_some(ENCRYPTION));
        levels.max().unwrap_or(SCHEMA_LEVEL_MIN)
    }

    /// Whether a pod that is given up can end and stay: it has a node, whose agent knows how.
    pub fn keeps_given_up(&self, pod: &PodRecord) -> bool {
        let knows = |node| of_node(node) >= GIVING_UP;
        self.level() >= GIVING_UP && self.node(&pod.node).is_some_and(knows)
    }

    /// Names of the nodes whose agents are below a level. Of one that has joined and not spoken yet nothing is known: its
    /// agent is looked at when it does.
    pub(crate) fn nodes_below(&self, level: u32) -> Vec<&str> {
        let has_spoken = |node: &&Node| {
            let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
            info.is_some_and(|info| !info.agent_version.is_empty())
        };
        let old = self
            .nodes()
            .filter(has_spoken)
            .filter(|node| of_node(node) < level);
        old.filter_map(|node| Some(node.metadata.as_ref()?.name.as_str()))
            .collect()
    }
}
