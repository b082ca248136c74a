//! Validates an agent's reports. It may report on its own node and the pods assigned to it, and everything else is dropped. Performs no
//! I/O.

use std::net::Ipv4Addr;

use model::object;
use model::pod_spec::image;
use proto::v1::{Event, EventSource, Node, NodeAddress, NodeStatus, ObjectReference, Pod};
use proto::{Feature, Message};
use rpc::v1::{Hello, PodReport, Usage};
use state::{SCHEMA_LEVEL_MIN, STATUS_BYTES_MAX, State};
use tonic::Status;

use super::desired::{AgentView, INTERNAL_IP};

/// The maximum number of events read from one message. Agents aggregate their events.
const EVENTS_MAX: usize = 100;
/// The maximum length of an event's reason, which is a single word.
const REASON_BYTES_MAX: usize = 128;
/// The maximum length of an event's message, as in the Kubernetes API.
const MESSAGE_BYTES_MAX: usize = 1024;

/// The schema level of `user` in a container's status.
const CONTAINER_USER: u32 = 21;

/// Checks that the agent supports this version's minimum schema level and the level required by its node's pods.
pub(super) fn check_level(hello: &Hello, pods: u32) -> Result<(), Status> {
    let needed = SCHEMA_LEVEL_MIN.max(pods);
    match hello.schema_level < needed {
        false => Ok(()),
        true => Err(Status::failed_precondition(format!(
            "the agent (version {}) knows schema level {}, the cluster or a pod of this node needs {needed}: upgrade the agent",
            truncate(&hello.version, REASON_BYTES_MAX),
            hello.schema_level
        ))),
    }
}

/// Parses and validates the address in a Hello.
pub(super) fn check_address(hello: &Hello) -> Result<Ipv4Addr, Status> {
    let refused = || Status::invalid_argument("the node's address has to be an IPv4 address of its own");
    let address: Ipv4Addr = hello.address.parse().map_err(|_| refused())?;
    if address.is_unspecified() || address.is_multicast() || address.is_broadcast() {
        return Err(refused());
    }
    Ok(address)
}

/// What a session knows of its agent from the Hello.
#[derive(Clone, Debug)]
pub(super) struct AgentInfo {
    pub(super) address: Ipv4Addr,
    pub(super) schema_level: u32,
    /// The name of the CA that signed its certificate.
    pub(super) issuer: String,
    /// The expiry time of its certificate, in seconds since 1970.
    pub(super) certificate_expires: u64,
}

/// Adds the session's details to a node status and clears the fields that the cluster's schema level cannot store.
pub(super) fn node_status(mut status: NodeStatus, agent: &AgentInfo, cluster: u32) -> NodeStatus {
    let info = status.node_info.get_or_insert_default();
    info.schema_level = match Feature::AgentLevelInStatus.is_in(cluster) {
        true => agent.schema_level,
        false => 0,
    };
    info.certificate_issuer = match Feature::CaRotation.is_in(cluster) {
        true => agent.issuer.clone(),
        false => String::new(),
    };
    let expires = i64::try_from(agent.certificate_expires).ok();
    info.certificate_expires = expires
        .filter(|_| Feature::ExpiredCertificates.is_in(cluster))
        .map(|seconds| proto::Timestamp { seconds, nanos: 0 });
    if !Feature::Encryption.is_in(cluster) {
        info.wireguard = false;
        info.wireguard_keys.clear();
        info.pod_traffic.clear();
    }
    if !Feature::Volumes.is_in(cluster) {
        status.volumes.clear();
    }
    if !Feature::VolumeSizeLimits.is_in(cluster) {
        status.volumes.iter_mut().for_each(|volume| volume.held = false);
    }
    if !Feature::VolumeReattachment.is_in(cluster) {
        status.volumes.iter_mut().for_each(|volume| volume.claim.clear());
    }
    if !Feature::KubeletMetrics.is_in(cluster) {
        status.kubelet_port = 0;
    }
    if !Feature::AddressPools.is_in(cluster) {
        status.announcements.clear();
    }
    // Only `ReportCsi` writes these fields.
    status.volumes_in_use.clear();
    status.csi_reports = 0;
    status.volumes_attached.clear(); // derived from the VolumeAttachments
    status.watchdog = None;
    status.addresses.retain(|view| view.r#type != INTERNAL_IP);
    let own = NodeAddress {
        r#type: INTERNAL_IP.to_owned(),
        address: agent.address.to_string(),
    };
    status.addresses.insert(0, own);
    status.images = match Feature::NodeImages.is_in(cluster) {
        true => image::node_status_images(status.images),
        false => Vec::new(),
    };
    // An oversized status would be dropped entirely, so trim the images, which matter least.
    while !status.images.is_empty() && status.encoded_len() > STATUS_BYTES_MAX {
        status.images.pop();
    }
    status
}

/// Keeps the reports for this node's pods. Any others are stale or unauthorized.
pub(super) fn filter_pod_reports(reports: Vec<PodReport>, view: &AgentView) -> Vec<PodReport> {
    let own = reports.into_iter().filter(|report| view.has_pod(&report.uid));
    own.collect()
}

/// Clears the fields of pod reports that the cluster's schema level cannot store.
pub(super) fn clear_newer_fields(reports: &mut [PodReport], cluster: u32) {
    if cluster >= CONTAINER_USER {
        return;
    }
    for status in reports.iter_mut().flat_map(|report| &mut report.status) {
        let lists = [
            &mut status.init_container_statuses,
            &mut status.container_statuses,
            &mut status.ephemeral_container_statuses,
        ];
        lists
            .into_iter()
            .flatten()
            .for_each(|container| container.user = None);
    }
}

/// Keeps the usage of the node and its own pods.
pub(super) fn filter_usage(mut usage: Usage, view: &AgentView) -> Usage {
    usage.pods.retain(|pod| view.has_pod(&pod.uid));
    usage
}

/// Keeps the events about the node and its pods, rebuilding the object reference and source from the controller's own state.
pub(super) fn filter_events(
    events: Vec<Event>,
    view: &AgentView,
    state: &State,
    node: &Node,
    now: proto::Timestamp,
) -> Vec<Event> {
    let name = node.metadata.as_ref().map_or("", |meta| meta.name.as_str());
    let own = events.into_iter().take(EVENTS_MAX).filter_map(|event| {
        let object = event.involved_object.as_ref()?;
        let involved = match object.kind.as_str() {
            "Pod" if view.has_pod(&object.uid) => pod_reference(&object.uid, &object.field_path, state)?,
            "Node" if object.name == name => node_reference(node),
            _ => return None,
        };
        let kind = if event.r#type == "Warning" {
            "Warning"
        } else {
            "Normal"
        };
        let last = event.last_timestamp.unwrap_or(now);
        Some(Event {
            involved_object: Some(involved),
            reason: truncate(&event.reason, REASON_BYTES_MAX),
            message: truncate(&event.message, MESSAGE_BYTES_MAX),
            source: Some(EventSource {
                component: "agent".to_owned(),
                host: name.to_owned(),
            }),
            first_timestamp: Some(event.first_timestamp.unwrap_or(last)),
            last_timestamp: Some(last),
            count: event.count.max(1),
            r#type: kind.to_owned(),
            ..Default::default()
        })
    });
    own.collect()
}

fn pod_reference(uid: &str, field_path: &str, state: &State) -> Option<ObjectReference> {
    let pod = object::into::<Pod>(state.by_uid(uid)?)?;
    let meta = pod.metadata?;
    Some(ObjectReference {
        kind: pod.kind,
        api_version: pod.api_version,
        namespace: meta.namespace,
        name: meta.name,
        uid: meta.uid,
        resource_version: meta.resource_version,
        field_path: truncate(field_path, REASON_BYTES_MAX),
    })
}

fn node_reference(node: &Node) -> ObjectReference {
    let meta = node.metadata.clone().unwrap_or_default();
    ObjectReference {
        kind: node.kind.clone(),
        api_version: node.api_version.clone(),
        name: meta.name,
        uid: meta.uid,
        ..Default::default()
    }
}

/// Truncates `text` to at most `bytes_max` bytes at a character boundary.
fn truncate(text: &str, bytes_max: usize) -> String {
    text[..text.floor_char_boundary(bytes_max)].to_owned()
}

#[cfg(test)]
mod tests {
    use proto::v1::{ContainerImage, ObjectMeta};
    use state::SCHEMA_LEVEL;
    use tonic::Code;

    use super::*;

    fn hello(level: u32, address: &str) -> Hello {
        Hello {
            schema_level: level,
            address: address.to_owned(),
            ..Default::default()
        }
    }

    #[test]
    fn outdated_agent_or_invalid_address_is_rejected() {
        assert_eq!(
            check_address(&hello(SCHEMA_LEVEL_MIN, "10.0.0.7")).unwrap(),
            Ipv4Addr::new(10, 0, 0, 7)
        );
        let check = |level, pods| check_level(&hello(level, "10.0.0.7"), pods);
        check(SCHEMA_LEVEL_MIN, 0).unwrap();
        check(SCHEMA_LEVEL, SCHEMA_LEVEL).unwrap();
        for (level, pods) in [(SCHEMA_LEVEL_MIN - 1, 0), (SCHEMA_LEVEL_MIN, SCHEMA_LEVEL)] {
            assert_eq!(check(level, pods).unwrap_err().code(), Code::FailedPrecondition);
        }
        for bad in [
            "",
            "0.0.0.0",
            "224.0.0.1",
            "255.255.255.255",
            "n1",
            "::1",
            "10.0.0.7:80",
        ] {
            let refused = check_address(&hello(SCHEMA_LEVEL, bad)).unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{bad}");
        }
    }

    #[test]
    fn reported_status_cannot_change_the_node_address() {
        let claimed = NodeStatus {
            addresses: [("InternalIP", "10.0.0.1"), ("Hostname", "n1")]
                .map(|(kind, address)| NodeAddress {
                    r#type: kind.to_owned(),
                    address: address.to_owned(),
                })
                .to_vec(),
            ..Default::default()
        };
        let agent = AgentInfo {
            address: Ipv4Addr::new(10, 0, 0, 7),
            schema_level: SCHEMA_LEVEL,
            issuer: "the ca".to_owned(),
            certificate_expires: 1_000,
        };
        let told = |cluster| {
            let status = node_status(claimed.clone(), &agent, cluster);
            let info = status.node_info.unwrap_or_default();
            (info.schema_level, info.certificate_issuer)
        };
        assert_eq!(told(SCHEMA_LEVEL_MIN), (0, String::new()));
        assert_eq!(told(SCHEMA_LEVEL), (SCHEMA_LEVEL, "the ca".to_owned()));
        let status = node_status(claimed, &agent, SCHEMA_LEVEL);
        let addresses: Vec<&str> = status
            .addresses
            .iter()
            .map(|view| view.address.as_str())
            .collect();
        assert_eq!(addresses, ["10.0.0.7", "n1"]);
    }

    #[test]
    fn images_are_reported_if_schema_level_and_size_allow() {
        let image = |name: &str| ContainerImage {
            names: vec![name.to_owned()],
            size_bytes: 1,
        };
        let mut claimed = NodeStatus {
            images: vec![image("web"), image("no image")],
            ..Default::default()
        };
        let agent = AgentInfo {
            address: Ipv4Addr::new(10, 0, 0, 7),
            schema_level: SCHEMA_LEVEL,
            issuer: String::new(),
            certificate_expires: 1_000,
        };
        for cluster in SCHEMA_LEVEL_MIN..=SCHEMA_LEVEL {
            let status = node_status(claimed.clone(), &agent, cluster);
            assert!(model::encoding::level::required(&status, "bulkhead.v1.NodeStatus") <= cluster);
        }
        let status = node_status(claimed.clone(), &agent, Feature::NodeImages.level());
        assert_eq!(status.images, [image("docker.io/library/web:latest")]);
        claimed.node_info.get_or_insert_default().os_image =
            "x".repeat(STATUS_BYTES_MAX - status.encoded_len());
        let full = node_status(claimed, &agent, Feature::NodeImages.level());
        assert!(full.images.is_empty() && full.encoded_len() <= STATUS_BYTES_MAX);
    }

    #[test]
    fn foreign_events_are_dropped_and_long_ones_truncated() {
        let node = Node {
            kind: "Node".to_owned(),
            metadata: Some(ObjectMeta {
                name: "n1".to_owned(),
                uid: "u".to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let event = |kind: &str, name: &str| Event {
            involved_object: Some(ObjectReference {
                kind: kind.to_owned(),
                name: name.to_owned(),
                uid: "x".to_owned(),
                ..Default::default()
            }),
            message: "\u{e9}".repeat(MESSAGE_BYTES_MAX),
            ..Default::default()
        };
        let all = vec![
            event("Node", "n2"),
            event("Pod", "web"),
            event("Secret", "n1"),
            event("Node", "n1"),
        ];
        let view = AgentView::new(0, Vec::new());
        let kept = filter_events(all, &view, &State::new(), &node, proto::Timestamp::default());
        assert_eq!(kept.len(), 1);
        let involved = kept[0].involved_object.as_ref().unwrap();
        assert_eq!((involved.name.as_str(), involved.uid.as_str()), ("n1", "u"));
        assert_eq!(kept[0].message.len(), MESSAGE_BYTES_MAX);
        assert_eq!((kept[0].count, kept[0].r#type.as_str()), (1, "Normal"));
        let flood = vec![event("Node", "n1"); EVENTS_MAX + 1];
        let kept = filter_events(flood, &view, &State::new(), &node, proto::Timestamp::default());
        assert_eq!(kept.len(), EVENTS_MAX);
    }

    #[test]
    fn pod_report_needs_no_level_above_that_of_the_cluster() {
        let containers = vec![proto::v1::ContainerStatus {
            user: Some(Default::default()),
            ..Default::default()
        }];
        let status = proto::v1::PodStatus {
            init_container_statuses: containers.clone(),
            container_statuses: containers.clone(),
            ephemeral_container_statuses: containers,
            ..Default::default()
        };
        let needed_level = |cluster| {
            let mut reports = [PodReport {
                status: Some(status.clone()),
                ..Default::default()
            }];
            clear_newer_fields(&mut reports, cluster);
            state::schema_level::for_object(&object::from(Pod {
                status: reports[0].status.take(),
                ..Pod::default()
            }))
        };
        assert_eq!(needed_level(CONTAINER_USER), CONTAINER_USER);
        assert!(needed_level(CONTAINER_USER - 1) < CONTAINER_USER);
    }
}
