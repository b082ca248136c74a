//! The protected fields of a node's status, and the extended resources that clients add to it (Kubernetes, "Advertise Extended Resources
//! for a Node").

use std::collections::BTreeMap;

use proto::v1::{NodeStatus, NodeSystemInfo, Quantity};

use super::{keep, keep_quantities, refuse_change};
use crate::pod_spec::extended_resources::{self, KINDS_MAX, is_extended};
use crate::quantity;
use crate::validate::{Cause, Errors};

const REPORTED_BY_AGENT: &str = "the node's agent reports it";

pub(super) fn protect(errors: &mut Errors, new: &mut NodeStatus, old: &NodeStatus) {
    keep(
        errors,
        "status.addresses",
        &mut new.addresses,
        &old.addresses,
        REPORTED_BY_AGENT,
    );
    keep(
        errors,
        "status.images",
        &mut new.images,
        &old.images,
        REPORTED_BY_AGENT,
    );
    // Removing an entry would let the cluster detach a mounted volume.
    keep(
        errors,
        "status.volumesInUse",
        &mut new.volumes_in_use,
        &old.volumes_in_use,
        REPORTED_BY_AGENT,
    );
    new.volumes.clone_from(&old.volumes);
    keep(
        errors,
        "status.volumesAttached",
        &mut new.volumes_attached,
        &old.volumes_attached,
        "it reflects the node's VolumeAttachments",
    );
    new.kubelet_port = old.kubelet_port;
    new.csi_reports = old.csi_reports;
    new.watchdog.clone_from(&old.watchdog);
    new.announcements.clone_from(&old.announcements);
    let given = new.node_info.take().unwrap_or_default();
    if given != NodeSystemInfo::default() && old.node_info.as_ref().map(summary) != Some(summary(&given)) {
        refuse_change(errors, "status.nodeInfo", REPORTED_BY_AGENT);
    }
    new.node_info.clone_from(&old.node_info);
    merge_resources(errors, new, old);
}

/// The fields that Kubernetes has too, so that typed clients send them back.
fn summary(info: &NodeSystemInfo) -> [&String; 6] {
    [
        &info.machine_id,
        &info.boot_id,
        &info.kernel_version,
        &info.os_image,
        &info.operating_system,
        &info.architecture,
    ]
}

/// Takes the extended resources that the agent does not report from the client's `capacity`. As the kubelet does, it makes all of their
/// capacity allocatable.
fn merge_resources(errors: &mut Errors, new: &mut NodeStatus, old: &NodeStatus) {
    let is_clients = |name: &String| {
        is_extended(name) && (old.patched_resources.contains(name) || !old.capacity.contains_key(name))
    };
    let mut patched = new.capacity.clone();
    patched.retain(|name, _| is_clients(name));
    validate_resources(errors, &patched);
    for (path, new, old) in [
        ("status.capacity", &mut new.capacity, &old.capacity),
        ("status.allocatable", &mut new.allocatable, &old.allocatable),
    ] {
        let mut reported = old.clone();
        reported.retain(|name, _| !is_clients(name));
        new.retain(|name, _| !is_clients(name));
        keep_quantities(errors, path, new, &reported, REPORTED_BY_AGENT);
        new.extend(patched.clone());
    }
    let count = new.capacity.keys().filter(|name| is_extended(name)).count();
    if count > KINDS_MAX {
        let message = format!("has {count} extended resources, the limit is {KINDS_MAX}");
        errors.add_as(Cause::TooMany, "status.capacity", message);
    }
    new.patched_resources = patched.into_keys().collect();
}

fn validate_resources(errors: &mut Errors, resources: &BTreeMap<String, Quantity>) {
    for (name, amount) in resources {
        let path = format!("status.capacity[{name}]");
        errors.check(path.as_str(), extended_resources::validate_name(name));
        if !quantity::from_proto(amount).is_ok_and(|amount| amount.is_integer() && !amount.is_negative()) {
            errors.add(path, "must be a non-negative integer");
        }
    }
}
