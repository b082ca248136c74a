//! Registers device plugins and watches their devices (Kubernetes, pkg/kubelet/cm/devicemanager).

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use agent_plugin::{Call, Client, Reply, Status};
use base::{Backoff, error_chain};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{Instant, sleep};

use crate::allocate::CALL_TIMEOUT;
use crate::manager::{Connection, DeviceManager, PLUGIN_DIR, Plugin, Resource, lock};
use crate::protocol::{self, DeviceList, Options, RegisterRequest};

/// The delays between attempts to listen, and to reconnect to a plugin.
const RETRY: Backoff = Backoff::from_millis(500, 30_000);
/// The pause after each list of devices. Every changed count is a write to the Raft log.
const LIST_INTERVAL: Duration = Duration::from_millis(250);

impl DeviceManager {
    /// Accepts the registrations of plugins. This never returns.
    pub async fn serve(self: Arc<Self>) {
        let directory = self.config.kubelet_dir.path().join(PLUGIN_DIR);
        let mut failures = 0;
        let listener = loop {
            match listen(&directory).await {
                Ok(listener) => break listener,
                Err(cause) if failures == 0 => {
                    tracing::warn!(%cause, ?directory, "device plugins cannot register; retrying")
                }
                Err(_) => {}
            }
            sleep(RETRY.delay(failures)).await;
            failures = failures.saturating_add(1);
        };
        let handler = move |call: Call| {
            let result = match call.method.as_str() {
                protocol::REGISTER => call
                    .decode()
                    .and_then(|request| self.handle_register(request, &directory)),
                _ => Err(call.unimplemented()),
            };
            std::future::ready(result.map(|()| Reply::message(&())))
        };
        agent_plugin::serve(listener, handler).await;
    }

    fn handle_register(self: &Arc<Self>, request: RegisterRequest, directory: &Path) -> Result<(), Status> {
        let endpoint = &request.endpoint;
        if Path::new(endpoint).file_name() != Some(endpoint.as_ref()) {
            let message = format!("endpoint {endpoint:?} is not the name of a file in {PLUGIN_DIR}");
            return Err(Status::invalid_argument(message));
        }
        self.register(
            &request.resource_name,
            &[request.version],
            directory.join(endpoint),
        )
    }

    /// Starts to watch a plugin, which replaces any earlier plugin of its resource.
    pub fn register(
        self: &Arc<Self>,
        resource: &str,
        versions: &[String],
        socket: PathBuf,
    ) -> Result<(), Status> {
        self.validate(resource, versions)
            .map_err(Status::invalid_argument)?;
        let (name, most) = (resource.to_owned(), self.config.resources_max);
        let mut resources = lock(&self.resources);
        if !resources.contains_key(&name) && resources.len() + self.config.static_resources.len() >= most {
            let expired = resources
                .extract_if(.., |_, resource| resource.has_expired())
                .next();
            let (_, expired) = expired.ok_or_else(|| {
                Status::resource_exhausted(format!("a node has at most {most} extended resources"))
            })?;
            expired.watcher.inspect(|watcher| watcher.abort());
        }
        tracing::info!(resource = name, ?socket, "a device plugin has registered");
        let previous = resources.remove(&name);
        let mut resource = Resource::disconnected(previous.as_ref().map_or(0, |previous| previous.capacity));
        previous
            .and_then(|previous| previous.watcher)
            .inspect(|watcher| watcher.abort());
        let watcher = tokio::spawn(Arc::clone(self).watch(name.clone(), socket));
        resource.watcher = Some(watcher.abort_handle());
        resources.insert(name, resource);
        Ok(())
    }

    fn validate(&self, name: &str, versions: &[String]) -> Result<(), String> {
        if !versions.iter().any(|version| version == protocol::VERSION) {
            return Err(format!(
                "the API versions {versions:?} are not supported; use {}",
                protocol::VERSION
            ));
        }
        if !(self.config.is_valid_name)(name) {
            return Err(format!(
                "{name:?} is not the name of an extended resource, such as example.com/gpu"
            ));
        }
        if self.config.static_resources.contains(name) {
            return Err(format!(
                "the agent offers {name} through --resource; remove that setting"
            ));
        }
        Ok(())
    }

    /// Follows a plugin's devices, and reconnects until the grace period expires.
    async fn watch(self: Arc<Self>, name: String, socket: PathBuf) {
        for failures in 0.. {
            let Err(status) = self.receive_lists(&name, Client::new(&socket)).await;
            {
                let mut resources = lock(&self.resources);
                let Some(resource) = resources
                    .get_mut(&name)
                    .filter(|resource| !resource.has_expired())
                else {
                    return;
                };
                if failures == 0 || matches!(resource.connection, Connection::Up(_)) {
                    tracing::warn!(
                        resource = name,
                        cause = status.message(),
                        "a device plugin has disconnected"
                    );
                    resource.connection = Connection::Down {
                        since: Instant::now(),
                    };
                    self.changed.notify_one();
                }
            }
            sleep(RETRY.delay(failures)).await;
        }
    }

    async fn receive_lists(self: &Arc<Self>, name: &str, client: Client) -> Result<Infallible, Status> {
        let options: Options = client.call(protocol::GET_OPTIONS, (), CALL_TIMEOUT).await?;
        let mut lists = client
            .watch::<(), DeviceList>(protocol::LIST_AND_WATCH, ())
            .await?;
        while let Some(list) = lists.message().await? {
            let mut healthy = BTreeSet::from_iter(list.devices.iter().map(|device| device.id.clone()));
            let capacity = healthy.len();
            for device in list
                .devices
                .into_iter()
                .filter(|device| device.health != protocol::HEALTHY)
            {
                healthy.remove(&device.id);
            }
            self.update(name, |resource| resource.capacity = capacity);
            // The name must be durable before the scheduler can assign a pod for it.
            self.save_resources().await?;
            let plugin = Plugin {
                client: client.clone(),
                options: options.clone(),
                healthy,
            };
            self.update(name, |resource| {
                resource.connection = Connection::Up(Arc::new(plugin))
            });
            self.changed.notify_one();
            sleep(LIST_INTERVAL).await;
        }
        Err(Status::unavailable(
            "the plugin closed the stream of ListAndWatch",
        ))
    }

    fn update(&self, name: &str, change: impl FnOnce(&mut Resource)) {
        if let Some(resource) = lock(&self.resources).get_mut(name) {
            change(resource);
        }
    }

    async fn save_resources(self: &Arc<Self>) -> Result<(), Status> {
        let saved = self.with_store(|manager, store| {
            let current = manager
                .counts()
                .into_iter()
                .map(|(name, count)| (name, count.capacity))
                .collect();
            match store.resources() {
                Ok(stored) if stored == current => Ok(()),
                _ => store.put_resources(&current),
            }
        });
        saved.await.map_err(|error| Status::internal(error_chain(&error)))
    }
}

/// Removes all sockets, which is the signal for running plugins to register again, and creates the agent's socket.
async fn listen(directory: &Path) -> io::Result<UnixListener> {
    let socket = directory.join(protocol::REGISTRATION_SOCKET);
    if UnixStream::connect(&socket).await.is_ok() {
        return Err(io::Error::other(
            "a kubelet or another agent uses the directory; stop it, or set --kubelet-dir",
        ));
    }
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o750)
        .create(directory)?;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_socket() {
            fs::remove_file(entry.path())?;
        }
    }
    agent_plugin::bind(&socket)
}
