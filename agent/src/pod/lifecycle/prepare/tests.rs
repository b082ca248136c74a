//! Tests the work that overlaps with a pod's wait for the ledger or the network, with the real runtime.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use proto::v1::{
    ConfigMapEnvSource, ContainerPort, EnvFromSource, EnvVar, Pod, Quantity, ResourceRequirements, Volume,
    VolumeMount, env_from_source, volume,
};
use runtime::cgroup::Cgroup;
use runtime::monitor::SPEC_FILE;
use testkit::eventually_true;

use crate::configs::Configs;
use crate::pod::files::Paths;
use crate::pod::lifecycle::tests::{
    TestNode, delete, exec_output, is_ready, pod, run_in_netns, settings_map, wait_for_status,
};
use crate::pod::monitor::Client;
use crate::pod::oci::container;
use crate::pod::state::record;

fn uid(pod: &Pod) -> &str {
    &pod.metadata.as_ref().unwrap().uid
}

/// Returns the log of the container's first run.
fn log(fixture: &TestNode, pod: &Pod) -> String {
    let directory = container::log_dir(&fixture.node.settings, pod, uid(pod), "main");
    fs::read_to_string(directory.join("0.log")).unwrap()
}

/// Whether the first run has a cgroup.
fn is_built(fixture: &TestNode, pod: &Pod) -> bool {
    let path = fixture.node.settings.pod_cgroup(uid(pod));
    let group = Cgroup::open(&fixture.node.layout, &path.join(record::run_id("main", 0)));
    group.unwrap().exists()
}

#[test]
fn files_are_created_during_the_ledger_sync_and_the_monitor_after() {
    run_in_netns("files_are_made", |program| async move {
        let fixture = TestNode::new(program).await;
        let (wanted, writing) = (pod("exec sleep 3600"), fixture.node.ledger.block_writes());
        let paths = Paths::new(&fixture.node.settings, uid(&wanted));
        let (sender, handle) = fixture.start(&wanted);
        eventually_true("its directories", || paths.data.exists()).await;
        assert!(!paths.monitor.join(SPEC_FILE).exists());
        drop(writing);
        wait_for_status(&handle, "ready", is_ready).await;
        let resolver = exec_output(&handle, &["cat", "/etc/resolv.conf"]).await;
        assert!(resolver.contains("default.svc.cluster.local"), "{resolver}");
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

#[test]
fn container_is_built_during_network_setup_and_starts_after_it() {
    run_in_netns("a_container_is_built", |program| async move {
        let fixture = TestNode::new(program).await;
        let network = fixture.node.network().await.unwrap();
        for outlasts_the_monitors_patience in [false, true] {
            let wanted = pod("cat /proc/net/route; echo end; exec sleep 3600");
            let attaching = network.block_attach().await;
            let (sender, handle) = fixture.start(&wanted);
            eventually_true("its group", || is_built(&fixture, &wanted)).await;
            if outlasts_the_monitors_patience {
                let directory = fixture.node.settings.monitor_dir(uid(&wanted));
                let mut client = Client::connect(&directory).await.unwrap();
                assert_eq!(client.state(None, Duration::ZERO).await.unwrap().containers, []);
                assert!(!is_built(&fixture, &wanted));
            }
            drop(attaching);
            let status = wait_for_status(&handle, "ready", |status| {
                assert!(!format!("{status:?}").contains("Error"), "{status:?}");
                is_ready(status)
            })
            .await;
            assert_eq!(status.container_statuses[0].restart_count, 0);
            eventually_true("its output", || log(&fixture, &wanted).contains("F end")).await;
            let routes = log(&fixture, &wanted);
            assert_eq!(routes.matches("eth0\t00000000").count(), 1, "{routes}");
            delete(&sender, handle).await;
        }
        fixture.assert_clean();
    });
}

#[test]
fn container_that_needs_agent_descriptors_is_not_held() {
    run_in_netns("made_of_our_descriptors", |program| async move {
        let fixture = TestNode::new(program).await;
        let (first_sender, first) = fixture.start(&with_port());
        wait_for_status(&first, "ready", is_ready).await;
        let mut wanted = with_port();
        let spec = wanted.spec.as_mut().unwrap();
        spec.volumes = vec![Volume {
            name: "data".into(),
            source: Some(volume::Source::EmptyDir(Default::default())),
        }];
        spec.containers[0].volume_mounts = vec![VolumeMount {
            name: "data".into(),
            mount_path: "/data".into(),
            sub_path: "part".into(),
            ..VolumeMount::default()
        }];
        let (sender, handle) = fixture.start(&wanted);
        // A hold would be requested before the network is attached and answered before the failure is reported. The monitor opens the log
        // first, so a hold would leave a log file.
        wait_for_status(&handle, "the port is taken", |status| {
            format!("{status:?}").contains("of the node is taken")
        })
        .await;
        let settings = &fixture.node.settings;
        let paths = Paths::new(settings, uid(&wanted));
        assert!(paths.spec(&record::run_id("main", 0)).exists(), "it was prepared");
        let logs = container::log_dir(settings, &wanted, uid(&wanted), "main");
        assert!(!logs.join("0.log").exists(), "it was held");
        delete(&first_sender, first).await;
        wait_for_status(&handle, "ready", is_ready).await;
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

#[test]
fn resize_during_a_hold_starts_once_with_the_new_size() {
    run_in_netns("resized_while", |program| async move {
        let fixture = TestNode::new(program).await;
        let network = fixture.node.network().await.unwrap();
        let small = pod("echo ran; exec sleep 3600");
        let sized = |memory: &str| {
            let mut pod = small.clone();
            let amounts = || [("memory".to_owned(), Quantity { text: memory.into() })].into();
            pod.spec.as_mut().unwrap().containers[0].resources = Some(ResourceRequirements {
                requests: amounts(),
                limits: amounts(),
                ..ResourceRequirements::default()
            });
            pod
        };
        let attaching = network.block_attach().await;
        let (sender, handle) = fixture.start(&sized("32Mi"));
        eventually_true("its group", || is_built(&fixture, &small)).await;
        sender.send_modify(|desired| desired.pod = Some(Arc::new(sized("48Mi"))));
        drop(attaching);
        let status = wait_for_status(&handle, "ready, and larger", |status| {
            let has = status
                .container_statuses
                .first()
                .and_then(|main| main.resources.as_ref());
            is_ready(status) && has.is_some_and(|has| has.limits["memory"].text == "48Mi")
        })
        .await;
        assert_eq!(status.container_statuses[0].restart_count, 0);
        let script = "cat /sys/fs/cgroup/memory.max || cat /sys/fs/cgroup/memory/memory.limit_in_bytes";
        let limit = exec_output(&handle, &["sh", "-c", &format!("({script}) 2>/dev/null")]).await;
        assert_eq!(limit, (48 << 20).to_string());
        eventually_true("its output", || !log(&fixture, &small).is_empty()).await;
        assert_eq!(log(&fixture, &small).lines().count(), 1);
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

#[test]
fn spec_larger_than_the_socket_buffer_is_held() {
    run_in_netns("longer_than_a_socket", |program| async move {
        let fixture = TestNode::new(program).await;
        let network = fixture.node.network().await.unwrap();
        let mut wanted = pod("exec sleep 3600");
        let variable = |number| EnvVar {
            name: format!("V{number}"),
            value: "x".repeat(100_000),
            ..EnvVar::default()
        };
        wanted.spec.as_mut().unwrap().containers[0].env = (0..8).map(variable).collect();
        let attaching = network.block_attach().await;
        let (sender, handle) = fixture.start(&wanted);
        eventually_true("its group", || is_built(&fixture, &wanted)).await;
        drop(attaching);
        wait_for_status(&handle, "ready", is_ready).await;
        assert_eq!(exec_output(&handle, &["sh", "-c", "echo ${#V7}"]).await, "100000");
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

/// Returns a pod with a host port and with variables from the ConfigMap `settings`.
fn with_port() -> Pod {
    let mut pod = pod("echo ran; exec sleep 3600");
    let spec = pod.spec.as_mut().unwrap();
    spec.containers[0].ports = vec![ContainerPort {
        container_port: 80,
        host_port: 8080,
        ..ContainerPort::default()
    }];
    spec.containers[0].env_from = vec![EnvFromSource {
        source: Some(env_from_source::Source::ConfigMapRef(ConfigMapEnvSource {
            name: "settings".into(),
            optional: None,
        })),
        ..EnvFromSource::default()
    }];
    model::default::default_pod_spec(spec);
    pod
}

#[test]
fn prepared_container_is_discarded_if_network_setup_fails() {
    run_in_netns("what_was_prepared", |program| async move {
        let fixture = TestNode::new(program).await;
        let (first_sender, first) = fixture.start(&with_port());
        wait_for_status(&first, "ready", is_ready).await;

        let second = with_port();
        let paths = Paths::new(&fixture.node.settings, uid(&second));
        let (sender, handle) = fixture.start(&second);
        let status = wait_for_status(&handle, "the port is taken", |status| {
            format!("{status:?}").contains("of the node is taken")
        })
        .await;
        assert!(!is_ready(&status), "{status:?}");
        assert!(paths.spec(&record::run_id("main", 0)).exists(), "it was prepared");
        assert!(!is_built(&fixture, &second));
        assert_eq!(log(&fixture, &second), "");

        let configs = Configs::new([("default/settings".to_owned(), settings_map("red"))].into());
        sender.send_modify(|desired| desired.configs = Arc::new(configs));
        delete(&first_sender, first).await;
        let status = wait_for_status(&handle, "ready", is_ready).await;
        assert_eq!(status.container_statuses[0].restart_count, 0);
        assert_eq!(exec_output(&handle, &["sh", "-c", "echo $colour"]).await, "red");
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}
