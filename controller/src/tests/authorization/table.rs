//! A request for every RPC, and the identities that may send it.

use model::object;
use proto::Message;
use proto::state::v1::{Bind, DeleteOp, Evict};
use proto::v1::{ConfigMap, Object, ObjectMeta};
use rpc::v1::{
    AgentMessage, ApplyItem, ApplyRequest, BackupPart, CarryUp, CreateServiceAccountTokenRequest,
    CreateTokenRequest, DeleteRequest, EvictRequest, ExecInput, ExecStart, GetRequest, HistoryRequest,
    ImportInput, ImportStart, IssueCertificateRequest, JoinNodeRequest, ListRequest, LogsRequest, PodRef,
    PortForwardInput, PortForwardStart, ProxyInput, ProxyStart, RemoveMemberRequest, ReviewAccessRequest,
    RevokeCertificatesRequest, RevokeTokenRequest, RollbackRequest, ScaleRequest, SetSchedulableRequest,
    UndoRequest, WatchRequest, carry_up, exec_input, import_input, port_forward_input, proxy_input,
};

use super::{AllowedCallers, binding};
use crate::tests::cluster::key;

/// Rows of service, method, request and allowed callers. A method may have several rows.
pub(super) fn table() -> Vec<(&'static str, &'static str, Vec<u8>, AllowedCallers)> {
    let some_key = |kind: &str| Some(key(kind, "default", "absent"));
    let delete = |kind: &str| {
        bytes(DeleteRequest {
            targets: vec![DeleteOp {
                key: some_key(kind),
                ..Default::default()
            }],
            ..Default::default()
        })
    };
    let review = |user: &str| {
        bytes(ReviewAccessRequest {
            verb: "get".to_owned(),
            resource: "pods".to_owned(),
            user: user.to_owned(),
            ..Default::default()
        })
    };
    let token = |role: &str| {
        bytes(CreateTokenRequest {
            role: role.to_owned(),
            ..Default::default()
        })
    };
    let account_token = |namespace: &str| {
        bytes(CreateServiceAccountTokenRequest {
            namespace: namespace.to_owned(),
            name: "absent".to_owned(),
            ..Default::default()
        })
    };
    let exec = exec_input::Input::Start(ExecStart {
        pod: Some(missing_pod_ref()),
        command: vec!["true".to_owned()],
        ..Default::default()
    });
    let forward = port_forward_input::Input::Start(PortForwardStart {
        pod: Some(missing_pod_ref()),
        port: 80,
    });
    let proxy = proxy_input::Input::Start(ProxyStart {
        kind: "Pod".to_owned(),
        namespace: missing_pod_ref().namespace,
        name: missing_pod_ref().name,
        method: "POST".to_owned(),
        path: "/".to_owned(),
        ..Default::default()
    });
    let import = import_input::Input::Start(ImportStart::default());
    let too_many_labels = (0..100).map(|number| (number.to_string(), String::new()));
    vec![
        (
            "Api",
            "Apply",
            apply(config("a")),
            AllowedCallers::NamespaceAdmins,
        ),
        (
            "Api",
            "Apply",
            apply(binding("more", "view", "friend")),
            AllowedCallers::NamespaceAdmins,
        ),
        (
            "Api",
            "Apply",
            apply(binding("root", "cluster-admin", "friend")),
            AllowedCallers::Admins,
        ),
        ("Api", "Get", get("Pod", "default"), AllowedCallers::Readers),
        (
            "Api",
            "Get",
            get("Secret", "default"),
            AllowedCallers::NamespaceAdmins,
        ),
        ("Api", "Get", get("Pod", "other"), AllowedCallers::Admins),
        ("Api", "Get", get("Node", ""), AllowedCallers::Admins),
        ("Api", "List", list("Pod", "default"), AllowedCallers::Readers),
        ("Api", "List", list("Pod", ""), AllowedCallers::Admins),
        (
            "Api",
            "List",
            list("Secret", "default"),
            AllowedCallers::NamespaceAdmins,
        ),
        ("Api", "Watch", watch("Pod", "default"), AllowedCallers::Readers),
        ("Api", "Watch", watch("Pod", ""), AllowedCallers::Admins),
        (
            "Api",
            "Watch",
            watch("Secret", "default"),
            AllowedCallers::NamespaceAdmins,
        ),
        (
            "Api",
            "Delete",
            delete("ConfigMap"),
            AllowedCallers::NamespaceAdmins,
        ),
        ("Api", "Delete", delete("Node"), AllowedCallers::Admins),
        (
            "Api",
            "Scale",
            bytes(ScaleRequest {
                key: some_key("Deployment"),
                ..Default::default()
            }),
            AllowedCallers::NamespaceAdmins,
        ),
        (
            "Api",
            "Evict",
            bytes(EvictRequest {
                pod: Some(Evict {
                    pod: some_key("Pod"),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            AllowedCallers::NamespaceAdmins,
        ),
        (
            "Api",
            "BindPod",
            bytes(rpc::v1::BindPodRequest {
                binding: Some(Bind {
                    pod: some_key("Pod"),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            AllowedCallers::Admins,
        ),
        // The request has the same fields as a list request.
        ("Api", "Top", list("Pod", "default"), AllowedCallers::Readers),
        ("Api", "Top", list("Pod", ""), AllowedCallers::Admins),
        (
            "Api",
            "RouteMetrics",
            route_metrics("default"),
            AllowedCallers::Readers,
        ),
        ("Api", "RouteMetrics", route_metrics(""), AllowedCallers::Admins),
        (
            "Api",
            "ListSnapshots",
            bytes(rpc::v1::ListSnapshotsRequest {
                namespace: "default".to_owned(),
                ..Default::default()
            }),
            AllowedCallers::Readers,
        ),
        ("Api", "ListSnapshots", Vec::new(), AllowedCallers::Admins),
        (
            "Api",
            "Simulate",
            simulate(Some(config("a"))),
            AllowedCallers::NamespaceAdmins,
        ),
        ("Api", "Simulate", simulate(None), AllowedCallers::Admins),
        (
            "Api",
            "ControlRollout",
            bytes(rpc::v1::ControlRolloutRequest {
                key: some_key("Deployment"),
                action: "Promote".to_owned(),
                revision: String::new(),
            }),
            AllowedCallers::NamespaceAdmins,
        ),
        (
            "Api",
            "RolloutLogs",
            get("Deployment", "default"),
            AllowedCallers::Readers,
        ),
        (
            "Api",
            "SetSchedulable",
            bytes(SetSchedulableRequest {
                nodes: vec!["n1".to_owned()],
                unschedulable: false,
            }),
            AllowedCallers::Admins,
        ),
        (
            "Api",
            "Rollback",
            bytes(RollbackRequest {
                key: some_key("Deployment"),
                revision: 0,
            }),
            AllowedCallers::NamespaceAdmins,
        ),
        (
            "Api",
            "History",
            bytes(HistoryRequest {
                key: some_key("Deployment"),
                revision: 0,
            }),
            AllowedCallers::Readers,
        ),
        (
            "Api",
            "History",
            bytes(HistoryRequest {
                key: some_key("Secret"),
                revision: 0,
            }),
            AllowedCallers::NamespaceAdmins,
        ),
        (
            "Api",
            "Undo",
            bytes(UndoRequest {
                key: some_key("Deployment"),
                ..Default::default()
            }),
            AllowedCallers::NamespaceAdmins,
        ),
        ("Api", "Why", get("Pod", "default"), AllowedCallers::Readers),
        (
            "Api",
            "Why",
            get("Secret", "default"),
            AllowedCallers::NamespaceAdmins,
        ),
        (
            "Api",
            "Logs",
            bytes(LogsRequest {
                pod: Some(missing_pod_ref()),
                ..Default::default()
            }),
            AllowedCallers::Readers,
        ),
        (
            "Api",
            "Exec",
            bytes(ExecInput { input: Some(exec) }),
            AllowedCallers::NamespaceAdmins,
        ),
        (
            "Api",
            "PortForward",
            bytes(PortForwardInput { input: Some(forward) }),
            AllowedCallers::NamespaceAdmins,
        ),
        (
            "Api",
            "Proxy",
            bytes(ProxyInput { input: Some(proxy) }),
            AllowedCallers::NamespaceAdmins,
        ),
        ("Api", "ListAggregatedApis", Vec::new(), AllowedCallers::Users),
        (
            "Api",
            "Inspect",
            bytes(missing_pod_ref()),
            AllowedCallers::Readers,
        ),
        (
            "Api",
            "Diagnose",
            bytes(rpc::v1::DiagnoseRequest {
                pod: Some(missing_pod_ref()),
                ..Default::default()
            }),
            AllowedCallers::Readers,
        ),
        (
            "Api",
            "Describe",
            bytes(missing_pod_ref()),
            AllowedCallers::Readers,
        ),
        (
            "Api",
            "ImportImage",
            bytes(ImportInput { input: Some(import) }),
            AllowedCallers::Admins,
        ),
        ("Api", "ListImages", Vec::new(), AllowedCallers::Admins),
        (
            "Api",
            "ImportVolume",
            volume_import(),
            AllowedCallers::NamespaceAdmins,
        ),
        (
            "Api",
            "UsageHistory",
            bytes(missing_pod_ref()),
            AllowedCallers::Readers,
        ),
        ("Api", "CreateToken", token("node"), AllowedCallers::Admins),
        ("Api", "CreateToken", token("member"), AllowedCallers::Admins),
        (
            "Api",
            "CreateServiceAccountToken",
            account_token("default"),
            AllowedCallers::NamespaceAdmins,
        ),
        (
            "Api",
            "CreateServiceAccountToken",
            account_token("other"),
            AllowedCallers::Admins,
        ),
        ("Api", "ListTokens", Vec::new(), AllowedCallers::Admins),
        (
            "Api",
            "RevokeToken",
            bytes(RevokeTokenRequest {
                id: "absent".to_owned(),
            }),
            AllowedCallers::Admins,
        ),
        (
            "Api",
            "RevokeCertificates",
            bytes(RevokeCertificatesRequest {
                identity: "nobody".to_owned(),
            }),
            AllowedCallers::Admins,
        ),
        ("Api", "ListRevocations", Vec::new(), AllowedCallers::Admins),
        ("Api", "RenewCertificate", Vec::new(), AllowedCallers::Users),
        ("Api", "RotateCa", Vec::new(), AllowedCallers::Admins),
        ("Api", "SetNodeLease", Vec::new(), AllowedCallers::Admins),
        ("Api", "Members", Vec::new(), AllowedCallers::Admins),
        (
            "Api",
            "RemoveMember",
            bytes(RemoveMemberRequest {
                name: "absent".to_owned(),
                force: false,
            }),
            AllowedCallers::Admins,
        ),
        ("Api", "Backup", Vec::new(), AllowedCallers::Admins),
        (
            "Api",
            "Restore",
            bytes(BackupPart::default()),
            AllowedCallers::Admins,
        ),
        ("Api", "Version", Vec::new(), AllowedCallers::Users),
        (
            "Api",
            "IssueCertificate",
            bytes(IssueCertificateRequest {
                name: "friend".to_owned(),
                ..Default::default()
            }),
            AllowedCallers::Admins,
        ),
        ("Api", "ReviewAccess", review(""), AllowedCallers::Users),
        ("Api", "ReviewAccess", review("friend"), AllowedCallers::Admins),
        ("Api", "RecordEvent", Vec::new(), AllowedCallers::Admins),
        ("Api", "ReviewRules", Vec::new(), AllowedCallers::Users),
        ("Api", "ReviewToken", Vec::new(), AllowedCallers::Admins),
        ("Api", "WhoAmI", Vec::new(), AllowedCallers::Users),
        (
            "Join",
            "JoinNode",
            bytes(JoinNodeRequest {
                labels: too_many_labels.collect(),
                ..Default::default()
            }),
            AllowedCallers::Anybody,
        ),
        ("Join", "JoinMember", Vec::new(), AllowedCallers::Anybody),
        (
            "Node",
            "Session",
            bytes(AgentMessage::default()),
            AllowedCallers::Nodes,
        ),
        (
            "Node",
            "Carry",
            bytes(CarryUp {
                frame: Some(carry_up::Frame::CallId("absent".to_owned())),
            }),
            AllowedCallers::Nodes,
        ),
        ("Node", "Renew", Vec::new(), AllowedCallers::Nodes),
        ("Node", "PodToken", Vec::new(), AllowedCallers::Nodes),
        ("Node", "ServingCertificate", Vec::new(), AllowedCallers::Nodes),
        ("Node", "ReviewScrape", Vec::new(), AllowedCallers::Nodes),
        ("Node", "ReadyPeers", Vec::new(), AllowedCallers::Nodes),
        ("Node", "ReportCsi", Vec::new(), AllowedCallers::Nodes),
        ("Node", "GetCsiVolume", Vec::new(), AllowedCallers::Nodes),
        ("Node", "ReportExpansion", Vec::new(), AllowedCallers::Nodes),
        ("Raft", "Append", Vec::new(), AllowedCallers::Members),
        ("Raft", "Vote", Vec::new(), AllowedCallers::Members),
        ("Raft", "PreVote", Vec::new(), AllowedCallers::Members),
        ("Raft", "Transfer", Vec::new(), AllowedCallers::Members),
        ("Raft", "Snapshot", Vec::new(), AllowedCallers::Members),
        ("Raft", "Propose", Vec::new(), AllowedCallers::Members),
        ("Raft", "ReadIndex", Vec::new(), AllowedCallers::Members),
        ("Raft", "ChangeMembers", Vec::new(), AllowedCallers::Members),
        ("Raft", "Progress", Vec::new(), AllowedCallers::Members),
        ("Relay", "RenewLeases", Vec::new(), AllowedCallers::Members),
        ("Relay", "Barrier", Vec::new(), AllowedCallers::Members),
        ("Relay", "Call", Vec::new(), AllowedCallers::Members),
        ("Relay", "RecordEvents", Vec::new(), AllowedCallers::Members),
        ("Relay", "Usage", Vec::new(), AllowedCallers::Members),
        ("Relay", "FetchCa", Vec::new(), AllowedCallers::Members),
    ]
}

fn bytes(message: impl Message) -> Vec<u8> {
    message.encode_to_vec()
}

fn config(name: &str) -> Object {
    object::from(ConfigMap {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    })
}

fn apply(object: Object) -> Vec<u8> {
    bytes(ApplyRequest {
        items: vec![ApplyItem {
            object: Some(object),
            ..Default::default()
        }],
        ..Default::default()
    })
}

fn get(kind: &str, namespace: &str) -> Vec<u8> {
    bytes(GetRequest {
        key: Some(key(kind, namespace, "absent")),
        stale: false,
    })
}

fn list(kind: &str, namespace: &str) -> Vec<u8> {
    bytes(ListRequest {
        kind: kind.to_owned(),
        namespace: namespace.to_owned(),
        ..Default::default()
    })
}

fn watch(kind: &str, namespace: &str) -> Vec<u8> {
    bytes(WatchRequest {
        kind: kind.to_owned(),
        namespace: namespace.to_owned(),
        ..Default::default()
    })
}

/// A reference to a nonexistent pod, for which an authorized caller gets NOT_FOUND.
fn volume_import() -> Vec<u8> {
    let start = rpc::v1::volume_import_input::Input::Start(rpc::v1::VolumeImportStart {
        namespace: "default".to_owned(),
        claim: "absent".to_owned(),
        ..Default::default()
    });
    bytes(rpc::v1::VolumeImportInput { input: Some(start) })
}

fn missing_pod_ref() -> PodRef {
    PodRef {
        namespace: "default".to_owned(),
        name: "absent".to_owned(),
        container: String::new(),
    }
}

/// Simulates the apply of an object, or else the loss of each node.
fn simulate(object: Option<Object>) -> Vec<u8> {
    bytes(rpc::v1::SimulateRequest {
        each_node: object.is_none(),
        apply: object.map(|object| ApplyRequest {
            items: vec![ApplyItem {
                object: Some(object),
                ..Default::default()
            }],
            ..Default::default()
        }),
        ..Default::default()
    })
}

fn route_metrics(namespace: &str) -> Vec<u8> {
    let request = rpc::v1::RouteMetricsRequest {
        kind: "Ingress".to_owned(),
        namespace: namespace.to_owned(),
        name: String::new(),
    };
    request.encode_to_vec()
}
