//! Backs up one single-member cluster and restores the backup into another.

use identity::ca::Subject;
use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{ConfigMap, Object, ObjectMeta, Secret};
use rpc::v1::api_server::Api;
use rpc::v1::backup_part::Part;
use rpc::v1::{
    ApplyItem, ApplyRequest, BackupEnd, BackupPart, BackupRequest, BackupStart, RestoreResponse, WatchRequest,
};
use state::{REVISION_JUMP, State};
use testkit::{TIMEOUT, eventually};
use tokio_stream::StreamExt;
use tonic::{Code, Response, Status};

use crate::handlers::backup::BACKUPS_MAX;
use crate::tests::service::{TestMember, admin_request};

fn metadata_named(name: &str) -> Option<ObjectMeta> {
    Some(ObjectMeta {
        name: name.to_owned(),
        ..Default::default()
    })
}

fn config_map(name: &str) -> Object {
    object::from(ConfigMap {
        metadata: metadata_named(name),
        data: [("key".to_owned(), "x".repeat(8_000))].into(),
        ..Default::default()
    })
}

async fn apply(one: &TestMember, objects: Vec<Object>) {
    let items = objects.into_iter().map(|object| ApplyItem {
        object: Some(object),
        ..Default::default()
    });
    let request = ApplyRequest {
        items: items.collect(),
        ..Default::default()
    };
    one.service.apply(admin_request(request)).await.unwrap();
}

/// Starts a member with a Secret and enough data for several backup parts.
async fn member_with_data() -> TestMember {
    let one = TestMember::new().await;
    let secret = object::from(Secret {
        metadata: metadata_named("login"),
        data: [("password".to_owned(), b"zq9-hidden-zq9".to_vec())].into(),
        ..Default::default()
    });
    apply(&one, vec![secret]).await;
    for batch in 0..4 {
        apply(
            &one,
            (0..100)
                .map(|number| config_map(&format!("m{batch}-{number}")))
                .collect(),
        )
        .await;
    }
    one
}

async fn backup(one: &TestMember) -> Vec<BackupPart> {
    let response = one.service.backup(admin_request(BackupRequest {})).await.unwrap();
    let parts = response.into_inner().collect::<Vec<_>>();
    let parts = tokio::time::timeout(TIMEOUT, parts).await.unwrap();
    parts.into_iter().collect::<Result<_, _>>().unwrap()
}

async fn restore(one: &TestMember, parts: Vec<BackupPart>) -> Result<RestoreResponse, Status> {
    let admin = Subject::Admin {
        name: "root".to_owned(),
    };
    let mut client = one.client(Some(admin)).await;
    client
        .restore(tokio_stream::iter(parts))
        .await
        .map(Response::into_inner)
}

fn start_of(parts: &[BackupPart]) -> &BackupStart {
    match &parts[0].part {
        Some(Part::Start(start)) => start,
        other => panic!("{other:?}"),
    }
}

fn objects(state: &State) -> Vec<Object> {
    let kinds = [Kind::ConfigMap, Kind::Secret, Kind::Namespace];
    kinds
        .into_iter()
        .flat_map(|kind| state.list(kind, None, None).collect::<Vec<_>>())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_restores_into_another_cluster() {
    let old = member_with_data().await;
    let parts = backup(&old).await;
    assert!(parts.len() > 3, "{} parts", parts.len());
    let start = start_of(&parts).clone();
    let was = old.service.node.local_state();
    assert_eq!(
        (start.cluster_id.as_str(), start.revision),
        ("the-cluster", was.revision())
    );
    let maps = start.counts.iter().find(|of| of.kind == "ConfigMap").unwrap();
    assert_eq!(maps.count, 400);

    let new = TestMember::new().await;
    let request = WatchRequest {
        kind: "ConfigMap".to_owned(),
        revision: new.service.node.local_state().revision(),
        ..Default::default()
    };
    let mut watch = new
        .service
        .watch(admin_request(request))
        .await
        .unwrap()
        .into_inner();
    let response = restore(&new, parts).await.unwrap();
    assert_eq!(response.counts, start.counts);
    assert!(response.revision >= start.revision + REVISION_JUMP);
    let is = new.service.node.local_state();
    assert_eq!(objects(&is), objects(&was));
    let secret = is.list(Kind::Secret, None, None).next().unwrap();
    let Some(Any::Secret(secret)) = secret.object else {
        panic!("{secret:?}")
    };
    assert_eq!(secret.data["password"], b"zq9-hidden-zq9");
    // Watches expire instead of returning wrong events: one opened before the restore, and one that resumes from the old cluster's
    // revision.
    let ended = tokio::time::timeout(TIMEOUT, watch.next())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(ended.unwrap_err().code(), Code::OutOfRange);
    let request = WatchRequest {
        kind: "ConfigMap".to_owned(),
        revision: start.revision + 1_000,
        ..Default::default()
    };
    let mut watch = new
        .service
        .watch(admin_request(request))
        .await
        .unwrap()
        .into_inner();
    let ended = tokio::time::timeout(TIMEOUT, watch.next())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(ended.unwrap_err().code(), Code::OutOfRange);
    // A second restore fails, because the cluster is no longer empty.
    let again = restore(&new, backup(&old).await).await.unwrap_err();
    assert_eq!(again.code(), Code::Aborted);
    assert!(again.message().contains("not empty"), "{}", again.message());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_restore_leaves_no_data_and_can_be_retried() {
    let parts = backup(&member_with_data().await).await;
    let new = TestMember::new().await;
    let before = objects(&new.service.node.local_state());
    let put_aside = || {
        let state = new.service.node.local_state();
        state.encode().map(|chunk| chunk.len()).sum::<usize>() > 100_000
    };
    let count = parts.len();
    let end = |parts| BackupPart {
        part: Some(Part::End(BackupEnd {
            parts,
            ..BackupEnd::default()
        })),
    };
    let newer = BackupPart {
        part: Some(Part::Start(BackupStart {
            schema_level: state::SCHEMA_LEVEL + 1,
            ..Default::default()
        })),
    };
    for (what, sent, code) in [
        ("without an end", parts[..count - 1].to_vec(), Code::Aborted),
        ("without a start", parts[1..].to_vec(), Code::InvalidArgument),
        ("of a newer version", vec![newer], Code::FailedPrecondition),
        (
            "with a part missing",
            [&parts[..2], &parts[3..]].concat(),
            Code::InvalidArgument,
        ),
        (
            "with a part missing and a matching count",
            [&parts[..2], &parts[3..count - 1], &[end(count as u64 - 3)]].concat(),
            Code::InvalidArgument,
        ),
        (
            "with a second start",
            vec![parts[0].clone(); 2],
            Code::InvalidArgument,
        ),
        (
            "that is empty",
            vec![parts[0].clone(), BackupPart::default()],
            Code::InvalidArgument,
        ),
    ] {
        let refused = restore(&new, sent).await.expect_err(what);
        assert_eq!(refused.code(), code, "{what}: {refused}");
        assert_eq!(objects(&new.service.node.local_state()), before, "{what}");
        assert!(!put_aside(), "{what}: its parts are still there");
    }
    restore(&new, parts).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_backups_are_limited() {
    let one = member_with_data().await;
    let mut open = Vec::new();
    for _ in 0..BACKUPS_MAX {
        open.push(one.service.backup(admin_request(BackupRequest {})).await.unwrap());
    }
    let refused = one
        .service
        .backup(admin_request(BackupRequest {}))
        .await
        .err()
        .unwrap();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    drop(open.pop());
    // The slot is released when the backup task notices the disconnect.
    eventually("the release of the disconnected client's slot", async || {
        one.service
            .backup(admin_request(BackupRequest {}))
            .await
            .ok()
            .map(drop)
    })
    .await;
}
