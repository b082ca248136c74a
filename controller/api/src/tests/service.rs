//! The gRPC API on a real single-member cluster with its Raft log on disk. Other API tests use this fixture too.

use std::time::Duration;

use futures_util::stream::BoxStream;
use host::clock::unix_now;
use host::new_uuid;
use identity::authorities::Authorities;
use identity::ca::{Authority, NODE_CERT_LIFETIME, Subject};
use identity::listen::accept;
use identity::member_certificate::{ClientAuth, ReloadableCertificate};
use identity::principal::{ADMINS, Identity};
use identity::revocations::RevocationList;
use model::{Kind, object};
use nodes::process_metrics::ProcessMetrics;
use proto::state::v1::{ClusterSettings, DeleteOp, RaiseLevel, command};
use proto::v1::{ConfigMap, Object, ObjectMeta};
use raft::store::Disk;
use raft::store::os::OsDir;
use raft::{Member, NodeConfig};
use rpc::tls::CONTROLLER_NAME;
use rpc::v1::api_client::ApiClient;
use rpc::v1::api_server::Api;
use rpc::v1::{
    ApplyItem, ApplyRequest, ApplyResponse, CreateTokenRequest, DeleteRequest, DeleteResponse, GetRequest,
    HistoryRequest, ListRequest, ListResponse, ListTokensRequest, MembersRequest, RevokeTokenRequest,
    VersionRequest, WatchEvent, WatchRequest,
};
use seal::{Key, Keys};
use state::SCHEMA_LEVEL;
use testkit::{TIMEOUT, eventually};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_stream::StreamExt;
use tonic::transport::{Channel, Server};
use tonic::{Code, Request, Response};

use crate::*;

/// Builds a request with the identity that the guard would set.
pub(crate) fn request_as<T>(name: &str, groups: &[&str], message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(Identity::User {
        name: name.to_owned(),
        groups: groups.iter().map(|group| (*group).to_owned()).collect(),
    });
    request
}

pub(crate) fn admin_request<T>(message: T) -> Request<T> {
    request_as("admin", &[ADMINS], message)
}

pub(crate) struct TestMember {
    pub(crate) service: Service,
    authority: Arc<Authority>,
    authorities: Authorities,
    live: ReloadableCertificate,
    _running: watch::Sender<bool>,
    tmp: tempfile::TempDir,
}

impl TestMember {
    /// Returns the member's data directory.
    pub(crate) fn directory(&self) -> &std::path::Path {
        self.tmp.path()
    }

    /// Returns the entries that the audit log's thread has written completely.
    pub(crate) fn audit_entries(&self) -> Vec<serde_json::Value> {
        let text = std::fs::read_to_string(self.directory().join("audit/audit.log")).unwrap();
        let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        lines.map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    pub(crate) async fn new() -> Self {
        let tmp = tempfile::tempdir().unwrap();
        let authority = Arc::new(Authority::generate("test", unix_now()).unwrap());
        let subject = Subject::Member {
            id: 1,
            hosts: vec!["127.0.0.1".to_owned()],
        };
        let live = ReloadableCertificate::new(&authority.issue(&subject, unix_now()).unwrap()).unwrap();
        let config = NodeConfig {
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(300), Duration::from_millis(600)),
            segment_bytes: 8 << 20,
            ..NodeConfig::new(1, Keys::new(tmp.path(), vec![Key::generate()]))
        };
        let open = |name: &str| Disk::from(OsDir::open(&tmp.path().join(name)).unwrap());
        let authorities = Authorities::single(&authority);
        let tls = live.client_config(authorities.trust());
        host::simulation::make_strict();
        let node = Node::start(config, open("log"), open("snapshots"), tls)
            .await
            .unwrap();
        let me = Member {
            name: "c1".to_owned(),
            address: "127.0.0.1:7443".to_owned(),
            peer_address: "127.0.0.1:7444".to_owned(),
        };
        node.initialize(me).await.unwrap();
        let (running, stopped) = watch::channel(false);
        let audit = Audit::open(&tmp.path().join("audit"), "c1").unwrap();
        let service = Service::new(Components::new(&node, &authorities), audit, stopped);
        let settings = ClusterSettings {
            cluster_id: "the-cluster".to_owned(),
            ..testkit_state::settings()
        };
        let body = command::Kind::Settings(settings);
        let by = Author {
            actor: String::new(),
            verb: String::new(),
        };
        service.propose(&by, new_uuid(), body).await.unwrap().unwrap();
        Self {
            service,
            authority,
            authorities,
            live,
            _running: running,
            tmp,
        }
    }

    /// Starts a member at the newest schema level.
    pub(crate) async fn at_newest_level() -> Self {
        let one = Self::new().await;
        let by = Author {
            actor: String::new(),
            verb: String::new(),
        };
        let level = SCHEMA_LEVEL;
        let body = command::Kind::RaiseLevel(RaiseLevel { level });
        one.service.propose(&by, new_uuid(), body).await.unwrap().unwrap();
        one
    }

    pub(crate) async fn apply(&self, objects: Vec<Object>, request: &str) -> Result<ApplyResponse, Status> {
        let items = objects.into_iter().map(|object| ApplyItem {
            object: Some(object),
            ..Default::default()
        });
        let request = ApplyRequest {
            items: items.collect(),
            request_id: request.to_owned(),
            ..Default::default()
        };
        self.service
            .apply(admin_request(request))
            .await
            .map(Response::into_inner)
    }

    async fn watch(&self, revision: u64, labels: &str) -> BoxStream<'static, Result<WatchEvent, Status>> {
        let request = WatchRequest {
            kind: "ConfigMap".to_owned(),
            label_selector: labels.to_owned(),
            revision,
            ..Default::default()
        };
        self.service
            .watch(admin_request(request))
            .await
            .unwrap()
            .into_inner()
    }

    async fn list(&self, limit: u32, continue_token: &str) -> Result<ListResponse, Status> {
        let request = ListRequest {
            kind: "ConfigMap".to_owned(),
            namespace: "default".to_owned(),
            limit,
            r#continue: continue_token.to_owned(),
            ..Default::default()
        };
        self.service
            .list(admin_request(request))
            .await
            .map(Response::into_inner)
    }

    async fn get(&self, name: &str) -> Result<Object, Status> {
        let request = GetRequest {
            key: Some(object::make_key(Kind::ConfigMap, "", name)),
            stale: false,
        };
        self.service
            .get(admin_request(request))
            .await
            .map(Response::into_inner)
    }

    async fn delete(&self, name: &str, dry_run: bool) -> Result<DeleteResponse, Status> {
        let request = DeleteRequest {
            targets: vec![DeleteOp {
                key: Some(object::make_key(Kind::ConfigMap, "default", name)),
                ..Default::default()
            }],
            dry_run,
            ..DeleteRequest::default()
        };
        self.service
            .delete(admin_request(request))
            .await
            .map(Response::into_inner)
    }

    pub(crate) async fn client(&self, subject: Option<Subject>) -> ApiClient<Channel> {
        ApiClient::new(self.channel(subject).await)
    }

    /// Connects over TLS, with a client certificate for `subject` if one is given.
    pub(crate) async fn channel(&self, subject: Option<Subject>) -> Channel {
        let issued = subject.map(|subject| self.authority.issue(&subject, unix_now()).unwrap());
        let identity = issued
            .as_ref()
            .map(|issued| (issued.certificate.as_str(), issued.key.as_str()));
        rpc::tls::channel(&[self.serve().await], self.authority.certificate(), identity).unwrap()
    }

    /// Returns the service behind its guard.
    pub(crate) fn routes(&self) -> Routes {
        let server =
            ApiServer::new(self.service.clone()).max_decoding_message_size(guard::wire::MESSAGE_BYTES_MAX);
        let bearers = TokenVerifier::new(self.service.node.clone(), self.authorities.clone());
        let (audit, figures) = (self.service.audit.clone(), ProcessMetrics::default());
        Routes::new(Guard::for_client_api(server, bearers, audit, figures))
    }

    /// Serves the API over TLS and returns its address.
    async fn serve(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let trust = self.authorities.trust();
        let tls = self.live.server_tls(trust, ClientAuth::Optional).unwrap();
        let serving = Server::builder()
            .add_routes(self.routes())
            .serve_with_incoming(accept(
                listener,
                tls,
                16,
                RevocationList::new(self.service.node.revocations()),
            ));
        tokio::spawn(serving);
        address
    }
}

fn config_map(name: &str, value: &str, colour: &str) -> Object {
    object::from(ConfigMap {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            labels: [("colour".to_owned(), colour.to_owned())].into(),
            ..Default::default()
        }),
        data: [("key".to_owned(), value.to_owned())].into(),
        ..Default::default()
    })
}

fn outcomes(response: &ApplyResponse) -> Vec<&str> {
    response
        .results
        .iter()
        .map(|result| result.outcome.as_str())
        .collect()
}

pub(crate) async fn next_event(
    stream: &mut BoxStream<'static, Result<WatchEvent, Status>>,
) -> (String, String) {
    let event = tokio::time::timeout(TIMEOUT, stream.next())
        .await
        .expect("an event arrives");
    let event = event.unwrap().unwrap();
    let name = event.object.map(|object| object::meta(&object).name.clone());
    (event.r#type, name.unwrap_or_default())
}

fn expected_event(happened: &str, name: &str) -> (String, String) {
    (happened.to_owned(), name.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applied_object_can_be_read_listed_watched_and_deleted() {
    let one = TestMember::new().await;
    let mut all = one.watch(0, "").await;
    assert_eq!(next_event(&mut all).await, expected_event("BOOKMARK", ""));
    let response = one
        .apply(
            vec![config_map("a", "1", "red"), config_map("b", "1", "red")],
            "r1",
        )
        .await
        .unwrap();
    assert_eq!(outcomes(&response), ["created", "created"]);
    assert_eq!(next_event(&mut all).await, expected_event("ADDED", "a"));
    assert_eq!(next_event(&mut all).await, expected_event("ADDED", "b"));
    let got = one.get("a").await.unwrap();
    assert_eq!(object::meta(&got).namespace, "default");
    assert!(!object::meta(&got).uid.is_empty());

    // Watch with a label selector from the revision of a list.
    let listed = one.list(0, "").await.unwrap();
    assert_eq!((listed.items.len(), listed.revision), (2, response.revision));
    let mut red = one.watch(listed.revision, "colour=red").await;
    one.apply(vec![config_map("a", "1", "blue")], "r2").await.unwrap();
    assert_eq!(next_event(&mut red).await, expected_event("DELETED", "a"));
    one.apply(vec![config_map("a", "2", "blue")], "r3").await.unwrap();
    one.apply(vec![config_map("a", "2", "red")], "r4").await.unwrap();
    assert_eq!(next_event(&mut red).await, expected_event("ADDED", "a"));

    one.delete("a", true).await.unwrap();
    assert!(one.get("a").await.is_ok(), "a dry run changes nothing");
    one.delete("a", false).await.unwrap();
    assert_eq!(next_event(&mut red).await, expected_event("DELETED", "a"));
    let gone = one.get("a").await.unwrap_err();
    assert_eq!(
        (gone.code(), gone.message()),
        (Code::NotFound, "configmap a not found in namespace default")
    );
    assert_eq!(one.delete("a", false).await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_writes_once_and_a_refusal_changes_nothing() {
    let one = TestMember::new().await;
    let first = one.apply(vec![config_map("a", "1", "red")], "r1").await.unwrap();
    let again = one.apply(vec![config_map("a", "1", "red")], "r1").await.unwrap();
    assert_eq!(first, again);
    let mut nowhere = config_map("lost", "1", "red");
    object::meta_mut(&mut nowhere).namespace = "nowhere".to_owned();
    let refused = one
        .apply(vec![config_map("b", "1", "red"), nowhere], "r2")
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::NotFound);
    assert!(refused.message().contains("nowhere"), "{}", refused.message());
    assert_eq!(one.get("b").await.unwrap_err().code(), Code::NotFound);
    let dry = ApplyRequest {
        items: vec![ApplyItem {
            object: Some(config_map("b", "1", "red")),
            ..Default::default()
        }],
        dry_run: true,
        request_id: "r3".to_owned(),
        ..Default::default()
    };
    let response = one.service.apply(admin_request(dry)).await.unwrap().into_inner();
    assert_eq!(outcomes(&response), ["created"]);
    assert_eq!(one.get("b").await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_with_stale_resource_version_is_a_conflict() {
    let one = TestMember::new().await;
    one.apply(vec![config_map("a", "1", "red")], "r1").await.unwrap();
    let seen = one.get("a").await.unwrap();
    one.apply(vec![config_map("a", "2", "red")], "r2").await.unwrap();
    let delete = async |object: &Object| {
        let request = DeleteRequest {
            targets: vec![DeleteOp {
                key: Some(object::key(object)),
                ..Default::default()
            }],
            resource_version: object::meta(object).resource_version.clone(),
            ..Default::default()
        };
        one.service.delete(admin_request(request)).await
    };
    assert_eq!(delete(&seen).await.unwrap_err().code(), Code::Aborted);
    delete(&one.get("a").await.unwrap()).await.unwrap();
    assert_eq!(one.get("a").await.unwrap_err().code(), Code::NotFound);
}

/// A member's own state may be stale, so only a write, which has preconditions, may rely on it.
#[tokio::test]
async fn apply_without_changes_needs_a_linearizable_read() {
    let one = TestMember::new().await;
    one.apply(vec![config_map("a", "1", "red")], "r1").await.unwrap();
    one.service.node.clone().shutdown().await;
    let mut elsewhere = config_map("b", "1", "red");
    object::meta_mut(&mut elsewhere).namespace = "absent".to_owned();
    for (object, request) in [(config_map("a", "1", "red"), "r2"), (elsewhere, "r3")] {
        let refused = one.apply(vec![object], request).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_applies_to_one_object_all_succeed() {
    let one = Arc::new(TestMember::new().await);
    one.apply(vec![config_map("a", "0", "red")], "").await.unwrap();
    let writers = (0..8).map(|number| {
        let one = one.clone();
        tokio::spawn(async move {
            one.apply(vec![config_map("a", &number.to_string(), "red")], "")
                .await
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paginated_list_stays_at_its_first_revision() {
    let one = TestMember::new().await;
    let maps = (0..5).map(|number| config_map(&format!("m{number}"), "1", "red"));
    one.apply(maps.collect(), "").await.unwrap();
    let first = one.list(2, "").await.unwrap();
    assert_eq!(first.items.len(), 2);
    one.delete("m4", false).await.unwrap();
    let second = one.list(2, &first.r#continue).await.unwrap();
    let third = one.list(2, &second.r#continue).await.unwrap();
    assert_eq!(third.revision, first.revision);
    assert_eq!(object::meta(&third.items[0]).name, "m4");
    assert!(third.r#continue.is_empty());
    let gone = one.list(2, "1:1:default/m1").await.unwrap_err();
    assert_eq!(gone.code(), Code::OutOfRange);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_tokens_are_created_listed_without_hash_and_revoked() {
    let one = TestMember::new().await;
    let request = CreateTokenRequest {
        role: "node".to_owned(),
        ..Default::default()
    };
    let created = one
        .service
        .create_token(admin_request(request))
        .await
        .unwrap()
        .into_inner();
    let text: rpc::token::JoinToken = created.token.parse().unwrap();
    assert_eq!(text.ca_sha256, one.authority.sha256());
    let list = || async {
        let listed = one.service.list_tokens(admin_request(ListTokensRequest {})).await;
        listed.unwrap().into_inner().tokens
    };
    let listed = list().await;
    assert_eq!((listed.len(), listed[0].secret_hash.len()), (1, 0));
    let revoke = || {
        let request = RevokeTokenRequest { id: text.id.clone() };
        one.service.revoke_token(admin_request(request))
    };
    revoke().await.unwrap();
    assert!(list().await.is_empty());
    assert_eq!(revoke().await.unwrap_err().code(), Code::NotFound);
    let members = one
        .service
        .members(admin_request(MembersRequest {}))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(members.cluster_id, "the-cluster");
    assert_eq!(members.members[0].role, "leader");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_listed_and_watched_like_objects() {
    let one = TestMember::new().await;
    one.apply(vec![config_map("a", "1", "red")], "").await.unwrap();
    let about = one.get("a").await.unwrap();
    let event =
        |reason: &str| nodes::events::about(&about, "Normal", reason, "said".to_owned(), "controller", 5_000);
    one.service.events.record(vec![event("One")]);
    let fields = "involvedObject.kind=ConfigMap,involvedObject.name=a";
    let request = ListRequest {
        kind: "Event".to_owned(),
        field_selector: fields.to_owned(),
        ..Default::default()
    };
    let listed = one
        .service
        .list(admin_request(request))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(listed.items.len(), 1);
    let request = WatchRequest {
        kind: "Event".to_owned(),
        namespace: "default".to_owned(),
        field_selector: fields.to_owned(),
        revision: listed.revision,
        ..Default::default()
    };
    let mut watched = one
        .service
        .watch(admin_request(request))
        .await
        .unwrap()
        .into_inner();
    one.service.events.record(vec![event("Two"), event("Two")]);
    assert_eq!(next_event(&mut watched).await.0, "ADDED");
    assert_eq!(next_event(&mut watched).await.0, "MODIFIED");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_users_may_call_the_api() {
    let one = TestMember::new().await;
    let admin = Subject::Admin {
        name: "admin".to_owned(),
    };
    let version = async |subject: Option<Subject>| {
        let mut client = one.client(subject).await;
        client.version(VersionRequest {}).await.map(Response::into_inner)
    };
    assert_eq!(
        version(Some(admin.clone())).await.unwrap().schema_level,
        SCHEMA_LEVEL
    );
    assert_eq!(version(None).await.unwrap_err().code(), Code::Unauthenticated);
    let node = Subject::Node {
        name: "n1".to_owned(),
    };
    assert_eq!(
        version(Some(node)).await.unwrap_err().code(),
        Code::PermissionDenied
    );

    let mut client = one.client(Some(admin)).await;
    let items = vec![ApplyItem {
        object: Some(config_map("wire", "1", "red")),
        ..Default::default()
    }];
    let request = ApplyRequest {
        items,
        ..Default::default()
    };
    let response = client.apply(request).await.unwrap().into_inner();
    assert_eq!(outcomes(&response), ["created"]);
    let request = HistoryRequest {
        key: Some(object::make_key(Kind::ConfigMap, "default", "wire")),
        revision: 0,
    };
    let history = client.history(request).await.unwrap().into_inner().entries;
    let by: Vec<_> = history
        .iter()
        .map(|it| (it.actor.as_str(), it.verb.as_str()))
        .collect();
    assert_eq!(by, [("admin", "apply")], "the name of the certificate");
    let request = WatchRequest {
        kind: "ConfigMap".to_owned(),
        ..Default::default()
    };
    let mut watched = client.watch(request).await.unwrap().into_inner();
    assert_eq!(watched.message().await.unwrap().unwrap().r#type, "ADDED");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_reconnects_with_its_renewed_certificate() {
    let one = TestMember::new().await;
    let node = Subject::Node {
        name: "n1".to_owned(),
    };
    // The first call must arrive before the certificate expires, also on a busy machine.
    let nearly_over = unix_now() + 10 - NODE_CERT_LIFETIME.as_secs();
    let live = ReloadableCertificate::new(&one.authority.issue(&node, nearly_over).unwrap()).unwrap();
    let tls = Arc::new(live.client_config(one.authorities.trust()));
    let channel = rpc::tls::channel_with(&[one.serve().await], tls, CONTROLLER_NAME).unwrap();
    let client = ApiClient::new(channel);
    let until = |code: Code| {
        let mut client = client.clone();
        eventually("the expected status code", async move || {
            let refused = client.version(VersionRequest {}).await.unwrap_err();
            (refused.code() == code).then_some(())
        })
    };
    until(Code::PermissionDenied).await; // authenticated as a node, which may not call the API
    until(Code::Unauthenticated).await;
    live.replace(&one.authority.issue(&node, unix_now()).unwrap())
        .unwrap();
    until(Code::PermissionDenied).await;
}
