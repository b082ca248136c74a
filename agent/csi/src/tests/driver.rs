//! A driver and a cluster. The driver injects faults, and records every call that violates the CSI specification or the single-writer rule.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use agent_plugin::{Call, Code, KubeletDir, Reply, Status};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::mounts::MountTable;
use crate::protocol::*;
use crate::{Cluster, ClusterError, DriverInfo, PodInfo, VolumeId, VolumeRequest, VolumeView};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    HangBefore,
    HangAfter,
    FailBefore(Code),
    FailAfter(Code),
    /// Reports success without any effect.
    Skip,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) capabilities: Vec<Capability>,
    /// The faults for the volume `disk`, by method.
    pub(super) faults: BTreeMap<&'static str, Fault>,
    pub(super) injected: usize,
    /// The calls that change a volume, such as `Stage`.
    pub(super) calls: Vec<String>,
    pub(super) stages: Vec<NodeStageVolumeRequest>,
    pub(super) publishes: Vec<NodePublishVolumeRequest>,
    pub(super) expands: Vec<NodeExpandVolumeRequest>,
    pub(super) notifications: Vec<RegistrationStatus>,
    /// The handle of each staged or published path. Unlike the mounts, this survives a reboot.
    pub(super) active: BTreeMap<String, String>,
    pub(super) violations: Vec<String>,
    pub(super) view: VolumeView,
    /// The reason why the cluster refuses volumes.
    pub(super) obstacle: Option<&'static str>,
    /// Each reported list of drivers.
    pub(super) drivers: Vec<Vec<DriverInfo>>,
    pub(super) in_use: BTreeSet<String>,
    /// The volumes that the cluster has granted, and that have stayed in use since.
    pub(super) granted: BTreeSet<String>,
    pub(super) expansions: Vec<(i64, Option<String>)>,
    pub(super) warnings: Vec<&'static str>,
    pub(super) max_volumes: i64,
    pub(super) update_period: Arc<tokio::sync::Notify>,
    pub(super) device_plugins: Vec<(String, std::path::PathBuf)>,
}

pub(super) struct Backend {
    pub(super) kubelet: KubeletDir,
    pub(super) state: Mutex<State>,
}

pub(super) fn mount_tmpfs(path: &Path) {
    fs::create_dir_all(path).unwrap();
    mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
}

impl Backend {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(super) fn is_mounted(&self, path: &Path) -> bool {
        MountTable::read(self.kubelet.path())
            .unwrap()
            .has_mount_within(path)
    }

    pub(super) async fn respond(
        self: Arc<Self>,
        plugin: PluginInfo,
        node_id: String,
        call: Call,
    ) -> Result<Reply, Status> {
        let method = call.method.rsplit('/').next().unwrap();
        match method {
            "GetInfo" => return Ok(Reply::message(&plugin)),
            "NodeGetInfo" => {
                return Ok(Reply::message(&NodeGetInfoResponse {
                    node_id,
                    max_volumes_per_node: self.lock().max_volumes,
                    ..Default::default()
                }));
            }
            "NodeGetCapabilities" => {
                let wrap = |capability: &Capability| NodeServiceCapability {
                    rpc: Some(RpcCapability {
                        r#type: (*capability).into(),
                    }),
                };
                let capabilities = self.lock().capabilities.iter().map(wrap).collect();
                return Ok(Reply::message(&NodeGetCapabilitiesResponse { capabilities }));
            }
            "NodeGetVolumeStats" => {
                let usage = vec![VolumeUsage {
                    available: 7,
                    total: 10,
                    used: 3,
                    unit: Unit::Bytes.into(),
                }];
                return Ok(Reply::message(&NodeGetVolumeStatsResponse { usage }));
            }
            "NotifyRegistrationStatus" => self.lock().notifications.push(call.decode()?),
            _ => match self.change_volume(
                method.trim_start_matches("Node").trim_end_matches("Volume"),
                &call,
            ) {
                Some(Fault::HangBefore | Fault::HangAfter) => std::future::pending().await,
                Some(Fault::FailBefore(code) | Fault::FailAfter(code)) => {
                    return Err(Status::new(code, "injected ".repeat(300)));
                }
                Some(Fault::Skip) | None => {}
            },
        }
        Ok(Reply::message(&()))
    }

    fn change_volume(&self, method: &str, call: &Call) -> Option<Fault> {
        let mut state = self.lock();
        // A string decodes as a message's first field, which is the volume's handle in each request.
        let handle: String = call.decode().unwrap();
        let fault = state.faults.get(method).copied().filter(|_| handle == "disk");
        state.calls.push(method.to_owned());
        state.injected += usize::from(fault.is_some());
        if matches!(
            fault,
            Some(Fault::HangBefore | Fault::FailBefore(_) | Fault::Skip)
        ) {
            return fault;
        }
        let is_valid = match method {
            "Stage" => {
                let request: NodeStageVolumeRequest = call.decode().unwrap();
                let exists = self.kubelet.to_host(&request.staging_target_path).is_dir();
                self.attach(&mut state, &handle, &request.staging_target_path);
                state.stages.push(request);
                exists && state.granted.contains(&handle)
            }
            "Publish" => {
                let request: NodePublishVolumeRequest = call.decode().unwrap();
                let (staging, target) = (&request.staging_target_path, &request.target_path);
                let is_staged = staging.is_empty() || self.is_mounted(&self.kubelet.to_host(staging));
                let has_parent = self.kubelet.to_host(target).parent().unwrap().is_dir();
                self.attach(&mut state, &handle, target);
                state.publishes.push(request);
                is_staged && has_parent && (handle.starts_with("csi-") || state.granted.contains(&handle))
            }
            "Expand" => {
                state.expands.push(call.decode().unwrap());
                true
            }
            // NodeUnstageVolumeRequest has the same fields.
            _ => {
                let path = call.decode::<NodeUnpublishVolumeRequest>().unwrap().target_path;
                state.active.remove(&path);
                let path = self.kubelet.to_host(path);
                while self.is_mounted(&path) {
                    umount2(&path, MntFlags::MNT_DETACH).unwrap();
                }
                method == "Unpublish" || !state.active.values().any(|other| *other == handle)
            }
        };
        if !is_valid {
            state
                .violations
                .push(format!("{method} of {handle} came too early"));
        }
        fault
    }

    fn attach(&self, state: &mut State, handle: &str, path: &str) {
        state.active.insert(path.to_owned(), handle.to_owned());
        let path = self.kubelet.to_host(path);
        if !self.is_mounted(&path) {
            mount_tmpfs(&path);
        }
    }
}

#[tonic::async_trait]
impl Cluster for Backend {
    fn set_drivers(&self, drivers: Vec<DriverInfo>) {
        self.lock().drivers.push(drivers);
    }

    async fn confirm_driver(&self, name: &str) -> Result<(), ClusterError> {
        (name != "refused")
            .then_some(())
            .ok_or(ClusterError("forbidden label".to_owned()))
    }

    async fn wait_for_update_period(&self, _: &str) {
        let period = Arc::clone(&self.lock().update_period);
        period.notified().await;
    }

    fn set_volumes_in_use(&self, volumes: Vec<VolumeId>) {
        let state = &mut *self.lock();
        state.in_use = volumes.into_iter().map(|id| id.handle).collect();
        state.granted.retain(|handle| state.in_use.contains(handle));
        let unreported = state
            .active
            .values()
            .filter(|handle| !handle.starts_with("csi-") && !state.in_use.contains(*handle));
        state
            .violations
            .extend(unreported.map(|handle| format!("{handle} is mounted, but not in use")));
    }

    async fn acquire(&self, request: &VolumeRequest) -> Result<VolumeView, ClusterError> {
        let mut state = self.lock();
        if let Some(obstacle) = state.obstacle {
            return Err(ClusterError(obstacle.to_owned()));
        }
        if state.in_use.contains(&request.id.handle) {
            state.granted.insert(request.id.handle.clone());
        }
        Ok(state.view.clone())
    }

    async fn report_expansion(
        &self,
        _: &VolumeRequest,
        bytes: i64,
        failure: Option<String>,
    ) -> Result<(), ClusterError> {
        let mut state = self.lock();
        if failure.is_none() {
            state.view.expand_to_bytes = 0;
        }
        state.expansions.push((bytes, failure));
        Ok(())
    }

    fn record_warning(&self, _: &PodInfo, reason: &'static str, _: String) {
        self.lock().warnings.push(reason);
    }
}
