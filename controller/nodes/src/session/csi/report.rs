//! Restricts a node's CSI report to the content that the node may write. One bad entry does not block the other drivers and volumes.

use std::collections::{BTreeMap, BTreeSet};

use model::text::excerpt;
use model::{csi, name};
use proto::state::v1::{CsiReport, RegisteredDriver};
use proto::v1::Node;
use state::State;
use state::kinds::storage::attachments::volumes_in_use;

/// Further drivers of a node are refused. Real nodes have a few.
pub(super) const DRIVERS_MAX: usize = 32;
/// The topology keys of one driver. Real drivers have up to four.
pub(super) const TOPOLOGY_KEYS_MAX: usize = 16;
/// The limit of the CSI specification (NodeGetInfoResponse).
const NODE_ID_BYTES_MAX: usize = 256;
/// Drivers cannot add labels to a node that has this many. Topology labels are never removed, so reports could otherwise add ever more.
pub(super) const NODE_LABELS_MAX: usize = 512;
/// The total size of the names in `volumesInUse`: half of a status. The pods of further volumes wait.
pub(super) const VOLUME_NAMES_BYTES_MAX: usize = 32 << 10;

/// Labels in these domains and their subdomains can grant a node roles or pods, so a node cannot set them.
const RESERVED_DOMAINS: [&str; 3] = ["kubernetes.io", "k8s.io", "bulkhead.io"];
/// The exceptions, which describe only a location.
const TOPOLOGY_LABELS: [&str; 4] = [
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
];

/// Keeps the volumes that the node already lists, that its pods use, or that are attached to it. Any other entry would let the node block
/// the attachment of a volume elsewhere.
pub(super) fn remove_foreign_volumes(report: &mut CsiReport, state: &State, node: &str) {
    // A machine that joins again may still have mounts from before its Node was deleted, of which the cluster has no other record.
    if report.sequence == 0 {
        return;
    }
    let mut own: BTreeSet<String> = state.csi_volumes_on(node).map(|it| it.unique_name).collect();
    own.extend(state.node(node).into_iter().flat_map(volumes_in_use).cloned());
    report.volumes_in_use.retain(|name| own.contains(name));
}

/// Binds the report to `node`, and removes the entries that are invalid or exceed a limit. Returns the reason for each removed driver.
pub(super) fn restrict(report: &mut CsiReport, node: &Node) -> BTreeMap<String, String> {
    let mut meta = node.metadata.clone().unwrap_or_default();
    report.node = meta.name;
    limit_volumes(&mut report.volumes_in_use, volumes_in_use(node));
    let mut uncovered = BTreeSet::from_iter(&report.volumes_in_use);
    report.watchdog_volumes.retain(|name| uncovered.remove(name));

    let (mut accepted, mut refused) = (BTreeMap::new(), BTreeMap::new());
    // The second limit bounds the response and the events.
    for driver in report.drivers.drain(..).take(2 * DRIVERS_MAX) {
        let verdict = match accepted.len() < DRIVERS_MAX {
            true => validate_driver(&driver, &meta.labels),
            false => Err(format!("a node can have at most {DRIVERS_MAX} drivers")),
        };
        if let Err(reason) = verdict {
            let end = driver.name.floor_char_boundary(name::SUBDOMAIN_MAX);
            refused.insert(driver.name[..end].to_owned(), reason);
        } else {
            meta.labels.extend(driver.topology.clone());
            accepted.insert(driver.name.clone(), driver);
        }
    }
    report.drivers = accepted.into_values().collect();
    refused
}

/// Drops the new names that do not fit. A stored name always stays, because its volume may be staged.
fn limit_volumes(names: &mut Vec<String>, stored: &[String]) {
    let stored: BTreeSet<&String> = stored.iter().collect();
    names.sort_unstable();
    names.dedup();
    let mut bytes: usize = names
        .iter()
        .filter(|it| stored.contains(it))
        .map(String::len)
        .sum();
    names.retain(|name| {
        if stored.contains(name) {
            return true;
        }
        let fits = bytes + name.len() <= VOLUME_NAMES_BYTES_MAX;
        if fits {
            bytes += name.len();
        }
        fits
    });
}

fn validate_driver(driver: &RegisteredDriver, labels: &BTreeMap<String, String>) -> Result<(), String> {
    csi::validate_driver_name(&driver.name).map_err(|cause| format!("its name is invalid: {cause}"))?;
    if !(1..=NODE_ID_BYTES_MAX).contains(&driver.node_id.len()) {
        return Err(format!("its node id must have 1 to {NODE_ID_BYTES_MAX} bytes"));
    }
    if driver.topology.len() > TOPOLOGY_KEYS_MAX {
        return Err(format!("it has more than {TOPOLOGY_KEYS_MAX} topology keys"));
    }
    for (key, value) in &driver.topology {
        let syntax = name::validate_label_key(key).and_then(|()| name::validate_label_value(value));
        syntax.map_err(|cause| format!("its topology label `{}` is invalid: {cause}", excerpt(key)))?;
        let problem = match labels.get(key) {
            Some(existing) if existing == value => continue,
            Some(existing) => {
                format!("the node has the value `{existing}`; correct or remove the node's label")
            }
            None if is_reserved(key) => "only an administrator can add that label to the node".to_owned(),
            None if labels.len() >= NODE_LABELS_MAX => {
                format!("the node already has {NODE_LABELS_MAX} labels")
            }
            None => continue,
        };
        return Err(format!("it reports the topology {key}={value}, but {problem}"));
    }
    Ok(())
}

fn is_reserved(key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let mut prefixes = RESERVED_DOMAINS
        .iter()
        .filter_map(|reserved| domain.strip_suffix(reserved));
    prefixes.any(|prefix| prefix.is_empty() || prefix.ends_with('.')) && !TOPOLOGY_LABELS.contains(&key)
}

/// Returns the `nodeAllocatableUpdatePeriodSeconds` of the reported drivers that set it.
pub(super) fn update_periods(report: &CsiReport, state: &State) -> BTreeMap<String, i64> {
    let periods = report.drivers.iter().filter_map(|driver| {
        let spec = state.csi_driver(&driver.name)?.spec.as_ref()?;
        Some((driver.name.clone(), spec.node_allocatable_update_period_seconds?))
    });
    periods.collect()
}
