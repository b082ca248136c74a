//! Snapshots record their origin, which limits retention and restores.

use proto::Feature;
use rpc::v1::ListSnapshotsRequest;

use super::*;

/// Backs the claim `db` up, and returns the ancestors that the retention receives.
async fn expirable_ancestors(cluster: &TestCluster) -> Vec<proto::v1::LineageSpan> {
    back_up(cluster).await;
    match cluster.jobs.lock().unwrap().pop() {
        Some((_, Action::Forget(rules))) => rules.ancestors,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn restored_volume_supersedes_no_snapshot_after_the_restored_one() {
    let cluster = with_repository("retention: {keepLast: 1}");
    cluster.lead();
    let lineage = back_up(&cluster).await.origin.unwrap().lineage;
    let rotated_ms = cluster.now_ms();
    back_up(&cluster).await;
    cluster.snapshots.lock().unwrap().pop(); // it is on another disk
    restore(&cluster, "claimName: db, mode: Overwrite").await;
    let ancestors = expirable_ancestors(&cluster).await;
    assert_ne!(last_backup(&cluster).origin.unwrap().lineage, lineage);
    assert!(
        ancestors
            .iter()
            .map(|span| span.lineage.as_str())
            .eq([&lineage, ""])
    );
    assert!(ancestors.iter().all(|span| span.end_milliseconds < rotated_ms));

    for restores in 1..20 {
        restore(&cluster, "claimName: db, mode: Overwrite").await;
        assert_eq!(expirable_ancestors(&cluster).await.len(), (2 + restores).min(16));
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_administrator_expires_snapshots_from_before_the_upgrade() {
    let cluster = with_repository("retention: {keepLast: 1}");
    let created_ms = cluster.now_ms();
    cluster.lead();
    let span = expirable_ancestors(&cluster).await.remove(0);
    assert_eq!((span.lineage.as_str(), span.start_milliseconds), ("", created_ms));
    *cluster.user.lock().unwrap() = "tenant";
    assert_eq!(expirable_ancestors(&cluster).await, []);
}

#[tokio::test(start_paused = true)]
async fn lineage_survives_a_move_and_forks_at_the_restore_of_an_older_snapshot() {
    let cluster = with_repository("retention: {keepLast: 1}");
    cluster.join("n2");
    cluster.lead();
    let first = back_up(&cluster).await.origin.unwrap();
    assert!(first.empty_start.is_some());
    cluster.move_claim("moved", "n2");
    let moved = back_up(&cluster).await.origin.unwrap();
    assert_eq!(
        (&moved.lineage, moved.empty_start),
        (&first.lineage, first.empty_start)
    );

    restore(&cluster, "claimName: db, mode: Overwrite, snapshot: a0000000").await;
    let forked = back_up(&cluster).await.origin.unwrap().lineage;
    assert_ne!(forked, first.lineage);
    assert_eq!(expirable_ancestors(&cluster).await, []);
    cluster.move_claim("returned", "n1");
    assert_eq!(back_up(&cluster).await.origin.unwrap().lineage, forked);
}

#[tokio::test(start_paused = true)]
async fn agent_without_lineages_expires_nothing() {
    let cluster = with_repository("retention: {keepLast: 1}");
    cluster.report("n1", Feature::VolumeOperations.level(), &[]);
    cluster.lead();
    back_up(&cluster).await;
    assert_eq!(
        count_jobs(&cluster, |action| matches!(action, Action::Forget(_))),
        0
    );
}

#[tokio::test(start_paused = true)]
async fn each_user_and_the_schedule_are_distinct_requesters() {
    let cluster = with_repository(HOURLY);
    cluster.lead();
    let requester = || last_backup(&cluster).origin.unwrap().requester;
    sleep(HOUR).await;
    assert_eq!(requester(), "schedule");
    let mut users = Vec::new();
    for user in ["admin", "schedule", "admin"] {
        *cluster.user.lock().unwrap() = user;
        operate(&cluster, Kind::VolumeBackup, "claimName: db, tag: scheduled").await;
        users.push(requester());
    }
    assert!(
        users[0] == users[2] && users[0] != users[1] && users[1] != "schedule",
        "{users:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn recreated_namespace_needs_a_grant_for_earlier_snapshots() {
    for (settings, phase, listed) in [("", "Failed", 0), ("recreatedNamespaces: [shop]", "Succeeded", 1)] {
        let cluster = with_repository(settings);
        cluster.lead();
        back_up(&cluster).await; // the simulated node lists this snapshot under every path
        cluster.create("{apiVersion: v1, kind: Namespace, metadata: {name: shop}}");
        cluster.create_claim("copy, namespace: shop");
        for (name, spec) in [("a", ""), ("b", "snapshot: a0000000"), ("c", "mode: Verify")] {
            cluster.create_own(
                Kind::VolumeRestore,
                &format!("name: {name}, namespace: shop"),
                &format!("claimName: copy, {spec}"),
            );
            sleep(MINUTE).await;
            let status = status(&cluster, Kind::VolumeRestore, name);
            assert_eq!(status.phase, phase, "{status:?}");
            assert_eq!(status.message.contains("recreatedNamespaces"), listed == 0);
        }
        let request = ListSnapshotsRequest {
            namespace: "shop".to_owned(),
            ..ListSnapshotsRequest::default()
        };
        let response = crate::list_snapshots(&*cluster, &request).await.unwrap();
        assert_eq!(response.snapshots.len(), listed);
    }
}

/// Returns the number of snapshots that the namespace `shop` can list.
async fn count_listed(cluster: &TestCluster) -> usize {
    let request = ListSnapshotsRequest {
        namespace: "shop".to_owned(),
        ..ListSnapshotsRequest::default()
    };
    crate::list_snapshots(cluster, &request)
        .await
        .unwrap()
        .snapshots
        .len()
}

/// Returns a cluster whose namespace `shop` is older than a snapshot of another namespace under its name, as after a clock error.
async fn with_foreign_snapshot() -> Arc<TestCluster> {
    let cluster = with_repository("");
    cluster.create("{apiVersion: v1, kind: Namespace, metadata: {name: shop}}");
    cluster.lead();
    back_up(&cluster).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn namespace_is_recognized_by_its_uid_whatever_the_time_of_the_snapshot() {
    let cluster = with_foreign_snapshot().await;
    assert_eq!(count_listed(&cluster).await, 0);
    let own = object::meta(&cluster.get(Kind::Namespace, "shop")).uid.clone();
    cluster.snapshots.lock().unwrap()[0]
        .origin
        .as_mut()
        .unwrap()
        .namespace_uid = own;
    assert_eq!(count_listed(&cluster).await, 1);
}

#[tokio::test(start_paused = true)]
async fn snapshots_from_another_cluster_pass_from_its_last_namespace_to_our_first() {
    let cluster = with_foreign_snapshot().await;
    back_up(&cluster).await;
    for snapshot in cluster.snapshots.lock().unwrap().iter_mut() {
        let origin = snapshot.origin.as_mut().unwrap();
        (origin.cluster_uid, origin.namespace_uid) = ("lost".to_owned(), snapshot.id.clone());
    }
    assert_eq!(count_listed(&cluster).await, 1);
    cluster.create_own(
        Kind::VolumeRestore,
        "name: r, namespace: shop",
        "claimName: db, mode: Verify",
    );
    sleep(MINUTE).await;
    assert_eq!(count_listed(&cluster).await, 1);
    cluster.delete(&cluster.get(Kind::VolumeRestore, "r"));
    cluster.delete(&cluster.get(Kind::Namespace, "shop"));
    cluster.create("{apiVersion: v1, kind: Namespace, metadata: {name: shop}}");
    assert_eq!(count_listed(&cluster).await, 0);
}

#[tokio::test(start_paused = true)]
async fn excluded_node_receives_no_credentials() {
    let cluster = with_repository("excludedNodes: [n1]");
    cluster.lead();
    for (kind, settings) in [
        (Kind::VolumeBackup, ""),
        (Kind::VolumeRestore, "mode: Overwrite"),
        (Kind::VolumeRestore, "mode: Verify, nodeName: n1"),
    ] {
        let status = operate(&cluster, kind, &format!("claimName: db, {settings}")).await;
        assert!(status.message.contains("excludedNodes"), "{status:?}");
    }
    assert!(
        crate::list_snapshots(&*cluster, &ListSnapshotsRequest::default())
            .await
            .is_err()
    );
    assert_eq!(
        count_jobs(&cluster, |action| !matches!(action, Action::RequireEmpty(_))),
        0
    );
    cluster.join("n2");
    assert_eq!(restore(&cluster, "claimName: db, mode: Verify").await.node, "n2");
}
