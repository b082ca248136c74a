//! Snapshots record their origin, which limits retention and restores.

use rpc::v1::ListSnapshotsRequest;
use state::schema_level::VOLUME_OPERATIONS;

use super::*;

#[tokio::test(start_paused = true)]
async fn lineage_survives_a_move_and_forks_at_the_restore_of_an_older_snapshot() {
    let cluster = with_repository("");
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

    restore(&cluster, "claimName: db, mode: Overwrite").await;
    let continued = back_up(&cluster).await.origin.unwrap();
    assert_eq!(
        (&continued.lineage, continued.empty_start),
        (&first.lineage, None)
    );

    restore(&cluster, "claimName: db, mode: Overwrite, snapshot: a0000000").await;
    let forked = back_up(&cluster).await.origin.unwrap().lineage;
    assert_ne!(forked, first.lineage);
    cluster.move_claim("returned", "n1");
    assert_eq!(back_up(&cluster).await.origin.unwrap().lineage, forked);
}

#[tokio::test(start_paused = true)]
async fn agent_without_lineages_expires_nothing() {
    let cluster = with_repository("retention: {keepLast: 1}");
    cluster.report("n1", VOLUME_OPERATIONS, &[]);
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
