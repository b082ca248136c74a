//! Snapshots record their origin, which limits retention and restores.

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
