//! The node conditions that an agent reports only while its host has a problem.
//!
//! From [`Feature::NodeProblems`] on, a report without such a condition removes it. Earlier levels treat these types as a client's
//! and preserve them, so a report must set them to False there. The scheduler ignores them at those levels.

use proto::Feature;
use proto::v1::Condition;

/// No container can start.
pub const RUNTIME_UNAVAILABLE: &str = "RuntimeUnavailable";
/// Containers with a memory request or limit cannot start.
pub const MEMORY_CGROUP_UNAVAILABLE: &str = "MemoryCgroupUnavailable";
/// Only pods with `hostUsers` can start.
pub const USER_NAMESPACES_UNAVAILABLE: &str = "UserNamespacesUnavailable";
/// Only containers without a seccomp filter can start.
pub const SECCOMP_UNAVAILABLE: &str = "SeccompUnavailable";
/// Only pods with `hostNetwork` can start.
pub const VETH_UNAVAILABLE: &str = "VethUnavailable";
/// The host has a fault that does not affect scheduling.
pub const HOST_DEGRADED: &str = "HostDegraded";
/// Some pod traffic fails. It does not affect scheduling.
pub const NETWORK_DEGRADED: &str = "NetworkDegraded";

/// All types. Raft's apply reads this list, so a change needs a schema level.
pub const ALL: [&str; 7] = [
    RUNTIME_UNAVAILABLE,
    MEMORY_CGROUP_UNAVAILABLE,
    USER_NAMESPACES_UNAVAILABLE,
    SECCOMP_UNAVAILABLE,
    VETH_UNAVAILABLE,
    HOST_DEGRADED,
    NETWORK_DEGRADED,
];

/// Whether a node condition reports a problem. As in Kubernetes, such a condition is true while the problem exists.
pub fn is_problem(condition: &Condition) -> bool {
    let name = condition.r#type.as_str();
    condition.status == "True"
        && (name.ends_with("Pressure") || name.ends_with("Unavailable") || ALL.contains(&name))
}

/// Adds a false condition for each type that `reported` lacks, if a cluster at `level` would otherwise preserve a stored one.
pub fn add_resolved(reported: &mut Vec<Condition>, level: u32, may_be_stored: impl Fn(&str) -> bool) {
    if Feature::NodeProblems.is_in(level) || !Feature::WritableStatus.is_in(level) {
        return;
    }
    for name in ALL {
        if may_be_stored(name) && reported.iter().all(|condition| condition.r#type != name) {
            reported.push(Condition {
                r#type: name.to_owned(),
                status: "False".to_owned(),
                reason: "NoProblem".to_owned(),
                ..Condition::default()
            });
        }
    }
}
