//! Refuses an older agent on a node that uses plugins. That agent would never unmount a CSI volume, and would restart containers without
//! their devices. The schema level of a pod shows neither, because claims and extended resources are older than plugins.

use model::pod_spec::extended_resources::is_extended;
use proto::Feature;
use proto::v1::{Node, Pod};
use rpc::v1::Hello;
use state::kinds::storage::attachments::volumes_in_use;
use state::schema_level::agent_supports;
use tonic::Status;

/// Checks the Hello of an agent against its stored Node and the pods that are bound to it.
pub(in crate::session) fn check_downgrade(
    hello: &Hello,
    node: &Node,
    pods: impl Iterator<Item = Pod>,
) -> Result<(), Status> {
    if Feature::NodePlugins.is_in(hello.schema_level) || !agent_supports(node, Feature::NodePlugins) {
        return Ok(());
    }
    let is_from_plugin = |name: &String| {
        let is_static = hello
            .node
            .as_ref()
            .is_some_and(|new| new.capacity.contains_key(name));
        let is_patched = node
            .status
            .as_ref()
            .is_some_and(|old| old.patched_resources.contains(name));
        is_extended(name) && !is_static && !is_patched
    };
    let device = pods
        .filter(|pod| {
            pod.status
                .as_ref()
                .is_none_or(|status| !matches!(&*status.phase, "Succeeded" | "Failed"))
        })
        .filter_map(|pod| pod.spec)
        .flat_map(|spec| spec.init_containers.into_iter().chain(spec.containers))
        .flat_map(|container| container.resources.unwrap_or_default().limits.into_keys())
        .find(is_from_plugin);
    match device.as_ref().or(volumes_in_use(node).first()) {
        Some(used) => Err(Status::failed_precondition(format!(
            "the agent supports neither CSI nor device plugins, but this node uses {used}: upgrade the agent, and drain the node before a downgrade"
        ))),
        None => Ok(()),
    }
}
