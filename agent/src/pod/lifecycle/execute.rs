//! Executes the steps that concern the whole pod. Each step is idempotent and does not assume that an earlier one completed.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::error_chain;
use futures_util::future::join;
use proto::v1::Pod;
use runtime::cgroup::Cgroup;
use runtime::monitor::SPEC_FILE;

use super::refresh;
use crate::ledger::{Ledger, LedgerError};
use crate::network::PodNet;
use crate::network::policy::Identity;
use crate::pod::actor::{Actor, Monitor, StepError};
use crate::pod::context::NodeContext;
use crate::pod::ephemeral_storage;
use crate::pod::files;
use crate::pod::monitor::{self, Client, MonitorError};
use crate::pod::oci::hostname_dns::{self, PodHostname};
use crate::pod::oci::{container, resources, sandbox_spec, selinux};
use crate::pod::plan::Step;
use crate::pod::volume::driver::Readiness;
use crate::pod::volume::{self, PodVolumes};

/// Kubernetes' event reasons.
pub(crate) const FAILED_SANDBOX: &str = "FailedCreatePodSandBox";
pub(crate) const FAILED_MOUNT: &str = "FailedMount";
pub(crate) const FAILED_KILL: &str = "FailedKillPod";
/// The longest wait for a controller to record a new volume before the wait is reported.
const VOLUME_RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// Converts an error to the reason and message of an event.
pub(crate) fn step_error<E: std::error::Error>(
    reason: &'static str,
    what: &str,
) -> impl Fn(E) -> StepError + Copy {
    move |error| StepError::new(reason, format!("{what}: {}", error_chain(&error)))
}

/// Runs work that blocks on the disk or the kernel.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StepError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| StepError::new("Failed", format!("a worker of the agent died: {error}")))
}

/// Sets the cgroup v2 memory protection to the pod's requests, or removes its share if `pod` is `None`. A failure is logged and only
/// loses the protection.
pub(crate) async fn set_memory_protection(node: Arc<NodeContext>, uid: String, pod: Option<Arc<Pod>>) {
    if !node.layout.is_v2() {
        return;
    }
    let done = blocking(move || -> Result<(), StepError> {
        let what = "failed to protect the pod's memory";
        let group = Cgroup::open(&node.layout, &node.settings.pod_cgroup(&uid));
        let group = group.map_err(step_error(FAILED_SANDBOX, what))?;
        let done = match pod.as_ref().and_then(|pod| pod.spec.as_ref()) {
            Some(spec) => {
                let bytes = resources::protected_memory(spec).map_err(step_error(FAILED_SANDBOX, what))?;
                group.set_memory_low(bytes)
            }
            None => group.update_ancestor_memory_low(),
        };
        done.map_err(step_error(FAILED_SANDBOX, what))
    });
    if let Err(trouble) = done.await.and_then(|done| done) {
        tracing::warn!("{}", trouble.message);
    }
}

impl Actor {
    /// Executes one step, whose effect appears in the next observation. `then` is the container whose work overlaps with this step; see
    /// `plan::overlapping_container`.
    pub(crate) async fn execute(&mut self, step: &Step, then: Option<usize>) -> Result<(), StepError> {
        if !self.is_prepared(step) {
            self.discard_prepared().await;
        }
        match step {
            Step::AllocateSlot if self.is_mount_pod() => self.start_mount_pod().await,
            Step::AllocateSlot => self.allocate_slot(then).await,
            Step::StartSandbox => self.start_sandbox().await,
            Step::PrepareVolumes => self.prepare_volumes().await,
            Step::RefreshVolumes => {
                self.refresh_volumes().await;
                Ok(())
            }
            Step::AttachNetwork => self.attach_network(then).await,
            Step::FetchImage(index) => {
                self.fetch_image(*index);
                Ok(())
            }
            Step::Start(index) => self.start_container(*index).await,
            Step::Stop {
                container,
                grace,
                replaced,
                signal,
            } => self.stop_container(*container, *grace, *replaced, *signal).await,
            Step::Signal(index) => self.send_delayed_signal(*index).await,
            Step::Hook { container, when } => self.begin_hook(*container, *when).await,
            Step::Kill(index) => self.kill(*index).await,
            Step::Collect(index) => self.collect_termination(*index).await,
            Step::ResetContainers => self.reset_containers().await,
            Step::KillStray(id) => self.kill_stray(id).await,
            Step::RemoveStray(id) => self.remove_stray(id).await,
            Step::DetachNetwork => self.detach_network().await,
            Step::Shutdown => self.shutdown().await,
            Step::CleanUp => self.clean_up().await,
            Step::RemoveFiles => self.remove_files().await,
            Step::ReleaseSlot => self.release_slot().await,
            Step::Release => self.release().await,
        }
    }

    /// Returns the pod. `plan` chooses no step that needs it while it is unknown.
    pub(crate) fn pod(&self) -> Result<Arc<Pod>, StepError> {
        self.pod
            .clone()
            .ok_or_else(|| StepError::new("Failed", "the pod's spec is unknown"))
    }

    async fn allocate_slot(&mut self, then: Option<usize>) -> Result<(), StepError> {
        if self.choose_user_namespace().await?.is_break() {
            return Ok(());
        }
        let falls_back = self.record.unmappable_volume.is_some();
        let pod = self.pod()?;
        let pod_spec = pod.spec.clone().unwrap_or_default();
        let mut want = sandbox_spec::slot_request(&pod_spec, selinux::is_enabled());
        want.ids &= !falls_back;
        let (node, uid) = (Arc::clone(&self.node), self.uid.clone());
        let settled = *node.settled.borrow();
        let quarantined = match node.network().await {
            Some(network) => network.quarantined_addresses(settled).await,
            None => BTreeSet::new(),
        };
        let allot = blocking(move || {
            node.ledger
                .allocate_with(&uid, want, quarantined, node.spares.ids())
        });
        let meanwhile = async {
            if let Some(index) = then {
                self.fetch_image(index);
            }
            // Ignore a failure here. Starting the sandbox creates the files again and reports the error.
            match self.monitor {
                Monitor::Absent => self.create_early_files(&pod).ok(),
                _ => None,
            }
        };
        let (slot, groundwork) = join(allot, meanwhile).await;
        let slot = slot?.map_err(step_error(FAILED_SANDBOX, "Failed to create pod sandbox"))?;
        (self.slot, self.early_files) = (Some(slot), groundwork);
        if falls_back {
            self.begin_fallback();
        }
        Ok(())
    }

    async fn start_sandbox(&mut self) -> Result<(), StepError> {
        let pod = self.pod()?;
        let slot = self.slot.unwrap_or_default();
        let failed = "Failed to create pod sandbox";
        let cgroup = self.node.settings.pod_cgroup(&self.uid);
        let domain = hostname_dns::domain(self.node.cluster.borrow().as_ref());
        let name = PodHostname::new(&pod, &domain, String::new);
        if let Some(refusal) = name.length_error() {
            return Err(StepError::new(FAILED_SANDBOX, format!("{failed}: {refusal}")));
        }
        let sandbox = sandbox_spec::sandbox(&self.uid, &pod, name.hostname(), &slot, cgroup);
        let sandbox = sandbox.map_err(step_error(FAILED_SANDBOX, failed))?;
        let laid = files::remove_sandbox_files(&self.paths).and_then(|()| self.create_early_files(&pod));
        laid.map_err(step_error(FAILED_SANDBOX, failed))?;
        let cache = files::seccomp_cache(&self.node.settings);
        let program = &self.node.settings.runtime;
        let spare = self.node.spares.take(program, &sandbox);
        let starting = monitor::start(program, &self.paths.monitor, &cache, &sandbox, spare)
            .map_err(step_error(FAILED_SANDBOX, failed))?;
        self.set_sandbox(sandbox);
        self.record.shares_layer_contents = !self.node.idmapped_mounts;
        // Init containers run again in each new sandbox.
        for (init, container) in self.containers().iter() {
            if *init {
                let record = self.record.container(&container.name);
                record.in_sandbox = false;
                record.has_started = false;
            }
        }
        self.volumes_ready = false;
        let wake = Arc::clone(&self.view.wake);
        let (node, uid) = (Arc::clone(&self.node), self.uid.clone());
        let (sender, ready) = tokio::sync::oneshot::channel();
        tokio::spawn(async move {
            let result = starting.ready().await;
            if result.is_ok() {
                set_memory_protection(node, uid, Some(pod)).await;
            }
            // The receiver is dropped when the agent stops. The next agent adopts the monitor.
            drop(sender.send(result));
            wake.notify_one();
        });
        self.monitor = Monitor::Starting(ready);
        Ok(())
    }

    /// Stages the pod's persistent volumes, and waits until all are ready. Returns false if the desired pod changed meanwhile.
    pub(super) async fn stage_volumes(&mut self, pod: &Arc<Pod>) -> Result<bool, StepError> {
        let mut is_ready = true;
        for (name, driver) in volume::drivers(pod) {
            let staged = driver.stage(&self.node, pod).await;
            let readiness = staged.map_err(step_error(FAILED_MOUNT, "MountVolume.SetUp failed"))?;
            is_ready &= readiness == Readiness::Ready;
            self.expand_volume(name, &*driver).await;
        }
        if is_ready {
            return self.publish_csi_volumes(pod).await;
        }
        // The controller sends the pod again once it has recorded the volume.
        match tokio::time::timeout(VOLUME_RECORD_TIMEOUT, self.desired.changed()).await {
            Ok(Ok(())) => {
                self.apply_desired();
                Ok(false)
            }
            _ => Err(StepError::new(
                FAILED_MOUNT,
                "waiting until a controller has recorded the creation of the new volume",
            )),
        }
    }

    /// Sets up the volumes and the files of /etc, once for each sandbox.
    async fn prepare_volumes(&mut self) -> Result<(), StepError> {
        let pod = self.pod()?;
        if !self.stage_volumes(&pod).await? {
            return Ok(());
        }
        let slot = self.slot.unwrap_or_default();
        let (paths, configs) = (self.paths.clone(), Arc::clone(&self.configs));
        let account = match &mut self.token_renewer {
            Some(renewer) => renewer.current_tokens().await,
            None => Err("the pod has no token".to_owned()),
        };
        let domain = hostname_dns::domain(self.node.cluster.borrow().as_ref());
        // If no container runs, old writable layers are removed. Otherwise each was removed when its run ended.
        let fresh = self
            .record
            .containers
            .values()
            .all(|container| container.current.is_none());
        if fresh {
            self.set_csi_ownership(&pod).await?;
        }
        let node = Arc::clone(&self.node);
        let done = self.access_volumes(move || -> Result<Vec<String>, StepError> {
            let default = Default::default();
            let pod_spec = pod.spec.as_ref().unwrap_or(&default);
            let owner = container::owner(pod_spec, &slot);
            let owner = owner.map_err(step_error(FAILED_MOUNT, "MountVolume.SetUp failed"))?;
            let files_failed = step_error(FAILED_MOUNT, "MountVolume.SetUp failed");
            files::create_dir(&paths.data, 0o711).map_err(files_failed)?;
            ephemeral_storage::set_pod_quota(&node.quota_support, pod_spec, &paths).map_err(files_failed)?;
            files::mount_pod_tmpfs(&paths, &owner, fresh).map_err(files_failed)?;
            files::write_etc(&paths, &pod, slot.address, &domain, &owner).map_err(files_failed)?;
            let volumes = PodVolumes::new(&pod, pod_spec, &configs, &paths, &owner, &slot);
            let outdated = volumes
                .prepare(&account, fresh)
                .map_err(|error| StepError::new(FAILED_MOUNT, error_chain(&error)))?;
            if fresh {
                ephemeral_storage::set_volume_quotas(&node.quota_support, pod_spec, &paths)
                    .map_err(files_failed)?;
            }
            let marker = paths.setup_marker();
            File::create(&marker)
                .map_err(files::file_error("create", &marker))
                .map_err(files_failed)?;
            Ok(refresh::messages(&outdated))
        });
        let failures = done.await??;
        self.volumes_ready = true;
        self.finish_refresh(failures);
        Ok(())
    }

    /// Attaches the pod's network. That takes half as long as building a container, so the monitor starts building the container
    /// first.
    async fn attach_network(&mut self, then: Option<usize>) -> Result<(), StepError> {
        let failed = "Failed to create pod sandbox: failed to set up its network";
        let pod = self.pod()?;
        let Some(network) = self.node.network().await else {
            return Err(StepError::new(
                "NetworkNotReady",
                "network is not ready: the node has no pod CIDR yet, or has the condition NetworkUnavailable",
            ));
        };
        let (Monitor::Up { state, .. }, Some(address)) =
            (&self.monitor, self.slot.and_then(|slot| slot.address))
        else {
            return Err(StepError::new(
                FAILED_SANDBOX,
                format!("{failed}: it has no address"),
            ));
        };
        let Some(fd) = state.namespaces.net else {
            return Err(StepError::new(
                FAILED_SANDBOX,
                format!("{failed}: it has no namespace"),
            ));
        };
        let path = PathBuf::from(format!("/proc/{}/fd/{fd}", state.pid));
        let netns = File::open(&path).map_err(step_error(FAILED_SANDBOX, failed))?;
        let pod_net = PodNet {
            uid: self.uid.clone(),
            netns: netns.into(),
            address,
            bandwidth: sandbox_spec::bandwidth(&pod),
            ports: pod
                .spec
                .as_ref()
                .map(sandbox_spec::host_ports)
                .unwrap_or_default(),
            identity: Identity::from_pod(&pod),
        };
        self.has_network_entries = true;
        // A pod that must wait for other nodes' policies prepares its container after that wait.
        let then =
            then.filter(|_| self.record.addressed || !self.start_gate.is_policy_source(&pod_net.identity));
        if let Some(index) = then {
            self.build_and_hold(index).await?;
        }
        let attached = network.attach(&pod_net).await;
        attached.map_err(step_error(FAILED_SANDBOX, failed))?;
        self.attached = true;
        if !std::mem::replace(&mut self.record.addressed, true) {
            self.start_gate.begin(Instant::now());
        }
        Ok(())
    }

    async fn detach_network(&mut self) -> Result<(), StepError> {
        // Without a node network there is nothing to detach: the interface was removed with its namespace.
        if let Some(network) = self.node.network().await {
            let detached = network.detach(&self.uid).await;
            detached.map_err(step_error(FAILED_KILL, "failed to detach the pod's network"))?;
        }
        self.attached = false;
        self.has_network_entries = false;
        Ok(())
    }

    /// Opens a new connection for one request, so that a late response cannot be mistaken for the next one.
    pub(crate) async fn client(&mut self) -> Result<Client, MonitorError> {
        match Client::connect(&self.paths.monitor).await {
            Ok(client) => Ok(client),
            Err(error) => {
                let error = MonitorError::from(error);
                if error.has_monitor_exited() {
                    self.monitor = Monitor::Dead;
                }
                Err(error)
            }
        }
    }

    pub(crate) async fn shutdown(&mut self) -> Result<(), StepError> {
        let failed = "failed to stop the pod's sandbox";
        let mut client = self.client().await.map_err(step_error(FAILED_KILL, failed))?;
        match client.shutdown().await {
            Ok(()) => self.monitor = Monitor::Absent,
            Err(error) if error.has_monitor_exited() => {
                self.monitor = Monitor::Dead;
                return Ok(());
            }
            Err(error) => return Err(step_error(FAILED_KILL, failed)(error)),
        }
        set_memory_protection(Arc::clone(&self.node), self.uid.clone(), None).await;
        self.forget_sandbox().map_err(step_error(FAILED_KILL, failed))
    }

    fn forget_sandbox(&mut self) -> Result<(), files::FileError> {
        self.sandbox = None;
        self.view.lock().sandbox = None;
        self.strays_killed.clear();
        self.attached = false;
        files::remove_file(&self.paths.monitor.join(SPEC_FILE))
    }

    async fn clean_up(&mut self) -> Result<(), StepError> {
        let failed = "failed to clean up after the pod's monitor";
        let sandbox = match &self.sandbox {
            Some(sandbox) => sandbox.as_ref().clone(),
            None => self.minimal_sandbox_spec(),
        };
        let directory = self.paths.monitor.clone();
        let cleaned = blocking(move || runtime::monitor::cleanup(&sandbox, &directory)).await?;
        cleaned.map_err(step_error(FAILED_KILL, failed))?;
        set_memory_protection(Arc::clone(&self.node), self.uid.clone(), None).await;
        self.monitor = Monitor::Absent;
        self.forget_sandbox().map_err(step_error(FAILED_KILL, failed))?;
        let message = "The pod's monitor exited; its sandbox was cleaned up.".to_owned();
        self.record_event("Normal", "SandboxChanged", message);
        Ok(())
    }

    pub(crate) async fn remove_files(&mut self) -> Result<(), StepError> {
        self.stop_volume_jobs().await?;
        if !self.release_csi_volumes().await? {
            return Ok(());
        }
        self.early_files = None;
        let paths = self.paths.clone();
        let removed = blocking(move || files::remove_all(&paths)).await?;
        removed.map_err(step_error(FAILED_KILL, "failed to remove the pod's files"))?;
        self.has_files = false;
        Ok(())
    }

    async fn release_slot(&mut self) -> Result<(), StepError> {
        if self.has_network_entries {
            self.detach_network().await?; // left by a monitor that died
        }
        self.record.last_address = self.slot.and_then(|slot| slot.address);
        self.save_record().await?; // save first, or the next agent would run the pod again
        self.release_resources(Ledger::release_slot).await
    }

    async fn release(&mut self) -> Result<(), StepError> {
        self.release_resources(Ledger::release).await?;
        self.saved = Vec::new();
        Ok(())
    }

    async fn release_resources(
        &mut self,
        note: fn(&Ledger, &str) -> Result<(), LedgerError>,
    ) -> Result<(), StepError> {
        let (node, uid, slot) = (Arc::clone(&self.node), self.uid.clone(), self.slot);
        let released = blocking(move || -> Result<(), StepError> {
            let what = "failed to release the pod's ids";
            if let Some(ids) = slot.and_then(|slot| slot.ids) {
                let removed = node.images.remove_shifted(ids.start, ids.count);
                removed.map_err(step_error(FAILED_KILL, what))?;
            }
            let released = note(&node.ledger, &uid);
            released.map_err(step_error(FAILED_KILL, what))
        });
        released.await??;
        self.slot = None;
        Ok(())
    }
}
