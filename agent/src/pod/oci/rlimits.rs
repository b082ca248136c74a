//! Resource limits that substitute for capabilities inside a user namespace, and their rows in `ctl inspect`.
//!
//! The kernel checks CAP_IPC_LOCK, CAP_SYS_NICE and CAP_SYS_RESOURCE in the initial user namespace, so they do nothing for a pod
//! that has its own. mlock(2) and setpriority(2) need no capability within RLIMIT_MEMLOCK and RLIMIT_NICE (getrlimit(2)).

use std::fs;
use std::sync::LazyLock;

use model::pod_spec::capabilities::limitation_in_user_namespace;
use oci_spec::runtime::{Capability, PosixRlimit, PosixRlimitBuilder, PosixRlimitType};
use rpc::v1::IsolationRow;
use rustix::process::{Resource, Rlimit, getrlimit};

/// RLIM_INFINITY.
const UNLIMITED: u64 = u64::MAX;
/// The RLIMIT_NICE that permits the nice value -20.
const NICE_MAX: u64 = 40;

/// Whether the agent, and therefore the runtime, may raise hard limits. If it may not, a higher limit would fail the container's start.
static MAY_RAISE: LazyLock<bool> = LazyLock::new(|| {
    let [status, uid_map] = ["/proc/self/status", "/proc/self/uid_map"].map(|path| {
        fs::read_to_string(path).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read {path}");
            String::new()
        })
    });
    may_raise(&status, &uid_map)
});

/// Returns the limits for a container that has these capabilities in a user namespace.
pub(crate) fn for_capabilities(held: &[Capability]) -> Vec<PosixRlimit> {
    limits(held, getrlimit, || *MAY_RAISE)
}

/// Moves the capabilities that have no effect out of the `capabilities` row, into one row each. `pid` is the container's process.
pub(crate) fn mark_ineffective(rows: &mut Vec<IsolationRow>, pid: i32) {
    let Some(position) = rows.iter().position(|row| row.layer == "capabilities") else {
        return;
    };
    let row = &mut rows[position];
    remove_ineffective(&mut row.expected);
    let ineffective = remove_ineffective(&mut row.observed);
    if ineffective.is_empty() {
        return;
    }
    // A process that has just exited has no limits; its rows then show none.
    let table = fs::read_to_string(format!("/proc/{pid}/limits")).unwrap_or_default();
    let limit = |name: &str, title: &str| {
        let values = table.lines().find_map(|line| line.strip_prefix(title));
        let mut values = values.unwrap_or_default().split_whitespace();
        let values = values.next().zip(values.next());
        values.map_or_else(String::new, |(soft, hard)| {
            format!("; {name} is {soft} (hard {hard})")
        })
    };
    let (memlock, nice) = (
        limit("RLIMIT_MEMLOCK", "Max locked memory"),
        limit("RLIMIT_NICE", "Max nice priority"),
    );
    let added = ineffective.into_iter().map(|name| {
        let limits = match name.as_str() {
            "IPC_LOCK" => memlock.clone(),
            "SYS_NICE" => nice.clone(),
            "SYS_RESOURCE" => format!("{memlock}{nice}"),
            _ => String::new(),
        };
        IsolationRow {
            layer: format!("capability {name}"),
            expected: "requested".to_owned(),
            observed: format!("no effect in the user namespace{limits}"),
            isolated: true,
        }
    });
    rows.splice(position + 1..position + 1, added);
}

/// Removes the ineffective capabilities from a comma-separated list and returns them.
fn remove_ineffective(list: &mut String) -> Vec<String> {
    let names = list.split(',').map(str::to_owned);
    let (ineffective, effective): (Vec<_>, Vec<_>) =
        names.partition(|name| limitation_in_user_namespace(name).is_some());
    *list = match effective.is_empty() {
        true => "none".to_owned(),
        false => effective.join(","),
    };
    ineffective
}

fn limits(
    held: &[Capability],
    own: impl Fn(Resource) -> Rlimit,
    may_raise: impl Fn() -> bool,
) -> Vec<PosixRlimit> {
    let substitutes = [
        (
            Capability::IpcLock,
            Resource::Memlock,
            PosixRlimitType::RlimitMemlock,
            UNLIMITED,
        ),
        (
            Capability::SysNice,
            Resource::Nice,
            PosixRlimitType::RlimitNice,
            NICE_MAX,
        ),
    ];
    let limits = substitutes
        .into_iter()
        .filter_map(|(capability, resource, kind, wanted)| {
            let is_granted = held.contains(&capability);
            if !is_granted && !held.contains(&Capability::SysResource) {
                return None;
            }
            let own = own(resource);
            let own_hard = own.maximum.unwrap_or(UNLIMITED);
            let hard = if may_raise() {
                wanted.max(own_hard)
            } else {
                own_hard
            };
            // SYS_RESOURCE only permits a program to raise its soft limit itself.
            let soft = if is_granted {
                hard
            } else {
                own.current.unwrap_or(UNLIMITED)
            };
            let limit = PosixRlimitBuilder::default().typ(kind).soft(soft).hard(hard);
            Some(limit.build().expect("every field is set"))
        });
    limits.collect()
}

/// Raising a hard limit needs CAP_SYS_RESOURCE in the initial user namespace, which maps all ids to themselves.
fn may_raise(status: &str, uid_map: &str) -> bool {
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let effective = effective.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    let needed = 1u64 << runtime::capability::number(Capability::SysResource);
    effective.is_some_and(|mask| mask & needed != 0)
        && uid_map.split_whitespace().eq(["0", "0", "4294967295"])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn computed(held: &[Capability], may_raise: bool) -> Vec<(PosixRlimitType, u64, u64)> {
        let own = |_| Rlimit {
            current: Some(1),
            maximum: Some(8),
        };
        let limits = limits(held, own, || may_raise);
        limits
            .iter()
            .map(|limit| (limit.typ(), limit.soft(), limit.hard()))
            .collect()
    }

    #[test]
    fn capabilities_raise_their_limits_as_far_as_the_agent_may() {
        use PosixRlimitType::{RlimitMemlock, RlimitNice};
        let both = [Capability::IpcLock, Capability::SysNice];
        assert_eq!(
            computed(&both, true),
            [(RlimitMemlock, UNLIMITED, UNLIMITED), (RlimitNice, 40, 40)]
        );
        assert_eq!(
            computed(&both, false),
            [(RlimitMemlock, 8, 8), (RlimitNice, 8, 8)]
        );
        let hard_only = computed(&[Capability::SysResource], true);
        assert_eq!(hard_only, [(RlimitMemlock, 1, UNLIMITED), (RlimitNice, 1, 40)]);
        assert_eq!(computed(&runtime::capability::DEFAULT, true), []);
    }

    #[test]
    fn raising_limits_needs_the_capability_in_the_initial_user_namespace() {
        let initial = "         0          0 4294967295\n";
        assert!(may_raise("CapEff:\t000001ffffffffff\n", initial));
        assert!(!may_raise("CapEff:\t000001fffeffffff\n", initial));
        assert!(!may_raise("CapEff:\t000001ffffffffff\n", "0 100000 65536\n"));
    }
}
