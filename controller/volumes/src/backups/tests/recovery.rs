//! No pod starts on empty or stale data.

use leader::Write;
use proto::state::v1::Remove;
use proto::state::v1::operation::Operation as Op;
use proto::v1::Pod;
use state::SCHEMA_LEVEL;
use state::key::ObjectKey;

use super::*;

/// Returns why a pod with this claim cannot be scheduled; empty if it can.
fn obstacle(cluster: &TestCluster, claim: &str) -> String {
    let manifest = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: p}}, spec: {{containers: [{{name: c, image: i}}], \
         volumes: [{{name: v, persistentVolumeClaim: {{claimName: {claim}}}}}]}}}}"
    );
    let pod: Pod = object::into(testkit_state::parse_all(&manifest).remove(0)).unwrap();
    let key = ObjectKey::new(Kind::Pod, "default", "p");
    cluster
        .state()
        .claim_placement(&key, &pod.spec.unwrap())
        .err()
        .map(String::from)
        .unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn claim_without_data_waits_until_a_restore_succeeds_or_is_deleted() {
    let cluster = with_repository("");
    *cluster.failure.lock().unwrap() = Some(Status::failed_precondition("wrong password"));
    for claim in ["db", "new", "late"] {
        cluster.create_own(
            Kind::VolumeRestore,
            &format!("name: {claim}"),
            &format!("claimName: {claim}"),
        );
    }
    cluster.create_claim("new");
    assert!(obstacle(&cluster, "new").contains("has not restored its data yet"));
    cluster.lead();
    sleep(MINUTE).await;
    cluster.create_claim("late");
    assert!(obstacle(&cluster, "new").contains("volumerestore/new has failed"));
    assert!(obstacle(&cluster, "late").contains("volumerestore/late has failed"));
    assert_eq!(obstacle(&cluster, "db"), "", "it has data");

    cluster.delete(&cluster.get(Kind::VolumeRestore, "late"));
    cluster.create_own(
        Kind::VolumeRestore,
        "name: check",
        "claimName: late, mode: Verify",
    );
    assert_eq!(obstacle(&cluster, "late"), "");
    *cluster.failure.lock().unwrap() = None;
    assert_eq!(restore(&cluster, "claimName: new").await.phase, "Succeeded");
    assert_eq!(obstacle(&cluster, "new"), "");
}

#[tokio::test(start_paused = true)]
async fn failed_restore_of_a_deleted_claim_does_not_hold_its_successor() {
    let cluster = with_repository("");
    *cluster.failure.lock().unwrap() = Some(Status::already_exists("the volume has files"));
    cluster.lead();
    assert_eq!(restore(&cluster, "claimName: db").await.phase, "Failed");
    let claim = cluster.get(Kind::PersistentVolumeClaim, "db");
    cluster.delete(&claim);
    cluster.write(Write::unconditional([Op::Remove(Remove {
        key: Some(object::key(&claim)),
        uid: object::meta(&claim).uid.clone(),
    })]));
    sleep(MINUTE).await;
    cluster.create_claim("db");
    let state = cluster.state();
    assert!(
        state
            .bound_volume(state.claim("default", "db").unwrap())
            .is_none()
    );
    assert_eq!(obstacle(&cluster, "db"), "");
}

#[tokio::test(start_paused = true)]
async fn restore_yields_to_a_moved_volume_that_a_node_reports() {
    let cluster = with_repository("");
    cluster.join("n2");
    *cluster.failure.lock().unwrap() = Some(Status::unavailable("S3 timed out"));
    cluster.create_own(Kind::VolumeRestore, "name: running", "claimName: db");
    cluster.lead();
    sleep(MINUTE).await;
    cluster.report("n2", SCHEMA_LEVEL, &["moved"]);
    *cluster.failure.lock().unwrap() = None;
    let later = restore(&cluster, "claimName: db").await;
    for refused in [status(&cluster, Kind::VolumeRestore, "running"), later] {
        assert!(
            refused.message.contains("node n2 has another volume"),
            "{refused:?}"
        );
    }
    assert_eq!(volume_of(&cluster, "db").volume.uid, "original");
    assert_eq!(
        restore(&cluster, "claimName: db, mode: Overwrite").await.phase,
        "Succeeded"
    );
    assert_eq!(obstacle(&cluster, "db"), "");
}

#[tokio::test(start_paused = true)]
async fn failed_restore_holds_a_provisioned_volume_until_it_has_files() {
    for settings in ["", "mode: Overwrite", "repository: misspelled"] {
        let cluster = with_repository("");
        cluster.join("n2");
        *cluster.has_files.lock().unwrap() = false;
        *cluster.failure.lock().unwrap() = Some(Status::failed_precondition("wrong password"));
        let leader = cluster.lead();
        restore(&cluster, &format!("claimName: db, {settings}")).await;
        leader.abort();
        cluster.lead();
        cluster.move_claim("moved", "n2");
        sleep(MINUTE).await;
        assert!(obstacle(&cluster, "db").contains("has failed"), "{settings}");
        *cluster.has_files.lock().unwrap() = true;
        sleep(MINUTE).await;
        assert_eq!(obstacle(&cluster, "db"), "");
    }
}

#[tokio::test(start_paused = true)]
async fn queued_restore_holds_a_volume_that_it_expects_to_be_empty() {
    let cluster = with_repository("");
    cluster.create_own(Kind::VolumeRestore, "name: r", "claimName: db");
    assert!(obstacle(&cluster, "db").contains("has not restored its data yet"));
}

#[tokio::test(start_paused = true)]
async fn volume_that_may_be_stale_is_neither_moved_nor_backed_up() {
    let cluster = with_repository("");
    cluster.join("n2");
    cluster.report("n1", SCHEMA_LEVEL, &["original"]);
    cluster.report("n2", SCHEMA_LEVEL, &["moved"]);
    cluster.lead();
    for kind in [Kind::VolumeBackup, Kind::VolumeMove] {
        let status = operate(&cluster, kind, "claimName: db").await;
        assert!(
            status.phase == "Failed" && status.message.contains("node n2 has another volume"),
            "{status:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn restore_may_be_applied_before_its_claim() {
    let cluster = with_repository("");
    cluster.lead();
    cluster.create_own(Kind::VolumeRestore, "name: r", "claimName: new");
    sleep(Duration::from_secs(10)).await;
    cluster.create_claim("new");
    sleep(MINUTE).await;
    assert_eq!(status(&cluster, Kind::VolumeRestore, "r").phase, "Succeeded");
}

#[tokio::test(start_paused = true)]
async fn optional_restore_uses_only_a_snapshot_from_the_lifetime_of_its_claim() {
    let cluster = with_repository("");
    cluster.lead();
    cluster.create_claim("early");
    back_up(&cluster).await;
    cluster.create_claim("late");
    for (claim, snapshot) in [("early", "a0000000"), ("late", "")] {
        let metadata =
            format!("name: {claim}, annotations: {{storage.bulkhead.io/optional-restore: 'true'}}");
        cluster.create_own(Kind::VolumeRestore, &metadata, &format!("claimName: {claim}"));
        sleep(MINUTE).await;
        assert_eq!(status(&cluster, Kind::VolumeRestore, claim).snapshot, snapshot);
        assert_eq!(obstacle(&cluster, claim), "");
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_from_the_future_is_not_the_default() {
    let cluster = with_repository("");
    cluster.lead();
    back_up(&cluster).await;
    back_up(&cluster).await;
    cluster.snapshots.lock().unwrap()[1]
        .time
        .as_mut()
        .unwrap()
        .seconds += 3600;
    let status = restore(&cluster, "claimName: db, mode: Overwrite").await;
    assert!(status.message.contains("in the future"), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn restored_state_holds_an_unbound_claim_from_its_first_revision() {
    use proto::state::v1::command::Kind as Body;
    use proto::state::v1::{RaiseLevel, Restore};

    let cluster = with_repository("");
    cluster.create_claim("new");
    let backup = cluster.state().for_backup();
    cluster.create_own(Kind::VolumeRestore, "name: r", "claimName: new");
    let mut restored = state::State::new();
    for body in [
        Body::Settings(backup.settings().unwrap().clone()),
        Body::RaiseLevel(RaiseLevel {
            level: backup.level(),
        }),
        Body::Restore(Restore {
            id: "id".to_owned(),
            records: backup.encode().flatten().collect(),
            last: true,
            volume_restores: vec![cluster.get(Kind::VolumeRestore, "r")],
            ..Restore::default()
        }),
    ] {
        let outcome = restored.apply(&testkit_state::command(cluster.now_ms(), body));
        assert!(outcome.is_applied(), "{:?}", outcome.reply);
    }
    let reason = restored.hold_reason(restored.claim("default", "new").unwrap());
    assert!(reason.unwrap().contains("volumerestore/r has not restored"));
}

#[tokio::test(start_paused = true)]
async fn verifications_do_not_expire_the_failed_restore_that_holds_pods() {
    let cluster = with_repository("");
    cluster.create_claim("new");
    cluster.lead();
    *cluster.failure.lock().unwrap() = Some(Status::not_found("no snapshot"));
    for (number, mode) in ["IfEmpty"].into_iter().chain(["Verify"; 4]).enumerate() {
        let metadata = format!("name: new-{number}, generateName: new-");
        cluster.create_own(
            Kind::VolumeRestore,
            &metadata,
            &format!("claimName: new, mode: {mode}"),
        );
        sleep(MINUTE).await;
    }
    assert!(obstacle(&cluster, "new").contains("volumerestore/new-0 has failed"));
}
