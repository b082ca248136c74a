//! Reads the actual isolation of a pod's containers from the kernel.

use std::sync::Arc;

use agent_devices::DeviceManager;
use proto::Timestamp;
use rpc::v1::{ContainerIsolation, InspectResponse, IsolationFinding, IsolationRow};
use runtime::cgroup::Cgroup;
use runtime::inspect::{self, InspectError, LayerComparison};

use super::actor::{Actor, WAIT_MS_MAX};
use super::context::NodeContext;
use super::oci::container::allocated_devices;
use super::oci::{apparmor, rlimits, selinux};
use super::state::view::{BandwidthLimits, IsolationVerdict, RunningContainer, View};
use crate::network::{Bandwidth, NetworkError};

/// The interval between two checks.
const INSPECT_EVERY_MS: i64 = 60_000;
/// The delay from a container's start to the first check, so that its program and its status report get the CPU first.
pub(super) const AFTER_START_MS: i64 = 5;

/// The reason why the isolation could not be read.
#[derive(Debug, thiserror::Error)]
pub enum IsolationError {
    /// No container is running.
    #[error("no container of the pod is running")]
    NothingRuns,
    /// A file of the kernel could not be read.
    #[error("failed to inspect container {container}")]
    Inspect {
        /// The container's name.
        container: String,
        /// The cause.
        source: InspectError,
    },
    /// The bandwidth limits could not be read.
    #[error("failed to inspect the pod's network")]
    Network(#[from] NetworkError),
    /// The pod's monitor did not provide its evidence.
    #[error(transparent)]
    Monitor(#[from] super::monitor::MonitorError),
    /// The reading task panicked or was cancelled.
    #[error("the isolation check was interrupted")]
    Interrupted,
}

impl Actor {
    /// Starts a check if one is due. Returns the time until which the actor may wait.
    pub(super) fn inspect(&mut self, wait: Option<i64>, now_ms: i64) -> i64 {
        let latest = now_ms.saturating_add(WAIT_MS_MAX);
        if self.view.lock().running.is_empty() {
            return wait.unwrap_or(latest);
        }
        if self.inspect_at <= now_ms || self.inspect_at > now_ms.saturating_add(INSPECT_EVERY_MS) {
            self.inspect_at = now_ms.saturating_add(INSPECT_EVERY_MS);
            let (view, node) = (Arc::clone(&self.view), Arc::clone(&self.node));
            let uid = self.uid.clone();
            tokio::spawn(async move {
                if let Err(error) = inspect(&node, &view).await {
                    tracing::debug!(uid, %error, "the isolation check failed");
                }
            });
        }
        wait.unwrap_or(latest).min(self.inspect_at)
    }
}

/// Reads the isolation of every running container. The verdict becomes part of the pod's status.
pub(super) async fn inspect(node: &NodeContext, view: &Arc<View>) -> Result<InspectResponse, IsolationError> {
    let (layout, sandbox, running, limited, fallback_cause) = {
        let seen = view.lock();
        (
            seen.layout.clone(),
            seen.sandbox.clone(),
            seen.running.clone(),
            seen.bandwidth_limits.clone(),
            seen.fallback_cause.clone(),
        )
    };
    let Some(layout) = layout.filter(|_| !running.is_empty()) else {
        return Err(IsolationError::NothingRuns);
    };
    let of_network = network_rows(node, limited).await?;
    let devices = Arc::clone(&node.devices);
    let read = tokio::task::spawn_blocking(move || {
        let mut containers = Vec::new();
        for container in running {
            let rows = match inspect_container(&container, &layout, sandbox.as_deref()) {
                Ok(rows) => rows,
                // The container has exited meanwhile.
                Err(InspectError::Exited { .. }) => continue,
                Err(source) => {
                    return Err(IsolationError::Inspect {
                        container: container.name,
                        source,
                    });
                }
            };
            let mut rows: Vec<IsolationRow> = rows
                .into_iter()
                .map(to_isolation_row)
                .chain(allocation_rows(&devices, &container))
                .chain(of_network.clone())
                .collect();
            if sandbox.as_ref().is_some_and(|sandbox| sandbox.users.is_some()) {
                rlimits::mark_ineffective(&mut rows, container.pid);
            }
            note_missing_features(&mut rows, selinux::is_enabled());
            apparmor::explain_row(&mut rows, &container.spec.config);
            let selinux = rows.iter_mut().find(|row| row.layer == "selinux");
            if let Some((row, label)) = selinux.zip(container.unenforced_label) {
                row.expected = label;
                "none (this node has no SELinux)".clone_into(&mut row.observed);
                row.isolated = false;
            }
            let users = rows.iter_mut().find(|row| row.layer == "user namespace");
            if let Some((row, cause)) = users.zip(fallback_cause.as_ref()) {
                "own".clone_into(&mut row.expected);
                row.observed = format!("host ({cause})");
                row.isolated = false;
            }
            containers.push(ContainerIsolation {
                container: container.name,
                pid: container.pid,
                read_at: Some(now()),
                rows,
            });
        }
        Ok(containers)
    });
    let containers = match read.await {
        Ok(result) => result?,
        Err(_) => return Err(IsolationError::Interrupted),
    };
    if containers.is_empty() {
        return Err(IsolationError::NothingRuns);
    }
    let verdict = Some(find_weak_layers(&containers));
    let changed = {
        let mut seen = view.lock();
        let changed = seen.verdict != verdict;
        seen.verdict = verdict;
        changed
    };
    if changed {
        view.wake.notify_one();
    }
    Ok(InspectResponse {
        containers,
        findings: Vec::new(),
    })
}

fn inspect_container(
    container: &RunningContainer,
    layout: &runtime::cgroup::Layout,
    sandbox: Option<&runtime::spec::SandboxSpec>,
) -> Result<Vec<LayerComparison>, InspectError> {
    let linux = container.spec.config.linux().as_ref();
    let path = linux
        .and_then(|linux| linux.cgroups_path().clone())
        .unwrap_or_default();
    let cgroup = Cgroup::open(layout, &path)?;
    let observed = inspect::observe(container.pid, &cgroup, &container.spec)?;
    let mut rows = inspect::compare(&container.spec, sandbox, &observed);
    rows.extend(inspect::compare_devices(container.pid, &cgroup, &container.spec)?);
    Ok(rows)
}

/// One row for each resource of a device plugin, with the devices' ids and health. An unhealthy device does not weaken the isolation.
fn allocation_rows(devices: &DeviceManager, container: &RunningContainer) -> Vec<IsolationRow> {
    let rows = allocated_devices(&container.spec.config)
        .into_iter()
        .map(|(resource, ids)| {
            let health = ids.iter().map(|id| match devices.is_healthy(&resource, id) {
                Some(true) => "healthy",
                Some(false) => "unhealthy",
                None => "unknown (no plugin)",
            });
            IsolationRow {
                observed: Vec::from_iter(health).join(","),
                expected: ids.join(","),
                layer: resource,
                isolated: true,
            }
        });
    rows.collect()
}

/// Reports the unhealthy devices of running containers. As in Kubernetes, such a container keeps its device.
pub(super) fn device_findings(devices: &DeviceManager, view: &View) -> Vec<IsolationFinding> {
    let running = view.lock().running.clone();
    let mut findings = Vec::new();
    for container in running {
        for (resource, ids) in allocated_devices(&container.spec.config) {
            let unhealthy = ids
                .iter()
                .filter(|id| devices.is_healthy(&resource, id) == Some(false));
            findings.extend(unhealthy.map(|id| IsolationFinding {
                container: container.name.clone(),
                layer: resource.clone(),
                severity: "error".to_owned(),
                reason: "DeviceUnhealthy".to_owned(),
                summary: format!("device {id} of {resource} is unhealthy or missing"),
                fix: "repair the device, or recreate the pod to get another one".to_owned(),
                ..IsolationFinding::default()
            }));
        }
    }
    findings
}

/// Adds a note to each row that counts as isolated only because the node lacks the feature.
fn note_missing_features(rows: &mut [IsolationRow], has_selinux: bool) {
    for row in rows.iter_mut().filter(|row| row.isolated) {
        let note = match row.layer.as_str() {
            "selinux" if !has_selinux => " (this node has no SELinux)",
            "memory" if row.expected.contains(" soft ") && !row.observed.contains(" soft ") => {
                " (this node has no soft memory limit)"
            }
            _ => continue,
        };
        row.observed.push_str(note);
    }
}

fn to_isolation_row(row: LayerComparison) -> IsolationRow {
    IsolationRow {
        layer: row.layer.to_owned(),
        expected: row.expected,
        observed: row.observed,
        isolated: row.isolated,
    }
}

fn now() -> Timestamp {
    crate::events::now()
}

/// One row for each bandwidth limit of the pod.
async fn network_rows(
    node: &NodeContext,
    limited: Option<BandwidthLimits>,
) -> Result<Vec<IsolationRow>, IsolationError> {
    let Some(BandwidthLimits { uid, bandwidth }) =
        limited.filter(|limited| limited.bandwidth != Bandwidth::default())
    else {
        return Ok(Vec::new());
    };
    let observed = match node.network().await {
        Some(network) => network.bandwidth(&uid).await?,
        None => Bandwidth::default(),
    };
    Ok(compare_bandwidth(bandwidth, observed))
}

fn compare_bandwidth(wanted: Bandwidth, observed: Bandwidth) -> Vec<IsolationRow> {
    let text = |bps: Option<u64>| bps.map_or("unlimited".to_owned(), |bps| format!("{bps} bit/s"));
    let row = |layer: &str, wanted: Option<u64>, observed: Option<u64>| {
        let wanted = wanted?;
        Some(IsolationRow {
            layer: layer.to_owned(),
            expected: text(Some(wanted)),
            observed: text(observed),
            // The kernel stores bytes per second.
            isolated: observed.is_some_and(|observed| observed / 8 == wanted / 8),
        })
    };
    [
        row("network ingress", wanted.ingress_bps, observed.ingress_bps),
        row("network egress", wanted.egress_bps, observed.egress_bps),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Which layers are weaker than they should be.
fn find_weak_layers(containers: &[ContainerIsolation]) -> IsolationVerdict {
    let weak = containers.iter().flat_map(|container| {
        let rows = container.rows.iter().filter(|row| !row.isolated);
        rows.map(|row| {
            format!(
                "{}: {}: expected {}, observed {}",
                container.container, row.layer, row.expected, row.observed
            )
        })
    });
    IsolationVerdict { weak: weak.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_weak_layer_is_named_with_its_container() {
        let of = |isolated| ContainerIsolation {
            container: "web".into(),
            rows: vec![IsolationRow {
                layer: "pids".into(),
                expected: "4096".into(),
                observed: "max".into(),
                isolated,
            }],
            ..ContainerIsolation::default()
        };
        assert_eq!(find_weak_layers(&[of(true)]), IsolationVerdict::default());
        assert_eq!(
            find_weak_layers(&[of(false)]).weak,
            ["web: pids: expected 4096, observed max"]
        );
    }

    #[test]
    fn feature_that_the_node_lacks_gets_a_note() {
        for (layer, expected, observed, has_selinux, note) in [
            ("selinux", "none", "none", false, " (this node has no SELinux)"),
            ("selinux", "container_t", "container_t", true, ""),
            (
                "memory",
                "max soft 4096",
                "max",
                true,
                " (this node has no soft memory limit)",
            ),
            ("memory", "max soft 4096", "max soft 4096", false, ""),
            ("memory", "max", "max", false, ""),
        ] {
            let mut rows = [IsolationRow {
                layer: layer.into(),
                expected: expected.into(),
                observed: observed.into(),
                isolated: true,
            }];
            note_missing_features(&mut rows, has_selinux);
            assert_eq!(rows[0].observed, format!("{observed}{note}"));
        }
    }

    #[test]
    fn each_bandwidth_limit_has_a_row() {
        let limits = |ingress_bps, egress_bps| Bandwidth {
            ingress_bps,
            egress_bps,
        };
        let rows = compare_bandwidth(
            limits(Some(10_000_001), Some(1_000)),
            limits(Some(10_000_000), None),
        );
        let descriptions: Vec<_> = rows
            .iter()
            .map(|row| (row.layer.as_str(), row.observed.as_str(), row.isolated))
            .collect();
        assert_eq!(
            descriptions,
            [
                ("network ingress", "10000000 bit/s", true),
                ("network egress", "unlimited", false)
            ]
        );
        assert_eq!(
            compare_bandwidth(limits(None, None), limits(Some(1), Some(1))),
            []
        );
    }
}
