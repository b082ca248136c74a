//! Registration, and restarts and upgrades of drivers.

use std::fs;
use std::os::unix::net::UnixListener;

use super::node::{Node, plugin, request};
use crate::protocol::PluginInfo;
use crate::registration::{DRIVERS_MAX, ENTRIES_MAX, Watcher};

fn wait_for_node_ids(node: &Node, expected: &[&str]) {
    node.wait("the drivers", |state| {
        state
            .drivers
            .last()
            .is_some_and(|drivers| drivers.iter().map(|driver| &driver.node_id).eq(expected))
    });
}

#[test]
fn pod_waits_for_its_driver_and_for_the_drivers_restart() {
    let node = Node::without_driver();
    node.submit(request("a")).unwrap();
    node.wait_for_failure("a", "not registered");
    let endpoint = "/var/lib/kubelet/plugins/disks/csi.sock".to_owned();
    node.serve(
        "plugins_registry/nested/disks.sock",
        PluginInfo {
            endpoint,
            ..plugin("disks")
        },
    );
    let driver = node.serve("plugins/disks/csi.sock", plugin("disks"));
    node.publish(request("a"));
    driver.abort();
    fs::remove_file(node.path("plugins/disks/csi.sock")).unwrap();
    node.manager().release("a");
    node.wait_for_failure("a", "Unavailable");
    node.serve("plugins/disks/csi.sock", plugin("disks"));
    node.assert_clean();
}

#[test]
fn upgraded_driver_stays_registered_when_its_old_socket_is_removed() {
    let (node, new) = (Node::start(), "plugins_registry/new.sock");
    node.publish(request("a"));
    node.state().drivers.clear();
    node.serve(new, plugin("disks"));
    wait_for_node_ids(&node, &[new]);
    fs::remove_file(node.path("plugins_registry/disks.sock")).unwrap();
    node.release("a");
    node.assert_clean();
    assert!(node.state().drivers.iter().all(|drivers| drivers.len() == 1));
    fs::remove_file(node.path(new)).unwrap();
    wait_for_node_ids(&node, &[]);
}

#[test]
fn recreated_socket_is_registered_again() {
    let node = Node::start();
    node.serve("plugins_registry/disks.sock", plugin("disks"));
    node.wait("the registration", |state| {
        state
            .notifications
            .iter()
            .filter(|status| status.plugin_registered)
            .count()
            >= 2
    });
}

#[test]
fn first_report_after_a_restart_has_the_running_drivers() {
    let mut node = Node::start();
    node.crash();
    node.serve("plugins_registry/.hidden.sock", plugin("hidden"));
    drop(UnixListener::bind(node.path("plugins_registry/stale.sock")).unwrap());
    node.state().drivers.clear();
    node.restart(&[]);
    node.wait("the report", |state| !state.drivers.is_empty());
    assert_eq!(node.state().drivers[0].len(), 1);
}

#[test]
fn rejected_plugin_receives_the_reason() {
    for (plugin, reason) in [
        (
            PluginInfo {
                r#type: "DRAPlugin".into(),
                ..plugin("gpus")
            },
            "not CSIPlugin",
        ),
        (
            PluginInfo {
                supported_versions: vec!["0.3.0".into()],
                ..plugin("old")
            },
            "CSI 1.x",
        ),
        (plugin("../up"), "not a valid name"),
        (plugin("refused"), "forbidden label"),
    ] {
        let node = Node::without_driver();
        node.serve("plugins_registry/a.sock", plugin);
        node.wait(reason, |state| {
            state
                .notifications
                .iter()
                .any(|status| !status.plugin_registered && status.error.contains(reason))
        });
        wait_for_node_ids(&node, &[]);
    }
}

#[test]
fn drivers_and_directory_entries_are_limited() {
    let node = Node::without_driver();
    for number in 0..=DRIVERS_MAX {
        node.serve(
            &format!("plugins_registry/{number}.sock"),
            plugin(&number.to_string()),
        );
    }
    node.wait("the refusal", |state| {
        state
            .notifications
            .iter()
            .any(|status| status.error.contains("limit"))
    });
    assert!(
        node.state()
            .drivers
            .iter()
            .all(|drivers| drivers.len() <= DRIVERS_MAX)
    );
    for number in 0..=ENTRIES_MAX {
        UnixListener::bind(node.path(format!("plugins/{number}"))).unwrap();
    }
    assert_eq!(
        node.block_on(async { Watcher::new(node.path("plugins")).scan().await })
            .len(),
        ENTRIES_MAX
    );
}

#[test]
fn volume_limit_is_updated_after_each_period() {
    let node = Node::start();
    for limit in [5, 3] {
        node.state().max_volumes = limit;
        node.state().update_period.notify_one();
        node.wait("the limit", |state| {
            state.drivers.last().unwrap()[0].max_volumes == limit
        });
    }
}

#[test]
fn device_plugin_registers_with_each_agent_and_is_no_driver() {
    let (mut node, socket) = (Node::without_driver(), "plugins_registry/gpu.sock");
    node.serve(
        socket,
        PluginInfo {
            r#type: "DevicePlugin".into(),
            ..plugin("example.com/gpu")
        },
    );
    node.wait("the result", |state| {
        state.notifications.iter().any(|status| status.plugin_registered)
    });
    node.restart(&[]);
    node.wait("the second registration", |state| state.device_plugins.len() >= 2);
    assert_eq!(
        node.state().device_plugins[1],
        ("example.com/gpu".to_owned(), node.path(socket))
    );
    assert!(node.state().drivers.iter().all(Vec::is_empty));
}
