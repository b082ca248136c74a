//! The manager with a simulated plugin behind a real socket.

use std::fs;
use std::sync::{Arc, Mutex};

use agent_plugin::{Call, Client, Code, KubeletDir, Reply, Status};
use futures_util::{future, stream};
use testkit::eventually_true;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::allocate::CALL_TIMEOUT;
use crate::manager::GRACE_PERIOD;
use crate::protocol::*;
use crate::{Config, DeviceError, DeviceManager, PLUGIN_DIR, Request};

const GPU: &str = "example.com/gpu";

#[derive(Default)]
struct Plugin {
    options: Options,
    devices: watch::Sender<DeviceList>,
    /// `Allocate` hangs while this is its first device.
    hangs_for: watch::Sender<String>,
    calls: Mutex<Vec<String>>,
}

impl Plugin {
    async fn respond(self: Arc<Self>, call: Call) -> Result<Reply, Status> {
        self.calls.lock().unwrap().push(call.method.clone());
        Ok(match call.method.as_str() {
            GET_OPTIONS => Reply::message(&self.options),
            LIST_AND_WATCH => {
                let mut lists = self.devices.subscribe();
                lists.mark_changed();
                Reply::stream(stream::unfold(lists, |mut lists| async {
                    lists.changed().await.ok()?;
                    let list = lists.borrow().clone();
                    Some((list, lists))
                }))
            }
            GET_PREFERRED => {
                let containers = vec![DeviceIds {
                    ids: vec!["unknown".into(), "c".into()],
                }];
                Reply::message(&ContainerDeviceIds { containers })
            }
            ALLOCATE => {
                let request: ContainerDeviceIds = call.decode()?;
                self.hangs_for
                    .subscribe()
                    .wait_for(|id| *id != request.containers[0].ids[0])
                    .await
                    .unwrap();
                Reply::message(&AllocateResponse {
                    containers: vec![ContainerResponse::default()],
                })
            }
            _ => Reply::message(&()),
        })
    }

    fn count_calls(&self, method: &str) -> usize {
        self.calls
            .lock()
            .unwrap()
            .iter()
            .filter(|call| *call == method)
            .count()
    }
}

struct Node {
    _temp: tempfile::TempDir,
    manager: Arc<DeviceManager>,
    plugin: Arc<Plugin>,
    /// The agent's server, then the plugin's.
    servers: Vec<JoinHandle<()>>,
}

impl Node {
    async fn new(devices: &str, options: Options) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let manager = DeviceManager::open(Config {
            kubelet_dir: KubeletDir::new(temp.path().join("kubelet")),
            pods_dir: temp.path().join("pods"),
            resources_file: temp.path().join("resources"),
            boot_id: String::new(),
            static_resources: ["example.com/static".to_owned()].into(),
            resources_max: 2,
            is_valid_name: |name| name.contains('/'),
            replace_file: |path, bytes, _| fs::write(path, bytes),
        });
        let plugin = Arc::new(Plugin {
            options,
            ..Plugin::default()
        });
        let mut node = Self {
            _temp: temp,
            manager,
            plugin,
            servers: Vec::new(),
        };
        node.restart("first boot").await;
        node.start_plugin(devices).await;
        node
    }

    fn socket(&self, name: &str) -> std::path::PathBuf {
        self.manager.config.kubelet_dir.path().join(PLUGIN_DIR).join(name)
    }

    async fn restart(&mut self, boot_id: &str) {
        for server in self.servers.drain(..) {
            server.abort();
            server.await.unwrap_err();
        }
        for resource in self.manager.resources.lock().unwrap().values() {
            resource.watcher.as_ref().inspect(|watcher| watcher.abort());
        }
        self.manager = DeviceManager::open(Config {
            boot_id: boot_id.to_owned(),
            ..self.manager.config.clone()
        });
        self.servers.push(tokio::spawn(self.manager.clone().serve()));
        eventually_true("the agent to remove the plugin's socket", || {
            self.socket(REGISTRATION_SOCKET).exists() && !self.socket("gpu").exists()
        })
        .await;
    }

    async fn register(&self, version: &str, endpoint: &str, name: &str) -> Result<(), Code> {
        let request = RegisterRequest {
            version: version.into(),
            endpoint: endpoint.into(),
            resource_name: name.into(),
        };
        let client = Client::new(&self.socket(REGISTRATION_SOCKET));
        client
            .call(REGISTER, request, CALL_TIMEOUT)
            .await
            .map_err(|status| status.code())
    }

    async fn start_plugin(&mut self, devices: &str) {
        let (listener, plugin) = (
            agent_plugin::bind(&self.socket("gpu")).unwrap(),
            self.plugin.clone(),
        );
        self.servers
            .push(tokio::spawn(agent_plugin::serve(listener, move |call| {
                plugin.clone().respond(call)
            })));
        self.register(VERSION, "gpu", GPU).await.unwrap();
        self.report(devices).await;
    }

    /// Each letter is a device. An upper-case letter means that it is unhealthy.
    async fn report(&self, letters: &str) {
        let devices = Vec::from_iter(letters.chars().map(|letter| {
            Device {
                id: letter.to_lowercase().to_string(),
                health: if letter.is_lowercase() {
                    HEALTHY
                } else {
                    "Unhealthy"
                }
                .to_owned(),
            }
        }));
        self.plugin.devices.send_replace(DeviceList { devices });
        self.wait_for_counts(letters.len(), letters.matches(char::is_lowercase).count())
            .await;
    }

    async fn wait_for_counts(&self, capacity: usize, allocatable: usize) {
        eventually_true("the counts", || {
            self.manager.counts()[GPU]
                == crate::DeviceCount {
                    capacity,
                    allocatable,
                }
        })
        .await;
    }

    async fn try_allocate(
        &self,
        name: &str,
        count: usize,
        concurrent: &[&str],
    ) -> Result<String, DeviceError> {
        let (uid, container) = name.split_once('/').unwrap_or((name, "main"));
        fs::create_dir_all(self.manager.config.pods_dir.join(uid)).unwrap();
        let request = Request {
            uid: uid.into(),
            container: container.into(),
            amounts: [(GPU.into(), count), ("example.com/patched".into(), 1)].into(),
            concurrent: concurrent.iter().map(|&name| name.into()).collect(),
        };
        Ok(self.manager.allocate(request).await?.ids[GPU].concat())
    }

    /// Returns the ids, or the error's message.
    async fn allocate(&self, name: &str, count: usize, concurrent: &[&str]) -> String {
        loop {
            match self.try_allocate(name, count, concurrent).await {
                Err(DeviceError::Pending { .. }) => {}
                result => return result.unwrap_or_else(|error| error.to_string()),
            }
        }
    }

    fn remove_pod(&self, uid: &str) {
        fs::remove_dir_all(self.manager.config.pods_dir.join(uid)).unwrap();
    }
}

const ALL_OPTIONS: Options = Options {
    pre_start_required: true,
    has_preferred_allocation: true,
};

#[tokio::test]
async fn concurrent_pods_never_share_a_device_that_the_plugin_prefers() {
    let node = Node::new("abcD", ALL_OPTIONS).await;
    let mut results = future::join_all(["1", "2", "3", "4", "5"].map(|uid| node.allocate(uid, 1, &[]))).await;
    results.sort();
    assert_eq!(results[..3], ["a", "b", "c"]);
    assert!(
        results[3..].iter().all(|error| error.contains("has 0 free")),
        "{results:?}"
    );
}

#[tokio::test]
async fn restarted_container_repeats_only_the_pre_start_call() {
    let node = Node::new("abc", ALL_OPTIONS).await;
    for _ in 0..2 {
        assert_eq!(node.allocate("1", 1, &[]).await, "c");
    }
    assert_eq!(
        [ALLOCATE, PRE_START].map(|method| node.plugin.count_calls(method)),
        [1, 2]
    );
}

#[tokio::test]
async fn devices_of_init_containers_are_reused_but_those_of_sidecars_are_not() {
    let node = Node::new("abcd", Options::default()).await;
    assert_eq!(node.allocate("1/init", 2, &[]).await, "ab");
    assert_eq!(node.allocate("1/sidecar", 1, &["main"]).await, "a");
    assert_eq!(node.allocate("2", 1, &[]).await, "c");
    assert_eq!(node.allocate("1/main", 2, &["sidecar"]).await, "bd");
}

#[tokio::test]
async fn allocations_survive_a_restart_and_are_prepared_again_after_a_reboot() {
    let mut node = Node::new("abc", Options::default()).await;
    for (uid, id) in [("1", "a"), ("2", "b"), ("3", "c")] {
        assert_eq!(node.allocate(uid, 1, &[]).await, id);
    }
    node.restart("first boot").await;
    node.wait_for_counts(3, 0).await;
    assert_eq!(node.allocate("2", 1, &[]).await, "b");
    assert!(node.allocate("4", 1, &[]).await.contains("not connected"));
    node.restart("second boot").await;
    assert!(node.allocate("2", 1, &[]).await.contains("not connected"));
    node.start_plugin("abC").await;
    assert!(node.allocate("4", 1, &[]).await.contains("has 0 free"));
    node.remove_pod("1");
    assert_eq!(node.allocate("2", 1, &[]).await, "b");
    assert_eq!(node.allocate("3", 1, &[]).await, "a", "its device is unhealthy");
    assert_eq!(node.plugin.count_calls(ALLOCATE), 5);
}

#[tokio::test]
async fn unhealthy_device_stays_with_its_pod_and_blocks_a_restart() {
    let node = Node::new("ab", Options::default()).await;
    assert_eq!(node.allocate("1", 1, &[]).await, "a");
    node.report("Ab").await;
    assert!(node.allocate("1", 1, &[]).await.contains("unhealthy"));
    node.report("ab").await;
    assert_eq!(node.allocate("2", 1, &[]).await, "b");
    assert_eq!(node.allocate("1", 1, &[]).await, "a");
}

#[tokio::test]
async fn hanging_call_blocks_no_other_pod_and_a_late_response_reserves_nothing() {
    let node = Node::new("ab", Options::default()).await;
    node.plugin.hangs_for.send_replace("a".into());
    assert!(matches!(
        node.try_allocate("1", 1, &[]).await,
        Err(DeviceError::Pending { .. })
    ));
    eventually_true("the call", || node.plugin.count_calls(ALLOCATE) == 1).await;
    assert_eq!(node.allocate("2", 1, &[]).await, "b");
    node.remove_pod("1");
    node.plugin.hangs_for.send_replace(String::new());
    assert!(node.allocate("1", 1, &[]).await.contains("failed to update"));
    assert_eq!(node.allocate("3", 1, &[]).await, "a");
}

#[tokio::test]
async fn damaged_file_blocks_new_allocations_until_its_pod_is_removed() {
    let node = Node::new("ab", Options::default()).await;
    node.allocate("1", 1, &[]).await;
    let file = node.manager.config.pods_dir.join("1/device-grants");
    fs::write(
        &file,
        fs::read_to_string(&file).unwrap().replace("\"a\"", "\"b\""),
    )
    .unwrap();
    assert!(node.allocate("2", 1, &[]).await.contains("the pod with uid 1"));
    node.remove_pod("1");
    assert_eq!(node.allocate("2", 1, &[]).await, "a");
}

#[tokio::test]
async fn lost_plugin_keeps_its_capacity_for_the_grace_period() {
    let mut node = Node::new("ab", Options::default()).await;
    node.servers[1].abort();
    node.wait_for_counts(2, 0).await;
    node.start_plugin("abc").await;
    node.servers[2].abort();
    node.wait_for_counts(3, 0).await;
    assert_eq!(
        node.register(VERSION, "s", "a/b").await,
        Err(Code::ResourceExhausted)
    );
    tokio::time::pause();
    tokio::time::advance(GRACE_PERIOD).await;
    tokio::time::resume();
    node.wait_for_counts(0, 0).await;
    assert_eq!(node.register(VERSION, "s", "a/b").await, Ok(()));
}

#[tokio::test]
async fn invalid_registration_or_second_agent_does_not_affect_a_plugin() {
    let node = Node::new("a", Options::default()).await;
    tokio::spawn(DeviceManager::open(node.manager.config.clone()).serve());
    for (version, endpoint, name) in [
        ("v1alpha", "s", GPU),
        (VERSION, "../s", GPU),
        (VERSION, "", GPU),
        (VERSION, "s", "cpu"),
        (VERSION, "s", "example.com/static"),
    ] {
        assert_eq!(
            node.register(version, endpoint, name).await,
            Err(Code::InvalidArgument)
        );
    }
    assert!(node.socket("gpu").exists());
    assert_eq!(node.allocate("1", 1, &[]).await, "a");
}
