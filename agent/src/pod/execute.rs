//! Executes the steps that concern the whole pod. Each step is idempotent and does not assume that an earlier one completed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join;
use proto::v1::Pod;
use proto::v1::volume::Source;
use runtime::cgroup::Cgroup;
use runtime::monitor::SPEC;

use super::actor::{Actor, Monitor, Trouble};
use super::context::NodeContext;
use super::files;
use super::monitor::{self, Client, MonitorError};
use super::names::{self, PodName};
use super::plan::Step;
use super::volume::Volumes;
use super::{container, resources, scratch, selinux, spec};
use crate::ledger::{Ledger, LedgerError};
use crate::network::PodNet;
use crate::network::policy::Identity;
use crate::{share, volumes};

/// Kubernetes' event reasons.
pub(super) const SANDBOX: &str = "FailedCreatePodSandBox";
const MOUNT: &str = "FailedMount";
pub(super) const KILL: &str = "FailedKillPod";
/// The longest wait for a controller to record a new volume before the wait is reported.
const NOTED_MAX: Duration = Duration::from_secs(2);

/// Converts an error to the reason and message of an event.
pub(super) fn trouble<E: std::error::Error + ?Sized>(
    reason: &'static str,
    what: &str,
) -> impl FnOnce(&E) -> Trouble {
    move |error| Trouble {
        reason,
        message: format!("{what}: {}", runtime::monitor::chain(error)),
    }
}

/// Runs work that blocks on the disk or the kernel.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Trouble> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Trouble {
        reason: "Failed",
        message: format!("a worker of the agent died: {error}"),
    })
}

/// Sets the cgroup v2 memory protection to the pod's requests, or removes its share if `pod` is `None`. A failure is logged and only
/// loses the protection.
pub(super) async fn protect(node: Arc<NodeContext>, uid: String, pod: Option<Arc<Pod>>) {
    if !node.layout.is_v2() {
        return;
    }
    let done = blocking(move || -> Result<(), Trouble> {
        let what = "failed to protect the pod's memory";
        let group = Cgroup::open(&node.layout, &node.settings.pod_cgroup(&uid));
        let group = group.map_err(|error| trouble(SANDBOX, what)(&error))?;
        let done = match pod.as_ref().and_then(|pod| pod.spec.as_ref()) {
            Some(spec) => {
                let bytes = resources::protected(spec).map_err(|error| trouble(SANDBOX, what)(&error))?;
                group.protect(bytes)
            }
            None => group.protect_above(),
        };
        done.map_err(|error| trouble(SANDBOX, what)(&error))
    });
    if let Err(trouble) = done.await.and_then(|done| done) {
        tracing::warn!("{}", trouble.message);
    }
}

impl Actor {
    /// Executes one step, whose effect appears in the next observation. `then` is the result of `plan::beside`.
    pub(super) async fn execute(&mut self, step: &Step, then: Option<usize>) -> Result<(), Trouble> {
        if !self.is_prepared(step) {
            self.forgo().await;
        }
        match step {
            Step::Allot => self.allot(then).await,
            Step::StartSandbox => self.start_sandbox().await,
            Step::PrepareVolumes => self.prepare_volumes().await,
            Step::AttachNetwork => self.attach(then).await,
            Step::FetchImage(index) => {
                self.fetch(*index);
                Ok(())
            }
            Step::Start(index) => self.start(*index).await,
            Step::Stop {
                container,
                grace,
                replaced,
                signal,
            } => self.stop(*container, *grace, *replaced, *signal).await,
            Step::Signal(index) => self.signal(*index).await,
            Step::Hook { container, when } => self.begin_hook(*container, *when).await,
            Step::Kill(index) => self.kill(*index).await,
            Step::Collect(index) => self.collect(*index).await,
            Step::KillStray(id) => self.kill_stray(id).await,
            Step::RemoveStray(id) => self.remove_stray(id).await,
            Step::DetachNetwork => self.detach().await,
            Step::Shutdown => self.shutdown().await,
            Step::CleanUp => self.clean_up().await,
            Step::RemoveFiles => self.remove_files().await,
            Step::Vacate => self.vacate().await,
            Step::Release => self.release().await,
        }
    }

    /// Returns the pod. `plan` chooses no step that needs it while it is unknown.
    pub(super) fn pod(&self) -> Result<Arc<Pod>, Trouble> {
        self.pod.clone().ok_or_else(|| Trouble {
            reason: "Failed",
            message: "the pod's spec is unknown".to_owned(),
        })
    }

    async fn allot(&mut self, then: Option<usize>) -> Result<(), Trouble> {
        let pod = self.pod()?;
        let pod_spec = pod.spec.clone().unwrap_or_default();
        let want = spec::want(&pod_spec, selinux::is_enabled());
        let (node, uid) = (Arc::clone(&self.node), self.uid.clone());
        let settled = *node.settled.borrow();
        let resting = match node.network().await {
            Some(network) => network.resting(settled).await,
            None => BTreeSet::new(),
        };
        let allot = blocking(move || node.ledger.allot_but(&uid, want, resting, node.spares.ids()));
        let meanwhile = async {
            if let Some(index) = then {
                self.fetch(index);
            }
            // The start of the sandbox repeats and reports a failure.
            match self.monitor {
                Monitor::Absent => self.lay_ground(&pod).ok(),
                _ => None,
            }
        };
        let (slot, groundwork) = join(allot, meanwhile).await;
        let slot = slot?.map_err(|error| trouble(SANDBOX, "Failed to create pod sandbox")(&error))?;
        (self.slot, self.groundwork) = (Some(slot), groundwork);
        Ok(())
    }

    async fn start_sandbox(&mut self) -> Result<(), Trouble> {
        let pod = self.pod()?;
        let slot = self.slot.unwrap_or_default();
        let failed = "Failed to create pod sandbox";
        let cgroup = self.node.settings.pod_cgroup(&self.uid);
        let domain = names::domain(self.node.cluster.borrow().as_ref());
        let name = PodName::new(&pod, &domain, String::new);
        if let Some(refusal) = name.refusal() {
            return Err(Trouble {
                reason: SANDBOX,
                message: format!("{failed}: {refusal}"),
            });
        }
        let sandbox = spec::sandbox(&self.uid, &pod, name.hostname(), &slot, cgroup);
        let sandbox = sandbox.map_err(|error| trouble(SANDBOX, failed)(&error))?;
        let laid = self.lay_ground(&pod);
        laid.map_err(|error| trouble(SANDBOX, failed)(&error))?;
        let cache = files::seccomp_cache(&self.node.settings);
        let program = &self.node.settings.runtime;
        let spare = self.node.spares.take(program, &sandbox);
        let starting = monitor::start(program, &self.paths.monitor, &cache, &sandbox, spare)
            .map_err(|error| trouble(SANDBOX, failed)(&error))?;
        self.set_sandbox(sandbox);
        // Init containers run again in each new sandbox.
        for (init, container) in self.containers().iter() {
            if *init {
                let record = self.record.container(&container.name);
                record.in_sandbox = false;
                record.has_started = false;
            }
        }
        self.volumes = false;
        let wake = Arc::clone(&self.view.wake);
        let (node, uid) = (Arc::clone(&self.node), self.uid.clone());
        let (sender, ready) = tokio::sync::oneshot::channel();
        tokio::spawn(async move {
            let result = starting.ready().await;
            if result.is_ok() {
                protect(node, uid, Some(pod)).await;
            }
            // The receiver is dropped when the agent stops. The next agent adopts the monitor.
            drop(sender.send(result));
            wake.notify_one();
        });
        self.monitor = Monitor::Starting(ready);
        Ok(())
    }

    /// Prepares the volumes of the pod's claims. No pod writes to a new volume before the cluster has recorded it, because a lost
    /// volume would otherwise be replaced by an empty one. Returns false if the desired pod changed meanwhile.
    async fn publish_claims(&mut self, pod: &Arc<Pod>) -> Result<bool, Trouble> {
        let Some(spec) = pod
            .spec
            .as_ref()
            .filter(|spec| volumes::of_pod(spec).next().is_some())
        else {
            return Ok(true);
        };
        let (node, uid, wanted) = (Arc::clone(&self.node), self.uid.clone(), Arc::clone(pod));
        let published = blocking(move || {
            let namespace = wanted.metadata.as_ref().map_or("", |meta| &meta.namespace);
            let mut as_before = Vec::new();
            for (name, volume) in wanted.spec.iter().flat_map(volumes::by_claim) {
                let claim = format!("{namespace}/{name}");
                node.volumes.publish(&node.ledger, &uid, &claim, volume)?;
                if let Err(error) = node.volumes.hold(volume) {
                    let cause = runtime::monitor::chain(&error);
                    as_before.push(format!(
                        "pvc/{name} was not expanded; the next pod that mounts it retries: {cause}"
                    ));
                }
            }
            Ok::<_, volumes::VolumeError>(as_before)
        });
        let published = published.await?;
        for message in published.map_err(|error| trouble(MOUNT, "MountVolume.SetUp failed")(&error))? {
            self.event("Warning", "FileSystemResizeFailed", message);
        }
        if volumes::of_pod(spec).all(|volume| volume.made || !volume.path.is_empty()) {
            return Ok(true);
        }
        // The controller sends the pod again once it has recorded the volume.
        match tokio::time::timeout(NOTED_MAX, self.desired.changed()).await {
            Ok(Ok(())) => {
                self.take_desired();
                Ok(false)
            }
            _ => Err(Trouble {
                reason: MOUNT,
                message: "waiting until a controller has recorded the creation of the new volume".to_owned(),
            }),
        }
    }

    /// Mounts the pod's NFS exports and checks that their servers respond, because any later access would block.
    pub(super) async fn mount_shares(&self, pod: &Pod) -> Result<(), Trouble> {
        for volume in pod.spec.iter().flat_map(|spec| &spec.volumes) {
            if let Some(Source::Nfs(source)) = &volume.source {
                let mounted = share::mount(source, &self.paths.volume(&volume.name)).await;
                let what = format!("MountVolume.SetUp failed for volume \"{}\"", volume.name);
                mounted.map_err(|error| trouble(MOUNT, &what)(&error))?;
            }
        }
        Ok(())
    }

    async fn prepare_volumes(&mut self) -> Result<(), Trouble> {
        let pod = self.pod()?;
        if !self.publish_claims(&pod).await? {
            return Ok(());
        }
        let slot = self.slot.unwrap_or_default();
        let (paths, configs) = (self.paths.clone(), Arc::clone(&self.configs));
        let account = match &mut self.account {
            Some(keeper) => keeper.content().await,
            None => Err("the pod has no token".to_owned()),
        };
        let domain = names::domain(self.node.cluster.borrow().as_ref());
        // If no container runs, old writable layers are removed. Otherwise each was removed when its run ended.
        let fresh = self
            .record
            .containers
            .values()
            .all(|container| container.current.is_none());
        let node = Arc::clone(&self.node);
        let done = blocking(move || -> Result<(), Trouble> {
            let default = Default::default();
            let pod_spec = pod.spec.as_ref().unwrap_or(&default);
            let owner = container::owner(pod_spec, &slot);
            let owner = owner.map_err(|error| trouble(MOUNT, "MountVolume.SetUp failed")(&error))?;
            let files_failed = |error: files::FileError| trouble(MOUNT, "MountVolume.SetUp failed")(&error);
            files::make_dir(&paths.data, 0o711).map_err(files_failed)?;
            scratch::hold_pod(&node.disk, pod_spec, &paths).map_err(files_failed)?;
            files::prepare_small(&paths, &owner, fresh).map_err(files_failed)?;
            files::write_etc(&paths, &pod, slot.address, &domain, &owner).map_err(files_failed)?;
            let namespace = pod.metadata.as_ref().map(|meta| meta.namespace.clone());
            let volumes = Volumes {
                pod: &pod,
                spec: pod_spec,
                namespace: &namespace.unwrap_or_default(),
                configs: &configs,
                paths: &paths,
                owner: &owner,
                users: slot.ids.is_some() && spec::has_users(pod_spec),
            };
            volumes.prepare(&account, fresh).map_err(|error| Trouble {
                reason: MOUNT,
                message: runtime::monitor::chain(&error),
            })?;
            if fresh {
                scratch::hold_volumes(&node.disk, pod_spec, &paths).map_err(files_failed)?;
            }
            Ok(())
        });
        done.await??;
        self.volumes = true;
        Ok(())
    }

    /// Attaches the pod's network. That takes half as long as building a container, so the monitor starts building the container
    /// first.
    async fn attach(&mut self, then: Option<usize>) -> Result<(), Trouble> {
        let failed = "Failed to create pod sandbox: failed to set up its network";
        let pod = self.pod()?;
        let Some(network) = self.node.network().await else {
            return Err(Trouble {
                reason: "NetworkNotReady",
                message: "network is not ready: no controller has assigned this node a pod CIDR yet"
                    .to_owned(),
            });
        };
        let (Monitor::Up { state, .. }, Some(address)) =
            (&self.monitor, self.slot.and_then(|slot| slot.address))
        else {
            return Err(Trouble {
                reason: SANDBOX,
                message: format!("{failed}: it has no address"),
            });
        };
        let Some(fd) = state.namespaces.net else {
            return Err(Trouble {
                reason: SANDBOX,
                message: format!("{failed}: it has no namespace"),
            });
        };
        let path = PathBuf::from(format!("/proc/{}/fd/{fd}", state.pid));
        let netns = File::open(&path).map_err(|error: io::Error| trouble(SANDBOX, failed)(&error))?;
        let pod_net = PodNet {
            uid: self.uid.clone(),
            netns: netns.into(),
            address,
            bandwidth: spec::bandwidth(&pod),
            ports: pod.spec.as_ref().map(spec::host_ports).unwrap_or_default(),
            identity: Identity::of(&pod),
        };
        self.traces = true;
        // A pod that must wait for other nodes' policies prepares its container after that wait.
        let then = then.filter(|_| self.record.addressed || !self.enter.is_let_in(&pod_net.identity));
        if let Some(index) = then {
            self.hold(index).await?;
        }
        let attached = network.attach(&pod_net).await;
        attached.map_err(|error| trouble(SANDBOX, failed)(&error))?;
        self.attached = true;
        if !std::mem::replace(&mut self.record.addressed, true) {
            self.enter.begin(Instant::now());
        }
        Ok(())
    }

    async fn detach(&mut self) -> Result<(), Trouble> {
        // Without a node network there is nothing to detach: the interface was removed with its namespace.
        if let Some(network) = self.node.network().await {
            let detached = network.detach(&self.uid).await;
            detached.map_err(|error| trouble(KILL, "failed to detach the pod's network")(&error))?;
        }
        self.attached = false;
        self.traces = false;
        Ok(())
    }

    /// Opens a new connection for one request, so that a late response cannot be mistaken for the next one.
    pub(super) async fn client(&mut self) -> Result<Client, MonitorError> {
        match Client::connect(&self.paths.monitor).await {
            Ok(client) => Ok(client),
            Err(error) => {
                let error = MonitorError::from(error);
                if error.is_gone() {
                    self.monitor = Monitor::Dead;
                }
                Err(error)
            }
        }
    }

    pub(super) async fn shutdown(&mut self) -> Result<(), Trouble> {
        let failed = "failed to stop the pod's sandbox";
        let mut client = self
            .client()
            .await
            .map_err(|error| trouble(KILL, failed)(&error))?;
        match client.shutdown().await {
            Ok(()) => self.monitor = Monitor::Absent,
            Err(error) if error.is_gone() => {
                self.monitor = Monitor::Dead;
                return Ok(());
            }
            Err(error) => return Err(trouble(KILL, failed)(&error)),
        }
        protect(Arc::clone(&self.node), self.uid.clone(), None).await;
        self.forget_sandbox()
            .map_err(|error| trouble(KILL, failed)(&error))
    }

    fn forget_sandbox(&mut self) -> Result<(), files::FileError> {
        self.sandbox = None;
        self.view.lock().sandbox = None;
        self.strays_killed.clear();
        self.attached = false;
        files::remove_file(&self.paths.monitor.join(SPEC))
    }

    async fn clean_up(&mut self) -> Result<(), Trouble> {
        let failed = "failed to clean up after the pod's monitor";
        let sandbox = match &self.sandbox {
            Some(sandbox) => sandbox.as_ref().clone(),
            None => self.remains(),
        };
        let directory = self.paths.monitor.clone();
        let cleaned = blocking(move || runtime::monitor::cleanup(&sandbox, &directory)).await?;
        cleaned.map_err(|error| trouble(KILL, failed)(&error))?;
        protect(Arc::clone(&self.node), self.uid.clone(), None).await;
        self.monitor = Monitor::Absent;
        self.forget_sandbox()
            .map_err(|error| trouble(KILL, failed)(&error))?;
        if let Some(pod) = &self.pod {
            let message = "The pod's monitor exited; its sandbox was cleaned up.".to_owned();
            self.node.events.record(pod, "Normal", "SandboxChanged", message);
        }
        Ok(())
    }

    pub(super) async fn remove_files(&mut self) -> Result<(), Trouble> {
        self.groundwork = None;
        let paths = self.paths.clone();
        let removed = blocking(move || files::remove_all(&paths)).await?;
        removed.map_err(|error| trouble(KILL, "failed to remove the pod's files")(&error))?;
        self.files = false;
        self.volumes = false;
        Ok(())
    }

    async fn vacate(&mut self) -> Result<(), Trouble> {
        if self.traces {
            self.detach().await?; // left by a monitor that died
        }
        self.record.last_address = self.slot.and_then(|slot| slot.address);
        self.save().await?; // save first, or the next agent would run the pod again
        self.give_back(Ledger::vacate).await
    }

    async fn release(&mut self) -> Result<(), Trouble> {
        self.give_back(Ledger::release).await?;
        self.saved = Vec::new();
        Ok(())
    }

    async fn give_back(&mut self, note: fn(&Ledger, &str) -> Result<(), LedgerError>) -> Result<(), Trouble> {
        let (node, uid, slot) = (Arc::clone(&self.node), self.uid.clone(), self.slot);
        let released = blocking(move || -> Result<(), Trouble> {
            let what = "failed to release the pod's ids";
            if let Some(ids) = slot.and_then(|slot| slot.ids) {
                let removed = node.images.remove_shifted(ids.start, ids.count);
                removed.map_err(|error| trouble(KILL, what)(&error))?;
            }
            let released = note(&node.ledger, &uid);
            released.map_err(|error| trouble(KILL, what)(&error))
        });
        released.await??;
        self.slot = None;
        Ok(())
    }
}
