//! The authorization matrix: makes every RPC of every service as each identity, over TLS to a complete member.

mod table;

use std::collections::BTreeSet;
use std::time::Duration;

use host::clock::unix_now;
use identity::account_token::Claims;
use identity::ca::{ADMIN_CERT_LIFETIME, Authority, Subject};
use model::{Kind, object};
use prost_reflect::DescriptorPool;
use proto::v1::{Object, RoleBinding, RoleRef, ServiceAccount, Subject as Bound};
use testkit::TIMEOUT;
use tonic::client::Grpc;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::cluster::{Controller, cluster, meta};
use super::raw_codec::RawCodec;
use table::table;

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
