//! The reasons to refuse a cluster file before anything is changed.

use std::collections::{BTreeMap, BTreeSet};

use model::name::validate_dns1123_subdomain;

use super::{Machine, preflight};
use crate::facts::{ClusterFacts, ContextState, Facts, HostFacts, Leftovers, MemberState, Node};
use crate::file::Role::{Agent, Controller};
use crate::file::{ClusterFile, InitSettings, Role};

/// The free space that an installation needs for the packages, the programs and the first log files.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// Volumes that an error lists by name.
const LISTED_VOLUMES_MAX: usize = 10;

pub(super) fn find_refusals(file: &ClusterFile, facts: &Facts, machines: &[Machine<'_>]) -> Vec<String> {
    if let Some(refusal) = check_one_cluster(machines) {
        return vec![refusal];
    }
    let mut refusals = Vec::new();
    for &machine in machines {
        let mut problems = check_host(file, machine);
        problems.extend(preflight::find_refusals(file, facts, machine));
        let names = Role::ALL
            .into_iter()
            .filter_map(|role| check_name(facts, machines, machine, role));
        problems.extend(BTreeSet::from_iter(names));
        refusals.extend(
            problems
                .iter()
                .map(|problem| format!("{}: {problem}", machine.spec.ssh)),
        );
    }
    let name = &file.name;
    let advice = format!("choose another `name`, or run `ctl config delete-context {name}`");
    let is_foreign = facts.context == ContextState::Foreign;
    if let Some(cluster) = &facts.cluster {
        refusals.extend(check_init(file, facts));
        // A change of the release deletes no node, so the volumes of a lost machine must not block it.
        if !super::changes_release(file, facts) {
            refusals.extend(
                leaving_nodes(cluster, machines)
                    .into_iter()
                    .filter_map(check_volumes),
            );
        }
        refusals.extend(is_foreign.then(|| {
            format!("your context {name} has another CA than the cluster on these hosts; {advice}")
        }));
    } else if is_foreign && !facts.hosts.iter().any(HostFacts::has_joined) {
        refusals.push(format!(
            "you have a context {name}, but no listed host belongs to a cluster; were they reinstalled? To create a new, empty \
             cluster, {advice}"
        ));
    }
    refusals
}

/// Refuses the removal of a node that has the data of volumes.
pub(crate) fn check_volumes(node: &Node) -> Option<String> {
    let (name, listed) = (&node.name, list_volumes(node)?);
    let advice = match node.is_ready {
        true => "move each claim with `ctl volume move`, or delete it".to_owned(),
        false => format!(
            "bring the node back, or run `ctl delete node/{name}` and restore the claims from backups"
        ),
    };
    Some(format!(
        "cannot remove node {name}, which has the data of {listed}; {advice}"
    ))
}

/// Returns `None` for a node without volumes.
pub(super) fn list_volumes(node: &Node) -> Option<String> {
    let count = node.volumes.len();
    let more = if count > LISTED_VOLUMES_MAX {
        " and more"
    } else {
        ""
    };
    (count > 0).then(|| node.volumes[..count.min(LISTED_VOLUMES_MAX)].join(", ") + more)
}

pub(super) fn leaving_nodes<'a>(cluster: &'a ClusterFacts, machines: &[Machine<'_>]) -> Vec<&'a Node> {
    let stays = |node: &Node| {
        machines
            .iter()
            .any(|machine| machine.spec.has(Agent) && machine.name(Agent) == node.name)
    };
    cluster.nodes.iter().filter(|node| !stays(node)).collect()
}

/// Returns the settings that the cluster was initialized with, unless it was initialized by hand.
pub(super) fn recorded_init(facts: &Facts) -> Option<&InitSettings> {
    facts
        .hosts
        .iter()
        .filter(|host| host.has_joined())
        .find_map(|host| host.record.as_ref()?.init.as_ref())
}

pub(super) fn check_space(host: &HostFacts) -> Option<String> {
    (host.free_bytes < FREE_BYTES_MIN).then(|| {
        format!(
            "has only {} MiB free in /usr or /var; the installation needs {} MiB",
            host.free_bytes >> 20,
            FREE_BYTES_MIN >> 20
        )
    })
}

fn check_init(file: &ClusterFile, facts: &Facts) -> Option<String> {
    let fix = match recorded_init(facts) {
        Some(init) if *init != file.init => format!("set it to {}", serde_json::json!(init)),
        None if file.init != InitSettings::default() => {
            "omit it for a cluster that was initialized by hand".to_owned()
        }
        _ => return None,
    };
    Some(format!(
        "`init` cannot change an existing cluster; {fix}, or restore a backup into a new cluster (docs/guides/disaster-recovery.md)"
    ))
}

fn check_one_cluster(machines: &[Machine<'_>]) -> Option<String> {
    let mut clusters = BTreeMap::<&str, BTreeSet<&str>>::new();
    for machine in machines {
        for identity in machine.facts.identities() {
            clusters
                .entry(&identity.cluster_id)
                .or_default()
                .insert(&machine.spec.ssh);
        }
    }
    let groups = Vec::from_iter(
        clusters
            .into_iter()
            .map(|(id, hosts)| format!("{} in {id}", Vec::from_iter(hosts).join(", "))),
    );
    (groups.len() > 1).then(|| {
        format!(
            "the hosts belong to different clusters ({}); list only the hosts of one",
            groups.join("; ")
        )
    })
}

fn check_host(file: &ClusterFile, machine: Machine<'_>) -> Vec<String> {
    let (spec, facts, mut problems) = (machine.spec, machine.facts, Vec::new());
    if let Some(record) = facts
        .record
        .as_ref()
        .filter(|record| facts.has_joined() && record.name != file.name)
    {
        problems.push(format!("belongs to the cluster {}, according to /etc/bulkhead/cluster.json; correct `name`, or remove the host from this file", record.name));
    }
    if !facts.conflicting_units.is_empty() && spec.roles.keys().any(|role| facts.identity(*role).is_none()) {
        problems.push(format!(
            "runs {}, which uses the same ports; uninstall it first (docs/getting-started/migrating.md)",
            facts.conflicting_units
        ));
    }
    if facts.journal.is_none() && !machine.roles_to_install().is_empty() {
        problems.extend(check_space(facts));
    }
    if facts.leftovers == Leftovers::Unexplained {
        problems.push(
            "has a controller's files, but no /var/lib/bulkhead/controller/member.json; mount the controller's disk, or discard the \
             controller by emptying that directory and /etc/bulkhead/controller".to_owned(),
        );
    }
    for role in Role::ALL {
        if facts.service(role).is_active && facts.identity(role).is_none() {
            problems.push(format!("bulkhead-{role} runs, but its identity is not in the default directory; move its files there, or stop it"));
        }
    }
    if let Some((address, identity)) = spec.address.zip(facts.identity(Controller))
        && !identity.address.starts_with(&format!("{address}:"))
    {
        problems.push(format!("the controller advertises {}, not {address}; change its address by hand first (docs/guides/maintenance.md)", identity.address));
    }
    problems
}

fn check_name(facts: &Facts, machines: &[Machine<'_>], machine: Machine<'_>, role: Role) -> Option<String> {
    if !machine.spec.has(role) {
        return None;
    }
    let name = machine.name(role);
    if machine.spec.name.as_ref().is_some_and(|wanted| wanted != name) {
        return Some(format!(
            "has joined as {name}; to rename it, first remove it with `roles: []`"
        ));
    }
    if let Err(error) = validate_dns1123_subdomain(name) {
        return Some(format!(
            "its host name `{name}` is invalid ({error}); set its `name`"
        ));
    }
    let has_same_name = |other: &&Machine<'_>| match other.spec.roles.is_empty() {
        true => other.facts.has_joined() && other.name(role) == name,
        false => other.index < machine.index && other.name(role) == name,
    };
    if let Some(other) = machines.iter().find(has_same_name) {
        return Some(format!(
            "has the same name as {}, {name}; give one of them another `name`",
            other.spec.ssh
        ));
    }
    let cluster = facts.cluster.as_ref()?;
    let is_taken = match role {
        Controller => cluster.members.iter().any(|member| {
            member.name == name && member.state != MemberState::Unreachable && !machine.is_member(member)
        }),
        Agent => {
            machine.facts.identity(Agent).is_none()
                && cluster
                    .nodes
                    .iter()
                    .any(|node| node.name == name && node.is_ready)
        }
    };
    is_taken
        .then(|| format!("another running machine of the cluster has the name {name}; set another `name`"))
}
