//! Registers the drivers whose sockets appear in `plugins_registry`. Device plugins may use that directory too.
//!
//! A driver stays registered while its registration socket exists. During an upgrade two sockets can announce the same driver, and
//! the newer one is used.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use agent_plugin::KubeletDir;
use base::error_chain;
use futures_util::future::join_all;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::net::unix::pipe::Receiver;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::{Cluster, DriverInfo};
use crate::driver::Connection;
use crate::error::CsiError;
use crate::layout::check_name;
use crate::manager::Timing;
use crate::protocol::{NodeGetInfoResponse, PluginInfo, RegistrationStatus};

pub(crate) const REGISTRY_DIR: &str = "plugins_registry";
/// The number of drivers that a controller accepts from one node.
pub(crate) const DRIVERS_MAX: usize = 32;
/// A scan stops after this many directory entries, because each one can cost a task or an inotify watch.
pub(crate) const ENTRIES_MAX: usize = 256;
/// The interval of scans while inotify is unavailable or the directory is unreadable.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause between a change and its scan. It combines bursts, and lets a plugin get from bind(2) to listen(2).
const SCAN_DELAY: Duration = Duration::from_millis(20);

/// Registers a device plugin, given its resource, its API versions and its socket.
pub type DevicePluginHandler =
    Arc<dyn Fn(&str, &[String], PathBuf) -> Result<(), tonic::Status> + Send + Sync>;

pub(crate) struct Registry {
    pub(crate) kubelet: KubeletDir,
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) timing: Timing,
    /// The existing sockets, each with its driver once that is registered.
    pub(crate) sockets: watch::Sender<Sockets>,
}

type Sockets = BTreeMap<Socket, Option<Registration>>;

/// A registration socket. A socket that is recreated at the same path is a different one. Older sockets sort first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Socket {
    created: SystemTime,
    inode: u64,
    path: PathBuf,
}

#[derive(Clone, PartialEq)]
pub(crate) struct Registration {
    info: DriverInfo,
    endpoint: PathBuf,
}

impl Registry {
    pub(crate) fn connect(&self, driver: &str, timeout: Duration) -> Result<Connection, CsiError> {
        match newest_by_name(&self.sockets.borrow()).get(driver) {
            Some(registration) => Ok(Connection::new(&registration.endpoint, timeout)),
            None => Err(CsiError::NotRegistered {
                driver: driver.to_owned(),
            }),
        }
    }

    /// Follows the directory until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>, devices: DevicePluginHandler) {
        let mut watcher = Watcher::new(self.kubelet.path().join(REGISTRY_DIR));
        let mut found = watcher.scan().await;
        // The first report includes the running drivers, so that an agent's restart does not remove them from the CSINode.
        let running = found.iter().take(DRIVERS_MAX).map(async |socket| {
            let describing = async { self.describe(socket, self.identify(socket).await?).await };
            let described = timeout(self.timing.probe_timeout, describing).await;
            (socket.clone(), described.ok().and_then(Result::ok)) // `register` repeats the calls and reports a failure
        });
        let running = Vec::from_iter(running);
        self.sockets
            .send_replace(join_all(running).await.into_iter().collect());
        let mut tasks = BTreeMap::new();
        loop {
            self.sockets.send_if_modified(|sockets| {
                let before = sockets.len();
                sockets.retain(|socket, _| found.contains(socket));
                let has_removed = sockets.len() < before;
                for socket in &found {
                    sockets.entry(socket.clone()).or_default();
                }
                self.report(sockets);
                has_removed
            });
            tasks.retain(|socket, _| found.contains(socket));
            for socket in found {
                let start = |socket: &Socket| {
                    tokio::spawn(
                        Arc::clone(&self).register_with_retries(socket.clone(), Arc::clone(&devices)),
                    )
                };
                tasks
                    .entry(socket)
                    .or_insert_with_key(|socket| AbortOnDropHandle::new(start(socket)));
            }
            watcher.wait_for_change().await;
            found = watcher.scan().await;
        }
    }

    async fn register_with_retries(self: Arc<Self>, socket: Socket, devices: DevicePluginHandler) {
        let (mut retries, mut last_cause) = (0, String::new());
        while let Err(error) = self.register_and_notify(&socket, &devices).await {
            let cause = error_chain(&error);
            if cause != last_cause {
                tracing::warn!(
                    cause,
                    "failed to register the plugin at {}",
                    socket.path.display()
                );
            }
            sleep(self.timing.backoff.delay(retries)).await;
            (retries, last_cause) = (retries.saturating_add(1), cause);
        }
        tracing::info!("registered the plugin at {}", socket.path.display());
        let Some(driver) = self.sockets.borrow().get(&socket).cloned().flatten() else {
            return;
        };
        loop {
            self.cluster.wait_for_update_period(&driver.info.name).await;
            if let Err(error) = self.update_limit(&socket, driver.clone()).await {
                let cause = error_chain(&error);
                tracing::warn!(cause, "failed to update the volume limit of {}", driver.info.name);
            }
        }
    }

    /// Only the limit can change: existing attachments depend on the node's ID and topology.
    async fn update_limit(&self, socket: &Socket, mut driver: Registration) -> Result<(), CsiError> {
        driver.info.max_volumes = self
            .query_node(&driver.endpoint)
            .await?
            .max_volumes_per_node
            .max(0);
        self.set_registration(socket, Some(driver))
    }

    async fn register_and_notify(
        &self,
        socket: &Socket,
        devices: &DevicePluginHandler,
    ) -> Result<(), CsiError> {
        let result = self.register(socket, devices).await;
        if result.is_err() {
            self.set_registration(socket, None)?;
        }
        let status = RegistrationStatus {
            plugin_registered: result.is_ok(),
            error: result.as_ref().err().map(error_chain).unwrap_or_default(),
        };
        let registrar = Connection::new(&socket.path, self.timing.call_timeout);
        let notified = registrar
            .call(
                "/pluginregistration.Registration/NotifyRegistrationStatus",
                status,
            )
            .await;
        result.and(notified)
    }

    async fn register(&self, socket: &Socket, devices: &DevicePluginHandler) -> Result<(), CsiError> {
        let plugin = self.identify(socket).await?;
        if plugin.r#type == "DevicePlugin" {
            let endpoint = self.endpoint(socket, &plugin);
            return devices(&plugin.name, &plugin.supported_versions, endpoint)
                .map_err(CsiError::DevicePlugin);
        }
        let registration = self.describe(socket, plugin).await?;
        let name = registration.info.name.clone();
        self.set_registration(socket, Some(registration))?;
        Ok(self.cluster.confirm_driver(&name).await?)
    }

    async fn identify(&self, socket: &Socket) -> Result<PluginInfo, CsiError> {
        let registrar = Connection::new(&socket.path, self.timing.call_timeout);
        registrar
            .call("/pluginregistration.Registration/GetInfo", ())
            .await
    }

    fn endpoint(&self, socket: &Socket, plugin: &PluginInfo) -> PathBuf {
        match plugin.endpoint.trim_start_matches("unix://") {
            "" => socket.path.clone(),
            endpoint => self.kubelet.to_host(endpoint),
        }
    }

    async fn query_node(&self, endpoint: &Path) -> Result<NodeGetInfoResponse, CsiError> {
        let driver = Connection::new(endpoint, self.timing.call_timeout);
        driver.call("/csi.v1.Node/NodeGetInfo", ()).await
    }

    async fn describe(&self, socket: &Socket, plugin: PluginInfo) -> Result<Registration, CsiError> {
        let require =
            |condition: bool, reason| condition.then_some(()).ok_or(CsiError::Unsupported { reason });
        let is_v1 = |version: &String| version.trim_start_matches('v').starts_with("1.");
        require(
            plugin.r#type == "CSIPlugin",
            "its type is not CSIPlugin or DevicePlugin",
        )?;
        require(
            plugin.supported_versions.iter().any(is_v1),
            "it does not offer CSI 1.x",
        )?;
        check_name(&plugin.name)?;
        let endpoint = self.endpoint(socket, &plugin);
        let node = self.query_node(&endpoint).await?;
        require(!node.node_id.is_empty(), "NodeGetInfo returned no node ID")?;
        let info = DriverInfo {
            name: plugin.name,
            node_id: node.node_id,
            max_volumes: node.max_volumes_per_node.max(0),
            topology: node.accessible_topology.unwrap_or_default().segments,
        };
        Ok(Registration { info, endpoint })
    }

    fn set_registration(&self, socket: &Socket, registration: Option<Registration>) -> Result<(), CsiError> {
        let mut result = Ok(());
        self.sockets.send_if_modified(|sockets| {
            let drivers = newest_by_name(sockets);
            let is_new = registration
                .as_ref()
                .is_some_and(|new| !drivers.contains_key(&*new.info.name));
            if is_new && drivers.len() >= DRIVERS_MAX {
                result = Err(CsiError::Limit {
                    subject: "CSI drivers",
                    limit: DRIVERS_MAX,
                });
                return false;
            }
            let Some(entry) = sockets.get_mut(socket).filter(|entry| **entry != registration) else {
                return false;
            };
            *entry = registration;
            self.report(sockets);
            true
        });
        result
    }

    fn report(&self, sockets: &Sockets) {
        let drivers = newest_by_name(sockets).into_values();
        self.cluster
            .set_drivers(drivers.map(|driver| driver.info.clone()).collect());
    }
}

fn newest_by_name(sockets: &Sockets) -> BTreeMap<&str, &Registration> {
    let mut drivers = BTreeMap::new();
    drivers.extend(
        sockets
            .values()
            .flatten()
            .map(|driver| (&*driver.info.name, driver)),
    );
    drivers
}

/// Finds the sockets in a directory tree, ignoring names that start with a dot.
pub(crate) struct Watcher {
    directory: PathBuf,
    /// A pipe's receiver polls any readable descriptor, and needs no unsafe code, unlike `AsyncFd`.
    inotify: Option<Arc<Receiver>>,
    /// The last scan has put a watch on every directory.
    is_watching: bool,
}

impl Watcher {
    pub(crate) fn new(directory: PathBuf) -> Self {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).map_err(io::Error::from);
        let inotify = inotify.and_then(Receiver::from_owned_fd_unchecked).map(Arc::new);
        let inotify = inotify
            .inspect_err(|error| tracing::warn!(%error, "inotify is unavailable; polling for CSI drivers"));
        Self {
            directory,
            inotify: inotify.ok(),
            is_watching: false,
        }
    }

    /// Retries until a scan succeeds, because an incomplete result would deregister drivers.
    pub(crate) async fn scan(&mut self) -> BTreeSet<Socket> {
        let mut has_logged = false;
        loop {
            let (directory, inotify) = (self.directory.clone(), self.inotify.clone());
            let scanned =
                tokio::task::spawn_blocking(move || find_sockets(&directory, inotify.as_deref())).await;
            match scanned.map_err(io::Error::from).flatten() {
                Ok((sockets, is_watching)) => {
                    self.is_watching = is_watching;
                    return sockets;
                }
                Err(_) if has_logged => {}
                Err(error) => tracing::warn!(%error, "failed to scan {}", self.directory.display()),
            }
            has_logged = true;
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn wait_for_change(&mut self) {
        let Some(inotify) = self.inotify.as_ref().filter(|_| self.is_watching) else {
            return sleep(POLL_INTERVAL).await;
        };
        // The events are discarded. A wake-up without any costs only a scan.
        let events = inotify
            .readable()
            .await
            .and_then(|()| inotify.try_read(&mut [0; 4096]));
        if let Err(error) = events
            && error.kind() != io::ErrorKind::WouldBlock
        {
            tracing::warn!(%error, "inotify failed; polling for CSI drivers");
            self.inotify = None;
        }
        sleep(SCAN_DELAY).await;
    }
}

/// Returns the sockets, and whether all directories are watched. A directory is watched before it is listed, so no change is missed.
fn find_sockets(top: &Path, inotify: Option<&Receiver>) -> io::Result<(BTreeSet<Socket>, bool)> {
    fs::create_dir_all(top)?;
    let changes = WatchFlags::CREATE
        | WatchFlags::DELETE
        | WatchFlags::MOVE
        | WatchFlags::DELETE_SELF
        | WatchFlags::MOVE_SELF;
    let (mut sockets, mut directories) = (BTreeSet::new(), vec![top.to_owned()]);
    let (mut count, mut is_watching) = (0, true);
    while let Some(directory) = directories.pop() {
        is_watching &= inotify.is_some_and(|fd| inotify::add_watch(fd, &directory, changes).is_ok());
        for entry in fs::read_dir(&directory)? {
            count += 1;
            if count > ENTRIES_MAX {
                tracing::warn!(
                    "{} has more than {ENTRIES_MAX} entries; ignoring the rest",
                    top.display()
                );
                return Ok((sockets, is_watching));
            }
            let entry = entry?;
            let meta = match entry.metadata() {
                _ if entry.file_name().as_encoded_bytes().starts_with(b".") => continue,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                meta => meta?,
            };
            if meta.is_dir() {
                directories.push(entry.path());
            } else if meta.file_type().is_socket() {
                sockets.insert(Socket {
                    created: meta.modified()?,
                    inode: meta.ino(),
                    path: entry.path(),
                });
            }
        }
    }
    Ok((sockets, is_watching))
}
