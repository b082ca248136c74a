//! Connects the crate `agent-devices` to the agent's settings, its pods and the node's status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::{fs, io};

use agent_devices::{Config, DeviceManager, Request};
use model::pod_spec::{extended_resources, sidecar};
use proto::v1::{Container, NodeStatus, Pod, Quantity};

use crate::host::durable;
use crate::settings::Settings;

/// Creates the node's device manager. Plugins can register once its `serve` runs.
pub(crate) fn open(settings: &Settings) -> Arc<DeviceManager> {
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_else(|cause: io::Error| {
        tracing::warn!(%cause, "failed to read the boot id; device plugins will prepare their devices again");
        jiff::Timestamp::now().to_string()
    });
    DeviceManager::open(Config {
        kubelet_dir: settings.kubelet_dir.clone(),
        pods_dir: settings.pods_dir(),
        resources_file: settings.data_dir.join("device-resources"),
        boot_id,
        static_resources: settings.resources.keys().cloned().collect(),
        resources_max: extended_resources::KINDS_MAX,
        is_valid_name: |name| extended_resources::validate_name(name).is_ok(),
        replace_file: durable::replace,
    })
}

/// Returns the handler for the device plugins whose sockets are in `plugins_registry`.
pub(crate) fn registry_handler(devices: Arc<DeviceManager>) -> agent_csi::DevicePluginHandler {
    Arc::new(move |resource, versions, socket| devices.register(resource, versions, socket))
}

/// Adds the plugins' resources to the node's capacity and allocatable amounts.
pub(crate) fn add_to_status(devices: &DeviceManager, status: &mut NodeStatus) {
    let quantity = |count: usize| Quantity {
        text: count.to_string(),
    };
    for (name, count) in devices.counts() {
        status.capacity.insert(name.clone(), quantity(count.capacity));
        status.allocatable.insert(name, quantity(count.allocatable));
    }
}

/// Returns `None` for a container without extended resources.
pub(crate) fn build_request(uid: &str, pod: &Pod, container: &Container) -> Option<Request> {
    let limits = container.resources.as_ref()?.limits.iter();
    let limits = limits.filter(|(name, _)| extended_resources::is_extended(name));
    let amounts = BTreeMap::from_iter(limits.filter_map(|(name, quantity)| {
        let count = usize::try_from(model::quantity::from_proto(quantity).ok()?.bytes()).ok()?;
        (count > 0).then(|| (name.clone(), count))
    }));
    if amounts.is_empty() {
        return None;
    }
    let mut sets = sidecar::concurrent_sets(pod.spec.as_ref()?);
    sets.retain(|set| set.iter().any(|member| member.name == container.name));
    // A debug container is in no set. The scheduler has not counted it, so it never gets devices.
    (!sets.is_empty()).then(|| Request {
        uid: uid.to_owned(),
        container: container.name.clone(),
        amounts,
        concurrent: sets.iter().flatten().map(|member| member.name.clone()).collect(),
    })
}
