//! A container that is prepared while its pod's network is attached, with the real runtime.

use std::sync::Arc;

use proto::v1::{ConfigMapEnvSource, ContainerPort, EnvFromSource, Pod, env_from_source};

use super::files::Paths;
use super::real_test::{Ground, delete, in_own_network, is_ready, output, pod, settings_map, until};
use super::record;
use crate::configs::Configs;

/// Has a port of the node, and the colour of the settings as a variable.
fn with_port() -> Pod {
    let mut pod = pod("exec sleep 3600");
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
    model::default::pod_spec(spec);
    pod
}

#[test]
fn what_was_prepared_for_a_network_that_failed_does_not_start_and_is_prepared_anew() {
    in_own_network("what_was_prepared", |program| async move {
        let ground = Ground::new(program).await;
        let (first_sender, first) = ground.start(&with_port());
        until(&first, "ready", is_ready).await;

        let second = with_port();
        let paths = Paths::new(&ground.node.settings, &second.metadata.as_ref().unwrap().uid);
        let (sender, handle) = ground.start(&second);
        let status = until(&handle, "the port is taken", |status| {
            format!("{status:?}").contains("of the node is taken")
        })
        .await;
        assert!(!is_ready(&status), "{status:?}");
        assert!(paths.spec(&record::run_id("main", 0)).exists(), "it was prepared");

        let configs = Configs::new([("default/settings".to_owned(), settings_map("red"))].into());
        sender.send_modify(|desired| desired.configs = Arc::new(configs));
        delete(&first_sender, first).await;
        let status = until(&handle, "ready", is_ready).await;
        assert_eq!(status.container_statuses[0].restart_count, 0);
        assert_eq!(output(&handle, &["sh", "-c", "echo $colour"]).await, "red");
        delete(&sender, handle).await;
        ground.end();
    });
}
