//! How far the cluster is with encrypting what pods send to other nodes.
//!
//! The namespace `kube-system` is asked for it by an annotation, and says by conditions how far it is. `loops/encryption.rs` takes one
//! step after the other, each once all nodes have done the one before, so that no packet is lost on the way there, nor on the way
//! back.

use model::encryption::NAMESPACE;
use proto::v1::{Condition, Node, NodeSystemInfo};

use crate::conditions;
use crate::level::{ENCRYPTION, of_node};
use crate::store::State;

/// The condition that says how far it is: its reason.
pub const ENCRYPTED: &str = "PodTrafficEncrypted";
/// The condition that says which keys are in use.
pub const KEYS: &str = "PodTrafficKeys";
/// Keys of a node: one to send with, and the next one.
pub const KEYS_OF_NODE: u32 = 2;

/// What nodes do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// They send as their agents are set to.
    #[default]
    Plain,
    /// The same, but they have keys and know those of the others.
    Prepared,
    /// They send encrypted, and take what comes in either way.
    Switching,
    /// They take nothing else.
    Closed,
}

impl Phase {
    pub const ALL: [Self; 4] = [Self::Plain, Self::Prepared, Self::Switching, Self::Closed];

    /// The reason of the condition.
    pub fn word(self) -> &'static str {
        match self {
            Self::Plain => "Waiting",
            Self::Prepared => "Preparing",
            Self::Switching => "Switching",
            Self::Closed => "Encrypted",
        }
    }
}

/// What the conditions say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    pub phase: Phase,
    /// Which of its keys a node sends with.
    pub key: u32,
}

impl Standing {
    pub fn of(conditions: &[Condition]) -> Self {
        let reason = |name| conditions::get(conditions, name).map(|condition| condition.reason.as_str());
        let phase = reason(ENCRYPTED);
        let phase = Phase::ALL.into_iter().find(|known| phase == Some(known.word()));
        Self {
            phase: phase.unwrap_or_default(),
            key: u32::from(reason(KEYS) == Some(key_word(1))),
        }
    }
}

/// The reason of the condition that says which keys are in use.
pub fn key_word(key: u32) -> &'static str {
    match key {
        0 => "First",
        _ => "Second",
    }
}

impl State {
    pub(crate) fn encryption(&self) -> Standing {
        let status = self.namespace(NAMESPACE).and_then(|it| it.status.as_ref());
        status.map_or(Standing::default(), |status| Standing::of(&status.conditions))
    }
}

/// What a node said of itself; none before its agent has spoken.
pub fn info(node: &Node) -> Option<&NodeSystemInfo> {
    let info = node.status.as_ref()?.node_info.as_ref()?;
    (!info.agent_version.is_empty()).then_some(info)
}

/// Whether a node is able to encrypt.
pub fn is_able(node: &Node) -> bool {
    of_node(node) >= ENCRYPTION && info(node).is_some_and(|info| info.wireguard)
}
