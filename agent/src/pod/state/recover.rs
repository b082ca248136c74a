//! Rebuilds lost ledger entries from the pods that run on this machine.
//!
//! This runs at every start, before any id or address is allocated. It therefore covers a damaged ledger, a deleted ledger, and a
//! ledger that lost its last transaction. The sources are:
//!
//! | entry | source |
//! |---|---|
//! | user ids | the sandbox specification in the monitor's directory |
//! | address | the kernel's permanent neighbour entry on the pod's veth interface |
//! | pod, record, SELinux categories | the copies that the actor keeps in the monitor's directory |
//! | everything else | the controller, which sends the complete desired state in every new session |

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use proto::Message;
use proto::v1::Pod;
use runtime::monitor::SPEC_FILE;
use runtime::spec::{NamespaceMode, SandboxSpec};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::record::PodRecord;
use crate::cluster::ClusterSettings;
use crate::events::Events;
use crate::host::files::list_subdirectories;
use crate::items::ClusterItems;
use crate::ledger::{Ledger, LedgerError, Slot, VolumeState};
use crate::network;
use crate::pod::actor::{Actor, Monitor};
use crate::pod::files::Paths;
use crate::settings::Settings;

/// The file in a monitor's directory that holds a [`Checkpoint`].
const CHECKPOINT: &str = "checkpoint.json";
/// The IPv4 neighbour table of the agent's network namespace (proc_pid_net(5)).
const NEIGHBOURS: &str = "/proc/thread-self/net/arp";
/// The flag of a permanent entry in that table (ATF_PERM in linux/if_arp.h).
const PERMANENT: u32 = 0x4;
/// The longest wait for Services and NetworkPolicies after a controller has responded. Controllers below schema level 8 send none.
const CLUSTER_STATE_WAIT: Duration = Duration::from_secs(10);

/// A copy of a running pod's ledger entries. It is as volatile as the pod's processes, so it is never synced.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    slot: Option<Slot>,
    record: PodRecord,
}

impl Actor {
    /// Updates the copies of the pod and of its ledger entries in the monitor's directory.
    pub(crate) fn write_checkpoint(&mut self) {
        let (Monitor::Up { .. }, Some(pod)) = (&self.monitor, self.pod.clone()) else {
            return;
        };
        let checkpoint = Checkpoint {
            slot: self.slot,
            record: PodRecord {
                looked: None, // changes in every pass and is not stored
                ..self.record.clone()
            },
        };
        let (old_pod, old_checkpoint) = self.checkpoint.take().unzip();
        let write = || -> io::Result<()> {
            if pod.spec.is_some() && old_pod.is_none_or(|old| !Arc::ptr_eq(&old, &pod)) {
                replace(&self.paths.pod(), &self.encode_without_fallback(&pod))?;
            }
            if old_checkpoint.as_ref() != Some(&checkpoint) {
                replace(
                    &self.paths.monitor.join(CHECKPOINT),
                    &serde_json::to_vec(&checkpoint)?,
                )?;
            }
            Ok(())
        };
        if let Err(error) = write() {
            tracing::warn!(uid = self.uid, %error, "failed to write the pod's checkpoint");
        }
        self.checkpoint = Some((pod, checkpoint));
    }
}

/// Restores the missing entries of all pods that have a sandbox. Returns the number of pods that the ledger had lost.
pub(crate) fn rebuild_ledger(ledger: &Ledger, settings: &Settings) -> Result<usize, LedgerError> {
    let addresses = read(Path::new(NEIGHBOURS)).map(|table| pod_addresses(&String::from_utf8_lossy(&table)));
    let addresses = addresses.unwrap_or_default();
    let mut recovered = 0;
    for uid in list_subdirectories(&settings.monitors_dir()) {
        let address = addresses.get(&network::pod_interface(&uid)).copied();
        recovered += usize::from(rebuild_pod(ledger, &uid, &Paths::new(settings, &uid), address)?);
    }
    if ledger.damage().is_some() || recovered > 0 {
        // The volumes belong to this cluster. Without a state in the ledger they would count as inherited and be offered for reattachment.
        for uid in list_subdirectories(&settings.volumes_dir())
            .iter()
            .filter(|name| !name.starts_with('.'))
        {
            if ledger.volume_state(uid)?.is_none() {
                ledger.set_volume_state(uid, VolumeState::Created)?;
            }
        }
    }
    Ok(recovered)
}

/// Reports a rebuilt ledger as an event of the node.
pub(crate) fn report(ledger: &Ledger, events: &Events, recovered: usize) {
    let cause = match ledger.damage() {
        Some(damage) => format!(
            "was damaged ({}) and was moved to {}",
            damage.reason,
            damage.moved_to.display()
        ),
        None if recovered > 0 => "had lost entries".to_owned(),
        None => return,
    };
    let message =
        format!("The agent's ledger {cause}. The agent rebuilt it and adopted {recovered} running pods.");
    tracing::warn!("{message}");
    events.record_node_warning("LedgerRebuilt", message);
}

/// Delays the network setup after a rebuild until a controller has sent Services and NetworkPolicies again. The kernel keeps
/// enforcing the previous rules meanwhile; a setup from the empty ledger would remove them.
pub(crate) async fn wait_for_cluster_state(
    mut facts: watch::Receiver<Option<ClusterSettings>>,
    mut services: watch::Receiver<Arc<ClusterItems>>,
    recovered: usize,
) {
    if recovered == 0 || services.borrow().revision > 0 || facts.wait_for(Option::is_some).await.is_err() {
        return;
    }
    let received = services.wait_for(|services| services.revision > 0);
    if tokio::time::timeout(CLUSTER_STATE_WAIT, received).await.is_err() {
        tracing::warn!(
            "the controller has not sent Services and NetworkPolicies; setting up the network without them"
        );
    }
}

/// Returns whether the ledger had lost the pod.
fn rebuild_pod(
    ledger: &Ledger,
    uid: &str,
    paths: &Paths,
    address: Option<Ipv4Addr>,
) -> Result<bool, LedgerError> {
    let has_slot = match ledger.slot(uid) {
        Err(LedgerError::Damaged { .. }) => false,
        slot => slot?.is_some(),
    };
    let has_record = ledger.record(uid)?.is_some();
    if has_slot && has_record {
        return Ok(false);
    }
    let Some(sandbox) = read_json::<SandboxSpec>(&paths.monitor.join(SPEC_FILE)) else {
        return Ok(false);
    };
    let checkpoint = read_json::<Checkpoint>(&paths.monitor.join(CHECKPOINT));
    let copied = checkpoint
        .as_ref()
        .and_then(|checkpoint| checkpoint.slot)
        .unwrap_or_default();
    let slot = Slot {
        ids: sandbox.users,
        address: address
            .or(copied.address)
            .filter(|_| sandbox.network == NamespaceMode::Pod),
        categories: copied.categories,
    };
    if !has_slot && slot != Slot::default() && !ledger.restore_slot(uid, &slot)? {
        tracing::error!(
            uid,
            "another pod holds the ids or the address of a running pod, which will be restarted"
        );
    }
    let pod = read(&paths.pod()).and_then(|bytes| Pod::decode(&bytes).ok());
    let Some(mut pod) = pod.filter(|pod| !has_record && pod.spec.is_some()) else {
        return Ok(false);
    };
    // Clear the resource version, so that the controller sends the current pod again.
    pod.metadata.get_or_insert_default().resource_version.clear();
    let record = checkpoint.map(|checkpoint| serde_json::to_vec(&checkpoint.record));
    let record = record.transpose().map_err(|error| LedgerError::Damaged {
        what: format!("record of {uid}"),
        reason: error.to_string(),
    })?;
    ledger.restore_pod(uid, &pod, record.as_deref())
}

/// Maps interface names to the address of their permanent neighbour. Only the agent creates those, and a pod cannot change them.
fn pod_addresses(table: &str) -> BTreeMap<String, Ipv4Addr> {
    let entries = table.lines().filter_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [address, _, flags, _, _, interface] = columns[..] else {
            return None;
        };
        let flags = u32::from_str_radix(flags.strip_prefix("0x")?, 16).ok()?;
        (flags & PERMANENT != 0).then_some((interface.to_owned(), address.parse().ok()?))
    });
    entries.collect()
}

/// Returns `None` for a missing or unreadable file: recovery continues with its other sources.
fn read(path: &Path) -> Option<Vec<u8>> {
    runtime::transient::read_if_available(path).unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read {}", path.display());
        None
    })
}

fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> Option<T> {
    let parsed = serde_json::from_slice(&read(path)?);
    parsed
        .inspect_err(|error| tracing::warn!(%error, "failed to parse {}", path.display()))
        .ok()
}

/// Replaces a file so that concurrent readers see the old or the new contents.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    fs::write(&temporary, bytes)?;
    fs::rename(&temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_permanent_neighbours_count_as_pod_addresses() {
        let table = "IP address       HW type     Flags       HW address            Mask     Device\n\
                     10.244.1.7       0x1         0x6         0a:58:0a:f4:01:07     *        bh-0badcafe\n\
                     10.244.1.9       0x1         0x2         0a:58:0a:f4:01:07     *        bh-0badcafe\n";
        let expected = [("bh-0badcafe".to_owned(), Ipv4Addr::new(10, 244, 1, 7))];
        assert_eq!(pod_addresses(table), expected.into());
    }
}
