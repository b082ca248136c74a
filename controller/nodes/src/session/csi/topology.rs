//! Limits the labels that a node can add to itself as CSI topology.
//!
//! A label attracts the pods that select it, and with them their Secrets. A node otherwise sets labels only when it joins with a token. So each
//! new label needs an administrator's CSIDriver, and a key that cannot be mistaken for an administrator's own.

use std::collections::BTreeMap;

use model::csi::TOPOLOGY_KEYS_ANNOTATION;
use proto::state::v1::CsiReport;
use proto::v1::CsiDriver;
use state::State;

/// A key is a topology key if its domain has one of these words, as in `topology.kubernetes.io/zone`,
/// `failure-domain.beta.kubernetes.io/zone` and `csi.hetzner.cloud/location`.
const DOMAIN_WORDS: [&str; 3] = ["topology", "failure-domain", "csi"];

/// Removes the drivers from a validated report that would add another label. Returns the reason for each of them.
pub(super) fn remove_unapproved_drivers(report: &mut CsiReport, state: &State) -> BTreeMap<String, String> {
    let node = state.node(&report.node).and_then(|node| node.metadata.as_ref());
    let mut refused = BTreeMap::new();
    report.drivers.retain(|driver| {
        let (name, object) = (&driver.name, state.csi_driver(&driver.name));
        let mut new = driver
            .topology
            .keys()
            .filter(|key| node.is_none_or(|node| !node.labels.contains_key(*key)));
        let Some(key) = new.find(|key| object.is_none_or(|object| !is_approved(object, key))) else {
            return true;
        };
        let step = match object {
            Some(_) => {
                format!("list the key in the annotation {TOPOLOGY_KEYS_ANNOTATION} of the CSIDriver {name}")
            }
            None => format!("create the CSIDriver {name}"),
        };
        refused.insert(
            name.clone(),
            format!("it may not add the topology label {key}: {step}, or add the label to the node"),
        );
        false
    });
    refused
}

fn is_approved(driver: &CsiDriver, key: &str) -> bool {
    let Some(meta) = &driver.metadata else {
        return false;
    };
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let listed = meta.annotations.get(TOPOLOGY_KEYS_ANNOTATION);
    domain == meta.name
        || domain.split('.').any(|word| DOMAIN_WORDS.contains(&word))
        || listed.is_some_and(|keys| keys.split(',').any(|it| it == key))
}

#[cfg(test)]
mod tests {
    use testkit_state::{TestState, csi, join, node, parse, put};

    use super::*;

    #[test]
    fn node_adds_only_the_topology_labels_of_an_installed_driver() {
        let mut state = TestState::at_level(0, proto::SCHEMA_LEVEL);
        state.execute(join(node("a", "uid-a")));
        let accepted = |state: &State| {
            [
                "kubernetes.io/hostname",
                "topology.kubernetes.io/zone",
                "disk.example.com/rack",
                "rack",
                "example.com/tenant",
            ]
            .map(|key| {
                let mut report = csi::report(state, "a", &[]);
                report.drivers[0].topology = [(key.to_owned(), "a".to_owned())].into();
                let refused = remove_unapproved_drivers(&mut report, state);
                assert_eq!(refused.len() + report.drivers.len(), 1);
                refused.is_empty()
            })
        };
        assert_eq!(accepted(&state), [true, false, false, false, false]);
        state.write(put(parse(csi::REVOKING_DRIVER)));
        assert_eq!(accepted(&state), [true, true, true, false, false]);
        state.write(put(parse(
            &csi::REVOKING_DRIVER.replace("detach-revokes-access: 'true'", "topology-keys: 'row,rack'"),
        )));
        assert_eq!(accepted(&state), [true, true, true, true, false]);
    }
}
