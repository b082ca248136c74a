//! The pods that the agent finds in the ledger and on the machine when it starts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use proto::v1::Pod;
use runtime::cgroup::Layout;

use crate::desired;
use crate::host::files::list_subdirectories;
use crate::ledger::{Ledger, LedgerError};
use crate::settings::Settings;

/// The pods and pod remains that exist when the agent starts.
pub(crate) struct Inventory {
    /// Pods of the ledger.
    pub(super) desired: Vec<Pod>,
    /// Pods that left something on the machine and are no longer desired.
    pub(super) orphaned: BTreeSet<String>,
    /// Pods that left something on the machine while the ledger is empty. They may still be desired, so their emptyDir volumes and
    /// logs stay until a controller has listed the node's pods.
    pub(super) unconfirmed: BTreeMap<String, Leftover>,
}

/// The traces of an unconfirmed pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leftover {
    /// Only logs, which garbage collection removes.
    Logs,
    /// Files or cgroups, which an actor must remove.
    Files,
}

impl Inventory {
    /// Pods of the ledger.
    pub(crate) fn pods(&self) -> &[Pod] {
        &self.desired
    }

    /// Reads the ledger and searches the machine.
    pub(crate) fn scan(ledger: &Ledger, settings: &Settings, layout: &Layout) -> Result<Self, LedgerError> {
        let held = ledger.pods()?;
        let mut left: BTreeSet<String> = ledger.uids()?.into_iter().collect();
        let mut unconfirmed = BTreeMap::new();
        if ledger.revision()? == 0 {
            let logs = list_subdirectories(&settings.logs_dir());
            let logs = logs.iter().filter_map(|name| Some(name.rsplit_once('_')?.1));
            unconfirmed.extend(logs.map(|uid| (uid.to_owned(), Leftover::Logs)));
            unconfirmed.extend(
                find_leftovers(settings, layout)
                    .into_iter()
                    .map(|uid| (uid, Leftover::Files)),
            );
            unconfirmed.retain(|uid, _| !left.contains(uid));
        } else {
            left.extend(find_leftovers(settings, layout));
        }
        for pod in &held {
            left.remove(desired::uid(pod));
            unconfirmed.remove(desired::uid(pod));
        }
        Ok(Self {
            desired: held,
            orphaned: left,
            unconfirmed,
        })
    }

    /// The uids of all pods that were found.
    pub(crate) fn uids(&self) -> Vec<String> {
        let held = self.desired.iter().map(|pod| desired::uid(pod).to_owned());
        held.chain(self.orphaned.iter().chain(self.unconfirmed.keys()).cloned())
            .collect()
    }
}

/// Returns the uids of the pods that have a monitor directory, files or cgroups on the machine.
fn find_leftovers(settings: &Settings, layout: &Layout) -> BTreeSet<String> {
    let mut uids: BTreeSet<String> = list_subdirectories(&settings.monitors_dir());
    uids.extend(list_subdirectories(&settings.pods_dir()));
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
        let groups = list_subdirectories(&mount.join(below));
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
    fn leftovers_are_found_by_directory_and_cgroup() {
        let top = tempfile::tempdir().unwrap();
        let settings = Settings {
            data_dir: top.path().join("data"),
            config_dir: top.path().join("config"),
            run_dir: top.path().join("run"),
            log_dir: top.path().join("log"),
            kubelet_log_dir: None,
            kubelet_dir: agent_plugin::KubeletDir::new(top.path().join("kubelet")),
            cdi_dirs: Vec::new(),
            cgroup_parent: "/bulkhead".into(),
            runtime: "bulkhead-runtime".into(),
            node_address: std::net::Ipv4Addr::LOCALHOST,
            underlay: Default::default(),
            bridge: "bulkhead0".to_owned(),
            backend: crate::network::Backend::Vxlan,
            metrics_address: ([127, 0, 0, 1], 0).into(),
            resources: Default::default(),
            thresholds: Default::default(),
            pids_limit_max: 4_096,
        };
        let layout = Layout::V2 {
            mount: top.path().join("cgroup"),
        };
        assert!(find_leftovers(&settings, &layout).is_empty());
        fs::create_dir_all(settings.monitor_dir("a")).unwrap();
        fs::create_dir_all(settings.pod_dir("b")).unwrap();
        fs::create_dir_all(top.path().join("cgroup/bulkhead/pod-c/main")).unwrap();
        fs::create_dir_all(top.path().join("cgroup/bulkhead/somebody-else")).unwrap();
        let found: Vec<String> = find_leftovers(&settings, &layout).into_iter().collect();
        assert_eq!(found, ["a", "b", "c"]);
    }
}
