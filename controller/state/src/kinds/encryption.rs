//! The progress of enabling encryption for pod traffic between nodes.
//!
//! An annotation on the `kube-system` namespace requests encryption, and the namespace's conditions report the progress. The encryption
//! controller advances one phase at a time, after all nodes have completed the previous one, so enabling or disabling it loses no packet.

use model::annotations::encryption::NAMESPACE;
use proto::Feature;
use proto::v1::{Condition, Node, NodeSystemInfo};

use crate::fields::conditions;
use crate::schema_level::agent_supports;
use crate::store::State;

/// The condition whose reason is the current phase.
pub const ENCRYPTED: &str = "PodTrafficEncrypted";
/// The condition whose reason names the keys in use.
pub const KEYS: &str = "PodTrafficKeys";
/// The number of keys per node: the current one and the next one.
pub const KEYS_PER_NODE: u32 = 2;

/// How nodes send and accept pod traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Nodes send as their agents are configured.
    #[default]
    Plain,
    /// Like `Plain`, but nodes have keys and know each other's.
    Prepared,
    /// Nodes send encrypted traffic and accept both kinds.
    Switching,
    /// Nodes accept only encrypted traffic.
    Enforced,
}

impl Phase {
    /// All phases, in order.
    pub const ALL: [Self; 4] = [Self::Plain, Self::Prepared, Self::Switching, Self::Enforced];

    /// Returns the condition's reason for this phase.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Plain => "Waiting",
            Self::Prepared => "Preparing",
            Self::Switching => "Switching",
            Self::Enforced => "Encrypted",
        }
    }
}

/// The encryption status, parsed from the conditions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EncryptionStatus {
    /// The current phase.
    pub phase: Phase,
    /// The index of the key with which nodes send.
    pub key: u32,
}

impl EncryptionStatus {
    /// Parses the conditions of the `kube-system` namespace.
    pub fn from_conditions(conditions: &[Condition]) -> Self {
        let reason = |name| conditions::get(conditions, name).map(|condition| condition.reason.as_str());
        let phase = reason(ENCRYPTED);
        let phase = Phase::ALL.into_iter().find(|known| phase == Some(known.reason()));
        Self {
            phase: phase.unwrap_or_default(),
            key: u32::from(reason(KEYS) == Some(key_reason(1))),
        }
    }
}

/// Returns the reason of the [`KEYS`] condition for a key index.
pub fn key_reason(key: u32) -> &'static str {
    match key {
        0 => "First",
        _ => "Second",
    }
}

impl State {
    pub(crate) fn encryption(&self) -> EncryptionStatus {
        let status = self.namespace(NAMESPACE).and_then(|it| it.status.as_ref());
        status.map_or(EncryptionStatus::default(), |status| {
            EncryptionStatus::from_conditions(&status.conditions)
        })
    }
}

/// Returns the node's system info; `None` before its agent's first report.
pub fn reported_info(node: &Node) -> Option<&NodeSystemInfo> {
    let info = node.status.as_ref()?.node_info.as_ref()?;
    (!info.agent_version.is_empty()).then_some(info)
}

/// Whether a node is able to encrypt.
pub fn can_encrypt(node: &Node) -> bool {
    agent_supports(node, Feature::Encryption) && reported_info(node).is_some_and(|info| info.wireguard)
}
