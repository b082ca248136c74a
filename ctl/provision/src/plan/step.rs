//! The steps of a plan, and their descriptions.

use std::collections::BTreeSet;
use std::fmt;

use super::UpgradeAction;
use crate::file::Role::{Agent, Controller};
use crate::file::{InitSettings, Role};

/// One change to a machine or to the cluster.
#[derive(Clone, Debug)]
pub struct Step {
    /// The index of the host that runs the step. For a change through the API, it is a healthy controller.
    pub(crate) host: usize,
    /// The name of the affected controller, node or cluster.
    pub(crate) subject: String,
    pub(crate) action: Action,
}

/// `via` is the index of a host with a healthy controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Install {
        roles: BTreeSet<Role>,
        init: Option<InitSettings>,
    },
    Adopt {
        init: Option<InitSettings>,
    },
    Initialize,
    Join {
        role: Role,
        via: usize,
    },
    /// Writes the settings of a service that is stopped or unhealthy, and starts it.
    Start(Role),
    Await {
        role: Role,
        via: usize,
    },
    Restart {
        role: Role,
        via: usize,
        changed: Vec<String>,
    },
    /// Removes the learner that an interrupted join left behind.
    CancelJoin,
    RemoveMember,
    Drain,
    DeleteNode,
    /// Stops a service that the cluster no longer lists, and discards its identity.
    Retire(Role),
    ApplyObjects,
    /// Deletes KIND/NAME, which the file no longer lists.
    DeleteObject(String),
    SetLease(u32),
    Upgrade(UpgradeAction),
    ScheduleBackups,
    UnscheduleBackups,
    WriteContexts,
}

impl Step {
    /// Whether the step takes a machine or an object out of the cluster, which needs the user's explicit consent.
    pub fn is_removal(&self) -> bool {
        matches!(
            self.action,
            Action::RemoveMember
                | Action::Drain
                | Action::DeleteNode
                | Action::Retire(_)
                | Action::DeleteObject(_)
        )
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.subject)?;
        match &self.action {
            Action::Install { roles, .. } => {
                write!(f, "install {}", Role::components(roles).replace(',', ", "))
            }
            Action::Adopt { .. } => write!(f, "adopt the existing installation, and keep its programs"),
            Action::Initialize => write!(f, "initialize a new cluster"),
            Action::Join { role, .. } => write!(f, "join the {role}"),
            Action::Start(role) => write!(f, "start the {role}"),
            Action::Await { role, .. } => write!(f, "wait until the {role} is healthy"),
            Action::Restart { role, changed, .. } if changed.is_empty() => write!(f, "restart the {role}"),
            Action::Restart { role, changed, .. } => {
                write!(f, "change {} and restart the {role}", changed.join(", "))
            }
            Action::CancelJoin => write!(f, "cancel the controller's interrupted join"),
            Action::RemoveMember => write!(f, "remove the controller from the cluster"),
            Action::Drain => write!(f, "drain the node, which deletes its emptyDir volumes"),
            Action::DeleteNode => write!(f, "delete the node"),
            Action::Retire(Controller) => write!(f, "stop the removed controller, and move its data aside"),
            Action::Retire(Agent) => write!(f, "stop the agent and its remaining pods"),
            Action::ApplyObjects => write!(f, "apply the address pools and ACME issuers"),
            Action::DeleteObject(object) => write!(f, "delete {object}"),
            Action::SetLease(lease_ms) => write!(f, "set the node lease to {lease_ms} ms"),
            Action::Upgrade(action) => write!(f, "{action}"),
            Action::ScheduleBackups => write!(f, "schedule cluster backups, and run the first one"),
            Action::UnscheduleBackups => write!(f, "remove the timer for cluster backups"),
            Action::WriteContexts => write!(f, "write the contexts of ctl and kubectl"),
        }
    }
}
