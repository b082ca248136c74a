//! Runs the leader's loop on the real state machine. `sleep` only advances the paused clock.

mod cluster;
mod csi;
mod origins;
mod recovery;

use std::sync::Arc;
use std::time::Duration;

use model::kinds::volume_operations;
use model::rules::Progress;
use model::{Kind, object};
use proto::v1::VolumeOperationStatus;
use rpc::v1::CreateSnapshot;
use rpc::v1::backup_job::Action;
use tokio::time::sleep;
use tonic::Status;

use super::placement::{LocalVolume, local_volume};
use crate::Cluster;
use cluster::TestCluster;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const HOURLY: &str = "schedule: '@hourly', retention: {keepLast: 2}";

fn with_repository(settings: &str) -> Arc<TestCluster> {
    let cluster = TestCluster::new();
    let spec = format!("directory: /backups, secretName: key, {settings}");
    cluster.create_own(
        Kind::BackupRepository,
        "name: main, namespace: kube-system",
        &spec,
    );
    cluster
}

fn status(cluster: &TestCluster, kind: Kind, name: &str) -> VolumeOperationStatus {
    volume_operations::status(&cluster.get(kind, name))
        .unwrap()
        .clone()
}

/// Creates an operation, and returns its status a minute later.
async fn operate(cluster: &TestCluster, kind: Kind, spec: &str) -> VolumeOperationStatus {
    let name = format!("at-{}", cluster.state().revision());
    cluster.create_own(kind, &format!("name: {name}"), spec);
    sleep(MINUTE).await;
    status(cluster, kind, &name)
}

async fn restore(cluster: &TestCluster, spec: &str) -> VolumeOperationStatus {
    operate(cluster, Kind::VolumeRestore, spec).await
}

/// Backs the claim `db` up, and returns the request to its node.
async fn back_up(cluster: &TestCluster) -> CreateSnapshot {
    let status = operate(cluster, Kind::VolumeBackup, "claimName: db").await;
    assert_eq!(status.phase, "Succeeded", "{status:?}");
    last_backup(cluster)
}

fn last_backup(cluster: &TestCluster) -> CreateSnapshot {
    let jobs = cluster.jobs.lock().unwrap();
    let request = jobs.iter().rev().find_map(|(_, action)| match action {
        Action::Create(request) => Some(request.clone()),
        _ => None,
    });
    request.unwrap()
}

fn count_jobs(cluster: &TestCluster, is_counted: fn(&Action) -> bool) -> usize {
    let jobs = cluster.jobs.lock().unwrap();
    jobs.iter().filter(|(_, action)| is_counted(action)).count()
}

fn count_backups(cluster: &TestCluster) -> usize {
    count_jobs(cluster, |action| matches!(action, Action::Create(_)))
}

fn volume_of(cluster: &TestCluster, claim: &str) -> LocalVolume {
    let state = cluster.state();
    local_volume(&state, state.claim("default", claim).unwrap())
        .unwrap()
        .unwrap()
}

fn repository_progress(cluster: &TestCluster) -> Progress {
    object::progress(&cluster.get(Kind::BackupRepository, "main"), 0)
}

#[tokio::test(start_paused = true)]
async fn schedule_backs_up_claims_with_data_and_bounds_the_history() {
    let cluster = with_repository(HOURLY);
    cluster.create_claim("unused");
    cluster.create_own(
        Kind::VolumeBackup,
        "name: from-git",
        "claimName: db, tag: scheduled",
    );
    cluster.lead();
    sleep(6 * HOUR).await;
    assert_eq!(count_backups(&cluster), 1 + 6);
    let is_retention =
        |action: &Action| matches!(action, Action::Forget(it) if it.keep_last == 2 && it.tag == "scheduled");
    assert_eq!(count_jobs(&cluster, is_retention), 1 + 6);
    assert!(
        cluster
            .jobs
            .lock()
            .unwrap()
            .iter()
            .all(|(path, _)| path == "default/db")
    );
    assert_eq!(cluster.state().count(Kind::VolumeBackup), 1 + 3);
    assert_eq!(
        status(&cluster, Kind::VolumeBackup, "from-git").phase,
        "Succeeded"
    );
    assert_eq!(repository_progress(&cluster), Progress::Reached);
}

#[tokio::test(start_paused = true)]
async fn missed_times_cause_one_backup() {
    let cluster = with_repository(HOURLY);
    sleep(100 * HOUR).await;
    for _ in 0..2 {
        let leader = cluster.lead();
        sleep(MINUTE).await;
        leader.abort();
    }
    assert_eq!(count_backups(&cluster), 1);
}

#[tokio::test(start_paused = true)]
async fn repository_reports_a_failure_until_the_next_success() {
    let cluster = with_repository(HOURLY);
    *cluster.failure.lock().unwrap() = Some(Status::unavailable("S3 timed out"));
    cluster.lead();
    sleep(HOUR + 10 * MINUTE).await;
    assert_eq!(count_backups(&cluster), 11);
    assert_eq!(*cluster.events.lock().unwrap(), ["VolumeBackupFailed"]);
    let progress = repository_progress(&cluster);
    assert!(
        matches!(&progress, Progress::Failed(why) if why.contains("S3 timed out")),
        "{progress:?}"
    );

    *cluster.failure.lock().unwrap() = None;
    cluster.create_own(Kind::VolumeBackup, "name: manual", "claimName: db");
    sleep(MINUTE).await;
    assert_eq!(repository_progress(&cluster), Progress::Reached);
}

#[tokio::test(start_paused = true)]
async fn blocked_backup_is_not_duplicated_and_becomes_overdue() {
    let cluster = with_repository(HOURLY);
    cluster.create_own(
        Kind::VolumeRestore,
        "name: stuck",
        "claimName: db, mode: Verify, nodeName: absent",
    );
    cluster.lead();
    sleep(2 * HOUR + MINUTE).await;
    assert_eq!(
        (count_backups(&cluster), cluster.state().count(Kind::VolumeBackup)),
        (0, 1)
    );
    assert!(matches!(repository_progress(&cluster), Progress::Failed(_)));

    cluster.delete(&cluster.get(Kind::VolumeRestore, "stuck"));
    sleep(MINUTE).await;
    assert_eq!(
        (count_backups(&cluster), repository_progress(&cluster)),
        (1, Progress::Reached)
    );
}

#[tokio::test(start_paused = true)]
async fn restore_switches_once_whichever_reply_is_lost() {
    for lost in 0..7 {
        let cluster = with_repository("");
        *cluster.lost_reply.lock().unwrap() = Some(lost);
        cluster.create_own(Kind::VolumeRestore, "name: r", "claimName: db, mode: Overwrite");
        let leader = cluster.lead();
        sleep(Duration::from_millis(10)).await;
        leader.abort();
        let leader = cluster.lead();
        sleep(MINUTE).await;
        leader.abort();
        let status = status(&cluster, Kind::VolumeRestore, "r");
        assert_eq!(status.phase, "Succeeded", "reply {lost}: {status:?}");
        assert_ne!(volume_of(&cluster, "db").volume.uid, "original");
        assert_eq!(
            cluster.state().count(Kind::PersistentVolume),
            2,
            "the new and the retired volume"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn refused_restore_keeps_the_volume_and_releases_the_claim() {
    let cluster = with_repository("");
    *cluster.failure.lock().unwrap() = Some(Status::already_exists("has files"));
    cluster.create_own(
        Kind::VolumeRestore,
        "name: r",
        "claimName: db, snapshot: abababab",
    );
    cluster.lead();
    sleep(MINUTE).await;
    assert!(
        status(&cluster, Kind::VolumeRestore, "r")
            .message
            .contains("--overwrite")
    );
    let is_guarded = |action: &Action| matches!(action, Action::Restore(it) if it.require_empty.is_some());
    assert_eq!(count_jobs(&cluster, is_guarded), 1);
    assert_eq!(volume_of(&cluster, "db").volume.uid, "original");
    assert_eq!(cluster.state().staged_volumes().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn recovered_cluster_resumes_no_operation() {
    let cluster = with_repository("");
    cluster.create_own(Kind::VolumeRestore, "name: r", "claimName: db, mode: Overwrite");
    let recovered = cluster.state().recovered();
    *cluster.state.lock().unwrap() = recovered;
    cluster.lead();
    sleep(MINUTE).await;
    assert_eq!(status(&cluster, Kind::VolumeRestore, "r").phase, "Failed");
    assert_eq!(count_jobs(&cluster, |_| true), 0);
}

#[tokio::test(start_paused = true)]
async fn restore_spares_a_deleted_node_that_joins_again() {
    let cluster = with_repository("");
    cluster.join("n2");
    cluster.delete(&cluster.get(Kind::Node, "n1"));
    *cluster.failure.lock().unwrap() = Some(Status::unavailable("S3 timed out"));
    cluster.create_own(Kind::VolumeRestore, "name: r", "claimName: db");
    cluster.lead();
    sleep(MINUTE).await;
    assert_eq!(status(&cluster, Kind::VolumeRestore, "r").node, "n2");

    cluster.join("n1");
    *cluster.failure.lock().unwrap() = None;
    sleep(2 * MINUTE).await;
    let message = status(&cluster, Kind::VolumeRestore, "r").message;
    assert!(message.contains("has joined again"), "{message}");
    assert_eq!(volume_of(&cluster, "db").volume.uid, "original");
}

#[tokio::test(start_paused = true)]
async fn backup_expects_the_earlier_repository_until_the_object_is_recreated() {
    let cluster = with_repository("");
    cluster.lead();
    let expectations = async || {
        let request = back_up(&cluster).await;
        (request.expected_repository_id, request.location_in_use)
    };
    assert_eq!(expectations().await, (String::new(), false));
    assert_eq!(expectations().await, ("restic-id".to_owned(), true));
    for (_, backup) in crate::queue::operations(&cluster.state()) {
        cluster.delete(backup);
    }
    assert_eq!(expectations().await, (String::new(), true));

    cluster.delete(&cluster.get(Kind::BackupRepository, "main"));
    cluster.create_own(
        Kind::BackupRepository,
        "name: main, namespace: kube-system",
        "directory: /backups, secretName: key",
    );
    assert_eq!(expectations().await, (String::new(), false));
}

#[tokio::test(start_paused = true)]
async fn failed_verification_is_reported_until_the_next_success() {
    let cluster = with_repository(HOURLY);
    cluster.lead();
    let metrics = || {
        let state = cluster.state();
        (
            crate::unverified_claims(&state),
            crate::oldest_verification_seconds(&state),
        )
    };
    assert_eq!(metrics(), (0, 0));
    sleep(HOUR).await;
    let (unverified, scheduled) = metrics();
    assert!(unverified == 0 && scheduled > 0);
    *cluster.failure.lock().unwrap() = Some(Status::data_loss("damaged"));
    restore(&cluster, "claimName: db, mode: Verify").await;
    assert_eq!(metrics(), (1, scheduled));
    *cluster.failure.lock().unwrap() = None;
    let verified = restore(&cluster, "claimName: db, mode: Verify").await;
    assert_eq!(metrics(), (0, verified.verification_time.unwrap().seconds));
}

#[tokio::test(start_paused = true)]
async fn backup_on_a_nodes_own_disk_is_expected_only_on_that_node() {
    for (repository_id, is_shared) in [("", false), ("restic-id", true)] {
        let cluster = with_repository("");
        *cluster.repository_id.lock().unwrap() = repository_id;
        cluster.join("n2");
        cluster.lead();
        assert!(!back_up(&cluster).await.location_in_use);
        assert!(back_up(&cluster).await.location_in_use);
        cluster.move_claim("moved", "n2");
        assert_eq!(back_up(&cluster).await.location_in_use, is_shared);
    }
}

#[tokio::test(start_paused = true)]
async fn backup_outwaits_a_dead_lock_unless_it_blocks_a_restore() {
    for (minutes, has_restore, phase) in [
        (31, false, "Succeeded"),
        (66, false, "Failed"),
        (6, true, "Failed"),
    ] {
        let cluster = with_repository("");
        *cluster.failure.lock().unwrap() = Some(Status::aborted("the repository is locked"));
        cluster.create_own(Kind::VolumeBackup, "name: b", "claimName: db");
        if has_restore {
            cluster.create_own(Kind::VolumeRestore, "name: r", "claimName: db");
        }
        let leader = cluster.lead();
        sleep(minutes * MINUTE).await;
        *cluster.failure.lock().unwrap() = None;
        sleep(MINUTE).await;
        leader.abort();
        assert_eq!(
            status(&cluster, Kind::VolumeBackup, "b").phase,
            phase,
            "{minutes}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn backup_names_its_earlier_directories_and_warns_about_missing_snapshots() {
    let cluster = with_repository("");
    cluster.lead();
    for is_repeated in [false, true] {
        let status = operate(&cluster, Kind::VolumeBackup, "claimName: db").await;
        assert_eq!(status.message.contains("warning"), is_repeated);
        assert_eq!(last_backup(&cluster).used_directory_i_ds == ["disk"], is_repeated);
        cluster.snapshots.lock().unwrap().clear();
    }
}

#[tokio::test(start_paused = true)]
async fn reading_sends_the_credentials_to_no_further_node() {
    let cluster = with_repository("");
    cluster.join("a-first");
    cluster.lead();
    back_up(&cluster).await;
    assert_eq!(
        restore(&cluster, "claimName: deleted, mode: Verify").await.node,
        "n1"
    );
}

#[tokio::test(start_paused = true)]
async fn restore_is_not_placed_on_an_excluded_node() {
    let cluster = with_repository("excludedNodes: [empty]");
    cluster.join("empty");
    cluster.create_claim("new");
    cluster.lead();
    let status = restore(&cluster, "claimName: new").await;
    assert_eq!((status.phase.as_str(), status.node.as_str()), ("Succeeded", "n1"));
}

#[tokio::test(start_paused = true)]
async fn damage_is_reported_without_a_schedule_until_the_next_backup() {
    let cluster = with_repository("");
    cluster.lead();
    let metrics = || {
        (
            crate::failing_repositories(&cluster.state()),
            crate::unverified_claims(&cluster.state()),
        )
    };
    for (mode, failure, expected) in [
        ("Verify", Status::not_found("no snapshot"), (0, 0)),
        ("Verify", Status::data_loss("damaged"), (1, 1)),
        ("Overwrite", Status::data_loss("damaged"), (1, 1)),
    ] {
        *cluster.failure.lock().unwrap() = Some(failure);
        restore(&cluster, &format!("claimName: db, mode: {mode}")).await;
        *cluster.failure.lock().unwrap() = None;
        restore(&cluster, "claimName: db, mode: Verify, snapshot: abababab").await;
        assert_eq!(metrics(), expected, "{mode}");
        back_up(&cluster).await;
        assert_eq!(metrics(), (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_new_command_in_an_existing_pod_needs_the_exec_permission() {
    let pod = |name: &str, annotations: &str| {
        let annotations = annotations.replace('@', "bulkhead.io/backup-");
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, annotations: {{{annotations}}}}}, spec: {{containers: [{{name: c, image: i}}]}}}}"
        )
    };
    let cluster = TestCluster::new();
    cluster.create(&pod("db", "@pre-hook: sync"));
    cluster.create("
{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: exec}, rules: [{apiGroups: [''], resources: [pods/exec], verbs: [create]}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: exec}, roleRef: {kind: Role, name: exec},
 subjects: [{kind: User, name: editor}]}
");
    for (name, annotations, needs_exec) in [
        ("db", "@pre-hook: id", true),
        ("db", "@pre-hook: sync, @post-hook: id", true),
        ("db", "@pre-hook: sync, @hook-container: c", true),
        ("db", "@pre-hook: sync, @freeze-limit: 5s", false),
        ("db", "", false),
        ("new", "@pre-hook: id", false),
    ] {
        let new = testkit_state::parse_all(&pod(name, annotations)).remove(0);
        let denied = ["annotator", "editor"].map(|user| {
            let who = state::rbac::RbacUser::authenticated(user, &[]);
            crate::hook_denial(&cluster.state(), &who, &new).is_some()
        });
        assert_eq!(denied, [needs_exec, false], "{name} {annotations}");
    }
}

#[tokio::test(start_paused = true)]
async fn new_repository_inherits_no_verification() {
    let cluster = with_repository("");
    cluster.lead();
    back_up(&cluster).await;
    cluster.create_own(
        Kind::BackupRepository,
        "name: own",
        "directory: /own, secretName: key",
    );
    sleep(MINUTE).await;
    let stored = cluster.get(Kind::BackupRepository, "own");
    let own = object::of::<proto::v1::BackupRepository>(&stored).unwrap();
    assert_eq!(own.status.as_ref().unwrap().last_verification_time, None);
}
