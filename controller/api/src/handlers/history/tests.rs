//! The revision that an undo restores, and the information that the history reveals.

use proto::state::v1::operation::Operation as Op;
use proto::v1::{ConfigMap, ObjectMeta, Secret};
use rpc::v1::ApplyRequest;
use rpc::v1::api_server::Api;
use testkit::eventually_true;
use testkit_state::TestState;

use super::*;
use crate::tests::service::{TestMember, admin_request, request_as};

struct Cluster(TestState);

impl Cluster {
    fn new() -> Self {
        let mut state = TestState::new(1_000);
        state.now_ms = 2_000;
        Self(state)
    }

    /// Applies one operation and returns the new revision.
    fn write(&mut self, actor: &str, operation: Op) -> u64 {
        self.0
            .execute_as(actor, "apply", testkit_state::transaction([operation]));
        self.0.revision()
    }

    fn undo(&mut self, request: &UndoRequest) -> Result<u64, Status> {
        let (decision, revision) = admit_undo(&self.0, request, "undo")?;
        self.0
            .execute_as("bob", "apply", Body::Transaction(decision.transaction));
        Ok(revision)
    }

    fn value(&self) -> Option<String> {
        let object = self.0.get(&key())?;
        object::into::<ConfigMap>(object)?.data.remove("key")
    }
}

fn key() -> Key {
    object::make_key(model::Kind::ConfigMap, "default", "a")
}

fn put_config_map(value: &str) -> Op {
    let meta = ObjectMeta {
        name: "a".to_owned(),
        namespace: "default".to_owned(),
        uid: "uid-a".to_owned(),
        ..Default::default()
    };
    let map = ConfigMap {
        metadata: Some(meta),
        data: [("key".to_owned(), value.to_owned())].into(),
        ..Default::default()
    };
    testkit_state::put(object::from(map))
}

fn delete() -> Op {
    testkit_state::delete(model::Kind::ConfigMap, "a")
}

fn undo_last_change() -> UndoRequest {
    UndoRequest {
        key: Some(key()),
        ..Default::default()
    }
}

#[test]
fn undo_reverts_the_last_change_including_an_undo() {
    let mut cluster = Cluster::new();
    let first = cluster.write("ada", put_config_map("1"));
    let second = cluster.write("ada", put_config_map("2"));
    assert_eq!(cluster.undo(&undo_last_change()).unwrap(), first);
    assert_eq!(cluster.value().as_deref(), Some("1"));
    assert_eq!(cluster.undo(&undo_last_change()).unwrap(), second);
    assert_eq!(cluster.value().as_deref(), Some("2"));
    let history = history_entries(&cluster.0.history(&key()));
    let history: Vec<_> = history
        .iter()
        .map(|it| (it.actor.as_str(), it.what.as_str(), it.paths.join(" ")))
        .collect();
    assert_eq!(
        history,
        [
            ("ada", "created", String::new()),
            ("ada", "changed", "data[key]".to_owned()),
            ("bob", "changed", "data[key]".to_owned()),
            ("bob", "changed", "data[key]".to_owned())
        ]
    );
}

#[test]
fn undo_by_revision_needs_the_latest_change_of_the_object() {
    let mut cluster = Cluster::new();
    let first = cluster.write("ada", put_config_map("1"));
    let second = cluster.write("ada", put_config_map("2"));
    cluster.write("ada", put_config_map("3"));
    let of = |revision| UndoRequest {
        revision,
        ..Default::default()
    };
    let refused = cluster.undo(&of(second)).unwrap_err();
    assert!(
        refused.message().contains("--to-revision"),
        "{}",
        refused.message()
    );
    assert_eq!(cluster.undo(&of(second + 1)).unwrap(), second);
    assert_eq!(cluster.undo(&of(99)).unwrap_err().code(), Code::NotFound);
    let to = UndoRequest {
        to_revision: first,
        ..undo_last_change()
    };
    assert_eq!(cluster.undo(&to).unwrap(), first);
    assert_eq!(cluster.value().as_deref(), Some("1"));
}

#[test]
fn undoing_a_deletion_recreates_the_object_with_a_new_uid() {
    let mut cluster = Cluster::new();
    let first = cluster.write("ada", put_config_map("1"));
    let deleted = cluster.write("ada", delete());
    assert_eq!(cluster.value(), None);
    let to_nothing = UndoRequest {
        to_revision: deleted,
        ..undo_last_change()
    };
    assert!(cluster.undo(&to_nothing).is_err());
    assert_eq!(cluster.undo(&undo_last_change()).unwrap(), first);
    assert_eq!(cluster.value().as_deref(), Some("1"));
    let uid = object::meta(&cluster.0.get(&key()).unwrap()).uid.clone();
    assert_ne!(uid, "uid-a");
}

#[test]
fn undo_does_not_repeat_a_volume_restore() {
    let mut cluster = Cluster::new();
    let level = proto::state::v1::RaiseLevel {
        level: state::SCHEMA_LEVEL,
    };
    cluster.0.execute_as("", "", Body::RaiseLevel(level));
    let manifest = "{apiVersion: storage.bulkhead.io/v1, kind: VolumeRestore, metadata: {name: r}, spec: {claimName: db}}";
    let mut restore = testkit_state::parse_all(manifest).remove(0);
    object::meta_mut(&mut restore).uid = "uid-r".to_owned();
    let request = UndoRequest {
        key: Some(object::key(&restore)),
        ..Default::default()
    };
    cluster.write("ada", testkit_state::put(restore));
    cluster.write("ada", testkit_state::delete(model::Kind::VolumeRestore, "r"));
    let refused = cluster.undo(&request).unwrap_err();
    assert!(refused.message().contains("run it again"), "{refused}");
}

#[test]
fn undo_without_an_earlier_revision_fails() {
    let mut cluster = Cluster::new();
    assert_eq!(
        cluster.undo(&undo_last_change()).unwrap_err().code(),
        Code::NotFound
    );
    cluster.write("ada", put_config_map("1"));
    let refused = cluster.undo(&undo_last_change()).unwrap_err();
    assert!(
        refused.message().contains("ctl delete configmap/a"),
        "{}",
        refused.message()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_by_revision_does_not_reveal_forbidden_objects() {
    let one = TestMember::new().await;
    let secret = Secret {
        metadata: Some(ObjectMeta {
            name: "db".to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let item = ApplyItem {
        object: Some(object::from(secret)),
        ..Default::default()
    };
    let request = ApplyRequest {
        items: vec![item],
        ..Default::default()
    };
    let created = one
        .service
        .apply(admin_request(request))
        .await
        .unwrap()
        .into_inner();
    for revision in [created.revision, created.revision + 1] {
        let request = UndoRequest {
            revision,
            ..Default::default()
        };
        let refused = one
            .service
            .undo(request_as("ann", &[], request))
            .await
            .unwrap_err();
        let unknown = change_not_found(revision);
        assert_eq!(
            (refused.code(), refused.message(), refused.details()),
            (unknown.code(), unknown.message(), unknown.details())
        );
    }
    // The audit log still records the denied access.
    let audit = one.directory().join("audit/audit.log");
    let noted = "user ann may not get secrets db";
    let is_logged = || std::fs::read_to_string(&audit).unwrap().contains(noted);
    eventually_true("the audit entry of the denied access", is_logged).await;
}

#[test]
fn history_shows_secret_keys_without_values() {
    let secret = Secret {
        data: [("password".to_owned(), b"hunter2".to_vec())].into(),
        ..Default::default()
    };
    let shown = model::write::yaml(&redact_secret_values(object::from(secret)));
    assert!(
        shown.contains("password") && !shown.contains("aHVudGVyMg"),
        "{shown}"
    );
}
