//! The pods that the agent finds in the ledger and on the machine when it starts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use proto::v1::Pod;
use runtime::cgroup::Layout;

use crate::desired;
use crate::fs_util::names;
use crate::ledger::{Ledger, LedgerError};
use crate::settings::Settings;

/// The pods and pod remains that exist when the agent starts.
pub(crate) struct Inventory {
    /// Pods of the ledger.
    pub(super) held: Vec<Pod>,
    /// Pods that left something on the machine and are no longer desired.
    pub(super) left: BTreeSet<String>,
    /// Pods that left something on the machine while the ledger is empty. They may still be desired, so their emptyDir volumes and
    /// logs stay until a controller has listed the node's pods.
    pub(super) unconfirmed: BTreeMap<String, Remains>,
}

/// The traces of an unconfirmed pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remains {
    /// Only logs, which garbage collection removes.
    Logs,
    /// Files or cgroups, which an actor must remove.
    Files,
}

impl Inventory {
    /// Pods of the ledger.
    pub(crate) fn pods(&self) -> &[Pod] {
        &self.held
    }

    /// Reads the ledger and searches the machine.
    pub(crate) fn take(ledger: &Ledger, settings: &Settings, layout: &Layout) -> Result<Self, LedgerError> {
        let held = ledger.pods()?;
        let mut left: BTreeSet<String> = ledger.uids()?.into_iter().collect();
        let mut unconfirmed = BTreeMap::new();
        if ledger.revision()? == 0 {
            let logs = names(&settings.logs_dir());
            let logs = logs.iter().filter_map(|name| Some(name.rsplit_once('_')?.1));
            unconfirmed.extend(logs.map(|uid| (uid.to_owned(), Remains::Logs)));
            unconfirmed.extend(
                leftovers(settings, layout)
                    .into_iter()
                    .map(|uid| (uid, Remains::Files)),
            );
            unconfirmed.retain(|uid, _| !left.contains(uid));
        } else {
            left.extend(leftovers(settings, layout));
        }
        for pod in &held {
            left.remove(desired::uid(pod));
            unconfirmed.remove(desired::uid(pod));
        }
        Ok(Self {
            held,
            left,
            unconfirmed,
        })
    }

    /// The uids of all pods that were found.
    pub(crate) fn uids(&self) -> Vec<String> {
        let held = self.held.iter().map(|pod| desired::uid(pod).to_owned());
        held.chain(self.left.iter().chain(self.unconfirmed.keys()).cloned())
            .collect()
    }
}

/// Returns the uids of the pods that have a monitor directory, files or cgroups on the machine.
fn leftovers(settings: &Settings, layout: &Layout) -> BTreeSet<String> {
    let mut uids: BTreeSet<String> = names(&settings.monitors_dir());
    uids.extend(names(&settings.pods_dir()));
    let below = settings
        .cgroup_parent
        .strip_prefix("/")
        .unwrap_or(&settings.cgroup_parent);
    let mounts: Vec<&Path> = match layout {
        Layout::V2 { mount } => vec![mount],
        Layout::V1 { hierarchies, unified } => {
            let v1 = hierarchies.iter().map(|hierarchy| hierarchy.mount.as_path());
            v1.chain(unified.as_deref()).collect()
        }
    };
    for mount in mounts {
        let groups = names(&mount.join(below));
        uids.extend(
            groups
                .iter()
                .filter_map(|name| Settings::uid_of_cgroup(name))
                .map(str::to_owned),
        );
    }
    uids
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn leftovers_are_found_by_directory_and_group() {
        let top = tempfile::tempdir().unwrap();
        let settings = Settings {
            data_dir: top.path().join("data"),
            config_dir: top.path().join("config"),
            run_dir: top.path().join("run"),
            log_dir: top.path().join("log"),
            cgroup_parent: "/bulkhead".into(),
            runtime: "bulkhead-runtime".into(),
            node_address: std::net::Ipv4Addr::LOCALHOST,
            bridge: "bulkhead0".to_owned(),
            backend: crate::network::Backend::Vxlan,
            metrics_address: ([127, 0, 0, 1], 0).into(),
            resources: Default::default(),
            thresholds: Default::default(),
        };
        let layout = Layout::V2 {
            mount: top.path().join("cgroup"),
        };
        assert!(leftovers(&settings, &layout).is_empty());
        fs::create_dir_all(settings.monitor_dir("a")).unwrap();
        fs::create_dir_all(settings.pod_dir("b")).unwrap();
        fs::create_dir_all(top.path().join("cgroup/bulkhead/pod-c/main")).unwrap();
        fs::create_dir_all(top.path().join("cgroup/bulkhead/somebody-else")).unwrap();
        let found: Vec<String> = leftovers(&settings, &layout).into_iter().collect();
        assert_eq!(found, ["a", "b", "c"]);
    }
}
