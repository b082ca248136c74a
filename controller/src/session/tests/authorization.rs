//! The authorization matrix: makes every RPC of every service as each identity, over TLS to a complete member.

use std::collections::BTreeSet;
use std::time::Duration;

use model::{Kind, object};
use prost_reflect::DescriptorPool;
use proto::Message;
use proto::state::v1::{Bind, DeleteOp, Evict};
use proto::v1::{ConfigMap, Object, ObjectMeta, RoleBinding, RoleRef, ServiceAccount, Subject as Bound};
use rpc::v1::{
    AgentMessage, ApplyItem, ApplyRequest, BackupPart, CarryUp, CreateServiceAccountTokenRequest,
    CreateTokenRequest, DeleteRequest, EvictRequest, ExecInput, ExecStart, GetRequest, HistoryRequest,
    ImportInput, ImportStart, IssueCertificateRequest, JoinNodeRequest, ListRequest, LogsRequest, PodRef,
    PortForwardInput, PortForwardStart, ProxyInput, ProxyStart, RemoveMemberRequest, ReviewAccessRequest,
    RevokeCertificatesRequest, RevokeTokenRequest, RollbackRequest, ScaleRequest, SetSchedulableRequest,
    UndoRequest, WatchRequest, carry_up, exec_input, import_input, port_forward_input, proxy_input,
};
use tonic::client::Grpc;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::cluster::{Controller, cluster, key, meta};
use crate::api::guard::wire::tests::integration::RawCodec;
use crate::security::account_token::Claims;
use crate::security::ca::{ADMIN_CERT_LIFETIME, Authority, Subject};
use crate::security::unix_now;

/// Generous enough for a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The identity of a test client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    /// No certificate.
    Anonymous,
    /// An administrator's certificate from another cluster's CA.
    WrongCa,
    /// An expired administrator's certificate.
    Expired,
    Node,
    /// A user without any role binding.
    UnboundUser,
    /// A ServiceAccount with a valid token and the same role as the reader.
    Account,
    /// The same ServiceAccount with a token that another cluster signed.
    ForgedToken,
    /// Bound to `view` in the namespace default.
    Reader,
    /// Bound to `admin` in the namespace default.
    NamespaceAdmin,
    Admin,
}

const EVERYBODY: [Caller; 10] = [
    Caller::Anonymous,
    Caller::WrongCa,
    Caller::Expired,
    Caller::Node,
    Caller::UnboundUser,
    Caller::Account,
    Caller::ForgedToken,
    Caller::Reader,
    Caller::NamespaceAdmin,
    Caller::Admin,
];

/// The identities that may make a call.
#[derive(Clone, Copy, Debug)]
enum AllowedCallers {
    /// Every client that can connect, because the call checks a join token.
    Anybody,
    /// Every client with a user certificate or a ServiceAccount token.
    Users,
    Readers,
    NamespaceAdmins,
    Admins,
    Nodes,
    /// Controllers; none of the test identities.
    Members,
}

impl AllowedCallers {
    fn include(self, who: Caller) -> bool {
        let rank = match who {
            // The TLS handshake fails.
            Caller::WrongCa | Caller::Expired => return false,
            Caller::Anonymous | Caller::ForgedToken => return matches!(self, AllowedCallers::Anybody),
            Caller::Node => return matches!(self, AllowedCallers::Anybody | AllowedCallers::Nodes),
            Caller::UnboundUser => 0,
            Caller::Reader | Caller::Account => 1,
            Caller::NamespaceAdmin => 2,
            Caller::Admin => 3,
        };
        match self {
            AllowedCallers::Anybody => true,
            AllowedCallers::Users => true,
            AllowedCallers::Readers => rank >= 1,
            AllowedCallers::NamespaceAdmins => rank >= 2,
            AllowedCallers::Admins => rank >= 3,
            AllowedCallers::Nodes | AllowedCallers::Members => false,
        }
    }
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

fn binding(name: &str, role: &str, user: &str) -> Object {
    object::from(RoleBinding {
        metadata: meta(name),
        role_ref: Some(RoleRef {
            api_group: model::default::RBAC_GROUP.to_owned(),
            kind: "ClusterRole".to_owned(),
            name: role.to_owned(),
        }),
        subjects: vec![Bound {
            kind: "User".to_owned(),
            api_group: model::default::RBAC_GROUP.to_owned(),
            name: user.to_owned(),
            namespace: String::new(),
        }],
        ..Default::default()
    })
}

/// A reference to a nonexistent pod, for which an authorized caller gets NOT_FOUND.
fn missing_pod_ref() -> PodRef {
    PodRef {
        namespace: "default".to_owned(),
        name: "absent".to_owned(),
        container: String::new(),
    }
}

fn route_metrics(namespace: &str) -> Vec<u8> {
    let request = rpc::v1::RouteMetricsRequest {
        kind: "Ingress".to_owned(),
        namespace: namespace.to_owned(),
        name: String::new(),
    };
    request.encode_to_vec()
}

/// Rows of service, method, request and allowed callers. A method may have several rows.
fn table() -> Vec<(&'static str, &'static str, Vec<u8>, AllowedCallers)> {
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

/// A connection to one of the member's ports.
fn channel(ca: &Authority, address: &str, who: Caller) -> Channel {
    let user = |name: &str| Subject::User {
        name: name.to_owned(),
        groups: Vec::new(),
        life: Duration::from_secs(3600),
    };
    let admin = Subject::Admin {
        name: "root".to_owned(),
    };
    let now = unix_now();
    let issue = |ca: &Authority, subject: &Subject, at: u64| Some(ca.issue(subject, at).unwrap());
    let issued = match who {
        Caller::Anonymous | Caller::Account | Caller::ForgedToken => None,
        Caller::WrongCa => issue(&Authority::generate("other", now).unwrap(), &admin, now),
        Caller::Expired => issue(ca, &admin, now - 2 * ADMIN_CERT_LIFETIME.as_secs()),
        Caller::Node => issue(
            ca,
            &Subject::Node {
                name: "n1".to_owned(),
            },
            now,
        ),
        Caller::UnboundUser => issue(ca, &user("stranger"), now),
        Caller::Reader => issue(ca, &user("reader"), now),
        Caller::NamespaceAdmin => issue(ca, &user("lead"), now),
        Caller::Admin => issue(ca, &admin, now),
    };
    let identity = issued
        .as_ref()
        .map(|issued| (issued.certificate.as_str(), issued.key.as_str()));
    rpc::tls::channel(&[address.to_owned()], ca.certificate(), identity).unwrap()
}

/// Whether a call passed authentication and authorization.
fn was_authorized(answer: Result<(), &Status>) -> bool {
    match answer {
        Ok(()) => true,
        // The connection, not the call, was refused.
        Err(status) if std::error::Error::source(status).is_some() => false,
        Err(status) => !matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied),
    }
}

/// Returns the bearer token of an identity, if it has one.
fn token(ca: &Authority, state: &state::State, who: Caller) -> Option<AsciiMetadataValue> {
    let now = unix_now();
    let other = Authority::generate("other", now).unwrap();
    let key = match who {
        Caller::Account => ca.account_key(),
        Caller::ForgedToken => other.account_key(),
        _ => return None,
    };
    let claims = Claims::new(state, "default", "robot", None, 3600, now).unwrap();
    Some(format!("Bearer {}", key.sign(&claims)).parse().unwrap())
}

async fn call(
    channel: Channel,
    token: Option<&AsciiMetadataValue>,
    path: &str,
    request: Vec<u8>,
) -> Result<(), Status> {
    let mut client = Grpc::new(channel);
    client
        .ready()
        .await
        .map_err(|cause| Status::from_error(Box::new(cause)))?;
    let mut request = Request::new(tokio_stream::iter([request]));
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", token.clone());
    }
    let path = path.parse().unwrap();
    let calling = client.streaming(request, path, RawCodec);
    let answer = tokio::time::timeout(TIMEOUT, calling).await.expect("an answer");
    answer.map(|_| ())
}

/// A member that has its default roles, with a reader and an administrator of the namespace default.
async fn cluster_with_users() -> (std::sync::Arc<Authority>, Vec<Controller>) {
    let (ca, controllers) = cluster(1).await;
    let controller = &controllers[0];
    let roles = |state: &state::State| state.get(&object::make_key(Kind::ClusterRole, "", "view"));
    controller.wait_until("the default roles are made", roles).await;
    controller.put(binding("reader", "view", "reader")).await;
    controller.put(binding("lead", "admin", "lead")).await;
    let robot = ServiceAccount {
        metadata: meta("robot"),
        ..Default::default()
    };
    controller.put(object::from(robot)).await;
    let of_robot = RoleBinding {
        subjects: vec![Bound {
            kind: "ServiceAccount".to_owned(),
            name: "robot".to_owned(),
            namespace: "default".to_owned(),
            ..Default::default()
        }],
        ..object::into(binding("robot", "view", "")).unwrap()
    };
    controller.put(object::from(of_robot)).await;
    (ca, controllers)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_rpc_authorizes_exactly_the_expected_identities() {
    let table = table();
    let pool = DescriptorPool::decode(rpc::DESCRIPTORS).unwrap();
    let calls: BTreeSet<(String, String)> = pool
        .services()
        .flat_map(|service| {
            let methods: Vec<_> = service.methods().collect();
            methods
                .into_iter()
                .map(move |method| (service.name().to_owned(), method.name().to_owned()))
        })
        .collect();
    let rows: BTreeSet<(String, String)> = table
        .iter()
        .map(|(service, method, ..)| ((*service).to_owned(), (*method).to_owned()))
        .collect();
    assert_eq!(calls, rows, "each call of the schema needs a row");

    let (ca, controllers) = cluster_with_users().await;
    let controller = &controllers[0];
    let peers = controller.member().peer_address;
    let mut wrong = Vec::new();
    for who in EVERYBODY {
        let (to_api, to_peers) = (channel(&ca, &controller.api, who), channel(&ca, &peers, who));
        let token = token(&ca, &controller.node.local_state(), who);
        for (service, method, request, may) in &table {
            let channel = match *service {
                "Raft" | "Relay" => &to_peers,
                _ => &to_api,
            };
            let path = format!("/bulkhead.rpc.v1.{service}/{method}");
            let answer = call(channel.clone(), token.as_ref(), &path, request.clone()).await;
            let found = was_authorized(answer.as_ref().map(|_| ()));
            if found != may.include(who) {
                wrong.push(format!("{service}.{method} as {who:?}: {may:?} may; {answer:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
