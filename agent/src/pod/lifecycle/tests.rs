//! Tests a pod's lifecycle with real monitors, containers and cgroups, in a private network namespace.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nix::sched::CloneFlags;
use proto::v1::{
    ConfigMap, ConfigMapVolumeSource, Container, EmptyDirVolumeSource, ExecAction, ObjectMeta, Pod, PodSpec,
    PodStatus, Probe, Volume, VolumeMount, probe, volume,
};
use runtime::monitor::frame::StreamFrame;
use runtime::monitor::protocol::Request;
use testkit::{TIMEOUT, eventually, eventually_true};
use tokio::sync::watch;

use crate::auth::identity::Identity;
use crate::auth::token_client::TokenClient;
use crate::cluster::ClusterSettings;
use crate::configs::Configs;
use crate::ledger::Ledger;
use crate::network::{Backend, Network, NetworkConfig};
use crate::pod::context::NodeContext;
use crate::pod::monitor::{Client, find_processes};
use crate::pod::tests::test_image;
use crate::pod::{DesiredPod, PodHandle, spawn};
use crate::settings::Settings;
use agent_image::{Registries, Store};

static NUMBER: AtomicU32 = AtomicU32::new(0);

/// Returns the path of the runtime's executable, or `None` if it was not built.
fn runtime_path() -> Option<PathBuf> {
    let test = std::env::current_exe().ok()?;
    let target = test.parent()?.parent()?;
    let beside = [
        target.join("bulkhead-runtime"),
        target.join("../bin/bulkhead-runtime"),
    ];
    beside.into_iter().find(|path| path.exists())
}

/// A node with an image and a network, in temporary directories.
pub(crate) struct TestNode {
    pub(crate) node: Arc<NodeContext>,
    top: PathBuf,
    temp: tempfile::TempDir,
    _cluster: watch::Sender<Option<ClusterSettings>>,
    _network: watch::Sender<Option<Arc<Network>>>,
    lease: watch::Sender<u64>,
}

fn sh(words: &str) {
    let status = Command::new("sh").args(["-ec", words]).status().unwrap();
    assert!(status.success(), "{words}");
}

impl TestNode {
    pub(crate) async fn new(runtime: PathBuf) -> Self {
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let temp = tempfile::Builder::new()
            .prefix("bulkhead-pod-")
            .tempdir()
            .unwrap();
        fs::set_permissions(temp.path(), fs::Permissions::from_mode(0o711)).unwrap();
        let top = PathBuf::from(format!("/bulkhead-test-pod-{}-{number}", std::process::id()));
        let settings = Settings {
            data_dir: temp.path().join("data"),
            config_dir: temp.path().join("config"),
            run_dir: temp.path().join("run"),
            log_dir: temp.path().join("log"),
            kubelet_log_dir: None,
            kubelet_dir: agent_plugin::KubeletDir::new(temp.path().join("kubelet")),
            cdi_dirs: Vec::new(),
            cgroup_parent: top.clone(),
            runtime,
            node_address: std::net::Ipv4Addr::new(192, 0, 2, 1),
            underlay: Default::default(),
            bridge: "bhtest0".into(),
            backend: Backend::HostGateway,
            metrics_address: ([127, 0, 0, 1], 0).into(),
            resources: Default::default(),
            thresholds: Default::default(),
            pids_limit_max: 4_096,
        };
        fs::create_dir_all(&settings.data_dir).unwrap();
        fs::set_permissions(&settings.data_dir, fs::Permissions::from_mode(0o711)).unwrap();
        let range = "10.244.9.0/24".parse().unwrap();
        let facts = ClusterSettings {
            pod_range: range,
            cluster_range: "10.244.0.0/16".parse().unwrap(),
            domain: "cluster.local".into(),
            service_range: Some("10.96.0.0/16".parse().unwrap()),
        };
        let network = Network::open(NetworkConfig {
            bridge: settings.bridge.clone(),
            backend: settings.backend,
            range,
            cluster: facts.cluster_range,
            services: facts.service_range,
            node_address: settings.node_address,
            underlay: Default::default(),
        });
        let network = Arc::new(network.await.unwrap());
        let store = Store::open(&settings.data_dir.join("images")).unwrap();
        test_image::import(&store);
        let ledger = Ledger::open(&settings.ledger_file(), &temp.path().join("claims")).unwrap();
        ledger.put_cluster_settings(&facts).unwrap();
        let (cluster_sender, cluster) = watch::channel(Some(facts));
        let (network_sender, network) = watch::channel(Some(network));
        let (lease_sender, lease) = watch::channel(0);
        let node = NodeContext {
            devices: crate::devices::open(&settings),
            name: "n1".into(),
            layout: runtime::cgroup::Layout::detect().unwrap(),
            idmapped_mounts: true,
            volumes: Arc::new(crate::volumes::VolumeStore::new(&settings)),
            images: Arc::new(store),
            registries: Registries {
                dir: settings.registries_dir(),
            },
            ledger: Arc::new(ledger),
            events: crate::events::Events::new("n1"),
            cluster,
            lease,
            settled: watch::channel(0).1,
            items: watch::channel(Arc::default()).1,
            csi_link: Default::default(),
            csi: crate::csi::disconnected_manager(&settings),
            token_client: TokenClient::new(watch::channel(Identity::default()).1).0,
            allocations: Default::default(),
            spares: Default::default(),
            quota_support: Default::default(),
            network,
            settings,
        };
        Self {
            node: Arc::new(node),
            top,
            temp,
            _cluster: cluster_sender,
            _network: network_sender,
            lease: lease_sender,
        }
    }

    pub(crate) fn start(&self, pod: &Pod) -> (watch::Sender<DesiredPod>, PodHandle) {
        let (sender, receiver) = watch::channel(DesiredPod {
            pod: Some(Arc::new(pod.clone())),
            configs: Arc::new(Configs::new(
                [("default/settings".to_owned(), settings_map("green"))].into(),
            )),
            shutdown_since: None,
            endpoint_removal: None,
        });
        let uid = pod.metadata.as_ref().unwrap().uid.clone();
        let handle = spawn(Arc::clone(&self.node), uid, receiver);
        (sender, handle)
    }

    /// Tears the node down, and asserts that pods left nothing except logs.
    pub(crate) fn assert_clean(self) {
        let settings = &self.node.settings;
        for directory in [settings.pods_dir(), settings.monitors_dir()] {
            let left: Vec<_> = fs::read_dir(&directory).into_iter().flatten().flatten().collect();
            assert!(left.is_empty(), "{left:?} left in {}", directory.display());
        }
        assert!(self.node.ledger.uids().unwrap().is_empty());
        let group = runtime::cgroup::Cgroup::open(&self.node.layout, &self.top).unwrap();
        for directory in group.directories() {
            let below = fs::read_dir(&directory).into_iter().flatten().flatten();
            let left: Vec<_> = below
                .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
                .filter(|entry| entry.file_name() != "next.pod")
                .collect();
            assert!(left.is_empty(), "{left:?}");
        }
        group.remove(TIMEOUT).unwrap();
    }
}

impl Drop for TestNode {
    /// Kills the test's monitors and containers after a failure.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let directories = fs::read_dir(self.node.settings.monitors_dir())
            .into_iter()
            .flatten();
        for directory in directories.flatten().map(|entry| entry.path()) {
            for pid in find_processes(&directory).unwrap_or_default() {
                eprintln!("ending monitor {pid}");
                let pid = nix::unistd::Pid::from_raw(pid);
                if let Err(error) = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL) {
                    eprintln!("monitor {pid}: {error}");
                }
            }
        }
        drop(crate::pod::files::unmount_below(self.temp.path()));
        if let Ok(group) = runtime::cgroup::Cgroup::open(&self.node.layout, &self.top) {
            drop(group.kill());
            drop(group.remove(TIMEOUT));
        }
    }
}

pub(crate) fn settings_map(colour: &str) -> ConfigMap {
    ConfigMap {
        data: [("colour".to_owned(), colour.to_owned())].into(),
        ..ConfigMap::default()
    }
}

pub(crate) fn pod(script: &str) -> Pod {
    let mut pod = Pod {
        metadata: Some(ObjectMeta {
            name: "web".into(),
            namespace: "default".into(),
            uid: format!(
                "6d2e1f60-0000-4000-8000-{:012}",
                NUMBER.fetch_add(1, Ordering::Relaxed)
            ),
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            termination_grace_period_seconds: Some(1),
            containers: vec![Container {
                name: "main".into(),
                image: "hello:1".into(),
                command: ["sh", "-c", script].map(str::to_owned).into(),
                image_pull_policy: "Never".into(),
                ..Container::default()
            }],
            ..PodSpec::default()
        }),
        ..Pod::default()
    };
    if let Some(spec) = &mut pod.spec {
        model::default::default_pod_spec(spec);
    }
    pod
}

pub(crate) async fn wait_for_status(
    handle: &PodHandle,
    what: &str,
    holds: impl Fn(&PodStatus) -> bool,
) -> PodStatus {
    let mut report = handle.report();
    let waited = tokio::time::timeout(TIMEOUT, async {
        let found = report
            .wait_for(|report| report.status.as_ref().is_some_and(&holds))
            .await;
        found.unwrap().status.clone().unwrap()
    });
    match waited.await {
        Ok(status) => status,
        Err(_) => panic!("{what}: {:#?}", handle.report().borrow()),
    }
}

pub(crate) fn is_ready(status: &PodStatus) -> bool {
    let ready = status
        .conditions
        .iter()
        .find(|condition| condition.r#type == "Ready");
    ready.is_some_and(|condition| condition.status == "True")
}

pub(crate) async fn exec_output(handle: &PodHandle, words: &[&str]) -> String {
    let container = handle.container("").unwrap();
    let client = Client::connect(&container.monitor_dir).await.unwrap();
    let request = Request::Exec {
        id: container.id.unwrap(),
        args: words.iter().map(|word| (*word).to_owned()).collect(),
        stdin: false,
        tty: false,
        size: None,
        timeout_ms: Some(TIMEOUT.as_millis().try_into().unwrap()),
    };
    let mut session = client.stream(&request).await.unwrap();
    let mut text = Vec::new();
    loop {
        match session.receive().await.unwrap() {
            StreamFrame::Stdout(bytes) => text.extend(bytes),
            StreamFrame::Exit(_) => return String::from_utf8(text).unwrap().trim().to_owned(),
            _ => {}
        }
    }
}

/// Repeats a command in the pod's container until it prints `wanted`.
pub(crate) async fn wait_for_exec_output(handle: &PodHandle, words: &[&str], wanted: &str) {
    let what = format!("{words:?} to print {wanted:?}");
    eventually(&what, async || {
        (exec_output(handle, words).await == wanted).then_some(())
    })
    .await;
}

pub(crate) async fn wait_for_monitor_exit(directory: &Path) {
    eventually_true("the pod's monitor to exit", || {
        find_processes(directory).unwrap().is_empty()
    })
    .await;
}

/// Waits until the process is a zombie or has been reaped.
pub(crate) async fn wait_for_exit(pid: impl std::fmt::Display) {
    let is_running = |stat: String| !stat.contains(") Z ") && !stat.contains(") X ");
    eventually_true(&format!("process {pid} to exit"), || {
        !fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(is_running)
    })
    .await;
}

pub(crate) async fn delete(sender: &watch::Sender<DesiredPod>, handle: PodHandle) {
    sender.send_modify(|desired| {
        let mut pod = desired.pod.as_deref().cloned().unwrap();
        let meta = pod.metadata.as_mut().unwrap();
        meta.deletion_timestamp = Some(crate::events::now());
        desired.pod = Some(Arc::new(pod));
    });
    let mut report = handle.report();
    let gone = tokio::time::timeout(TIMEOUT, report.wait_for(|report| report.gone));
    assert!(gone.await.is_ok(), "not gone: {:#?}", handle.report().borrow());
    handle.join().await;
}

/// Runs a test in a new network namespace, on a single-threaded runtime inside it.
pub(crate) fn run_in_netns<F: Future<Output = ()>>(
    name: &str,
    work: impl FnOnce(PathBuf) -> F + Send + 'static,
) {
    let Some(program) = runtime_path().filter(|_| nix::unistd::geteuid().is_root()) else {
        testkit::skip(name, "needs root and a built bulkhead-runtime");
        return;
    };
    let thread = std::thread::spawn(move || {
        nix::sched::unshare(CloneFlags::CLONE_NEWNET).unwrap();
        sh(
            "ip link set lo up; ip link add out type veth peer name far; ip addr add 192.0.2.1/24 dev out; ip link set out up; ip link set far up",
        );
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(work(program));
    });
    thread.join().unwrap();
}

#[test]
fn pod_survives_agent_and_monitor_restarts_and_is_removed_cleanly() {
    run_in_netns("a_pod_comes_up", |program| async move {
        let fixture = TestNode::new(program).await;
        let mut wanted = pod("trap 'exit 0' TERM; echo up; while true; do sleep 0.1; done");
        if let Some(spec) = &mut wanted.spec {
            spec.volumes = vec![
                Volume {
                    name: "scratch".into(),
                    source: Some(volume::Source::EmptyDir(EmptyDirVolumeSource::default())),
                },
                Volume {
                    name: "memory".into(),
                    source: Some(volume::Source::EmptyDir(EmptyDirVolumeSource {
                        medium: "Memory".into(),
                        ..EmptyDirVolumeSource::default()
                    })),
                },
                Volume {
                    name: "settings".into(),
                    source: Some(volume::Source::ConfigMap(ConfigMapVolumeSource {
                        name: "settings".into(),
                        ..ConfigMapVolumeSource::default()
                    })),
                },
            ];
            spec.containers[0].volume_mounts = ["scratch", "memory", "settings"]
                .map(|name| VolumeMount {
                    name: name.into(),
                    mount_path: format!("/{name}"),
                    ..VolumeMount::default()
                })
                .into();
            spec.containers[0].readiness_probe = Some(Probe {
                handler: Some(probe::Handler::Exec(ExecAction {
                    command: vec!["sh".into(), "-c".into(), "test -e /scratch".into()],
                })),
                period_seconds: 1,
                ..Probe::default()
            });
            model::default::default_pod_spec(spec);
        }
        let began = Instant::now();
        let (sender, handle) = fixture.start(&wanted);
        let running = wait_for_status(&handle, "running", |status| status.phase == "Running").await;
        eprintln!("running after {} ms", began.elapsed().as_millis());
        let status = wait_for_status(&handle, "ready", is_ready).await;
        assert!(running.pod_ip.starts_with("10.244.9."), "{running:#?}");
        assert!(status.container_statuses[0].image_id.contains("sha256:"));
        assert_eq!(exec_output(&handle, &["id", "-u"]).await, "0");
        assert_eq!(exec_output(&handle, &["hostname"]).await, "web");
        assert_eq!(exec_output(&handle, &["cat", "/settings/colour"]).await, "green");
        let script = "echo x > /scratch/x && echo y > /memory/y && echo z > /dev/termination-log && cat /scratch/x /memory/y";
        assert_eq!(exec_output(&handle, &["sh", "-c", script]).await, "x\ny");
        let hosts = exec_output(&handle, &["cat", "/etc/hosts"]).await;
        assert!(hosts.contains(&format!("{}\tweb", running.pod_ip)), "{hosts}");

        let isolation = handle.inspect().await.unwrap();
        let weak: Vec<_> = isolation.containers[0]
            .rows
            .iter()
            .filter(|row| !row.isolated)
            .collect();
        assert!(weak.is_empty(), "{weak:#?}");
        wait_for_status(&handle, "isolated", |status| {
            status
                .conditions
                .iter()
                .any(|one| one.r#type == "Isolated" && one.status == "True")
        })
        .await;
        let pid = isolation.containers[0].pid;

        sender.send_modify(|desired| {
            desired.configs = Arc::new(Configs::new(
                [("default/settings".to_owned(), settings_map("red"))].into(),
            ));
        });
        wait_for_exec_output(&handle, &["cat", "/settings/colour"], "red").await;

        // Restart the agent. The new agent adopts the pod and has a ConfigMap with the original colour.
        drop(sender);
        tokio::time::timeout(TIMEOUT, handle.join()).await.unwrap();
        let (sender, handle) = fixture.start(&wanted);
        let adopted = wait_for_status(&handle, "adopted", is_ready).await;
        assert_eq!(adopted.container_statuses[0].restart_count, 0);
        assert_eq!(handle.inspect().await.unwrap().containers[0].pid, pid);
        wait_for_exec_output(&handle, &["cat", "/settings/colour"], "green").await;

        // Killing the monitor causes one restart.
        let uid = &wanted.metadata.as_ref().unwrap().uid;
        let directory = fixture.node.settings.monitor_dir(uid);
        // A forked child that has not yet executed its probe has the monitor's command line.
        let monitor = eventually("a single monitor process", async || {
            let monitors = find_processes(&directory).unwrap();
            (monitors.len() == 1).then(|| nix::unistd::Pid::from_raw(monitors[0]))
        })
        .await;
        nix::sys::signal::kill(monitor, nix::sys::signal::Signal::SIGKILL).unwrap();
        let back = wait_for_status(&handle, "back again", |status| {
            is_ready(status) && status.container_statuses[0].restart_count == 1
        })
        .await;
        assert_eq!(back.pod_ip, running.pod_ip);
        // The killed container takes a moment to exit, and its new parent reaps it.
        wait_for_exit(pid).await;
        assert_eq!(
            exec_output(&handle, &["cat", "/scratch/x"]).await,
            "x",
            "volumes stay"
        );

        let began = Instant::now();
        delete(&sender, handle).await;
        eprintln!("gone after {} ms", began.elapsed().as_millis());
        fixture.assert_clean();
    });
}

#[test]
fn termination_reason_is_kept_and_finished_pod_has_no_monitor() {
    run_in_netns("an_end_keeps_its_reason", |program| async move {
        let fixture = TestNode::new(program).await;
        let mut wanted = pod("echo the disk is on fire >&2; exit 3");
        if let Some(spec) = &mut wanted.spec {
            spec.restart_policy = "Never".into();
        }
        let (sender, handle) = fixture.start(&wanted);
        let failed = wait_for_status(&handle, "failed", |status| status.phase == "Failed").await;
        let state = failed.container_statuses[0]
            .state
            .clone()
            .unwrap()
            .terminated
            .unwrap();
        assert_eq!((state.exit_code, &*state.reason), (3, "Error"));
        assert_eq!(state.message, "the disk is on fire");
        assert_eq!(handle.terminations()[0].stderr_tail, "the disk is on fire\n");
        let log = handle.container("main").unwrap().log(0);
        assert!(fs::read_to_string(log).unwrap().contains("the disk is on fire"));
        let directory = fixture
            .node
            .settings
            .monitor_dir(&wanted.metadata.as_ref().unwrap().uid);
        wait_for_monitor_exit(&directory).await;
        delete(&sender, handle).await;

        // A missing program counts as a crash, and is restarted with a growing back-off.
        let mut wanted = pod("exit 1");
        if let Some(spec) = &mut wanted.spec {
            spec.containers[0].command = vec!["/bin/no-such-program".into()];
        }
        let (sender, handle) = fixture.start(&wanted);
        let crashed = wait_for_status(&handle, "a second crash", |status| {
            status.container_statuses[0].restart_count >= 1
        })
        .await;
        let container = &crashed.container_statuses[0];
        let waiting = container.state.clone().unwrap().waiting.unwrap();
        assert_eq!(waiting.reason, "CrashLoopBackOff");
        assert!(waiting.next_try_at.is_some() && waiting.message.contains("back-off 2s"));
        let last = container.last_state.clone().unwrap().terminated.unwrap();
        assert_eq!((last.exit_code, &*last.reason), (128, "StartError"));
        assert!(last.message.contains("no-such-program"), "{}", last.message);
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

#[test]
fn pod_waits_for_a_missing_image() {
    run_in_netns("what_is_missing", |program| async move {
        let fixture = TestNode::new(program).await;
        let mut wanted = pod("exec sleep 1000");
        if let Some(spec) = &mut wanted.spec {
            spec.containers[0].image = "absent:1".into();
        }
        let (sender, handle) = fixture.start(&wanted);
        let waiting = wait_for_status(&handle, "the refusal", |status| {
            let state = status.container_statuses[0].state.clone().unwrap_or_default();
            state
                .waiting
                .is_some_and(|waiting| waiting.reason == "ErrImageNeverPull")
        })
        .await;
        assert_eq!(waiting.phase, "Pending");
        // With a different image the pod starts at once.
        sender.send_modify(|desired| {
            let mut pod = desired.pod.as_deref().cloned().unwrap();
            pod.spec.as_mut().unwrap().containers[0].image = "hello:1".into();
            desired.pod = Some(Arc::new(pod));
        });
        wait_for_status(&handle, "running", |status| status.phase == "Running").await;
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

#[test]
fn at_most_once_pod_runs_only_while_the_lease_is_valid() {
    run_in_netns("fenced", |program| async move {
        let fixture = TestNode::new(program).await;
        let mut pod = pod("sleep 1000");
        let asked = (
            model::annotations::at_most_once::ANNOTATION,
            model::annotations::at_most_once::ENABLED,
        );
        let annotations = &mut pod.metadata.as_mut().unwrap().annotations;
        annotations.insert(asked.0.to_owned(), asked.1.to_owned());
        let (sender, handle) = fixture.start(&pod);
        let reason = |status: &PodStatus| {
            let state = status.container_statuses[0].state.clone().unwrap_or_default();
            state.waiting.map(|waiting| waiting.reason)
        };
        wait_for_status(&handle, "waits", |status| {
            reason(status).as_deref() == Some("Fenced")
        })
        .await;
        // Renew the lease like heartbeats do, until the pod has started.
        let mut beats = tokio::time::interval(Duration::from_millis(500));
        let confirmed = async {
            loop {
                beats.tick().await;
                fixture.lease.send_replace(sys::time::boottime_ms() + 3000);
            }
        };
        tokio::select! {
            () = confirmed => {}
            _ = wait_for_status(&handle, "ready", is_ready) => {}
        }
        // The lease is no longer renewed.
        let ended = wait_for_status(&handle, "ended", |status| {
            status.container_statuses[0].last_state.is_some() && !is_ready(status)
        });
        let last = ended.await.container_statuses[0].last_state.clone().unwrap();
        assert_eq!(last.terminated.unwrap().reason, "Fenced");
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}
