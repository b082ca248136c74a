//! Tests of a member with a corrupt or full disk.

use openraft::async_runtime::watch::WatchReceiver;
use testkit::{TIMEOUT, eventually, eventually_true};

use crate::log::LogError;
use crate::store::sim::{Fault, SimDir};
use crate::store::{Dir, File};
use crate::tests::cluster::{
    Cluster, assert_applied, config_map_command, contains_write, open_dirs, token_command, wait_until_applied,
};
use crate::*;

#[tokio::test]
async fn a_damaged_log_keeps_the_member_from_starting() {
    let mut cluster = Cluster::ignoring_stalls(1000);
    let first = cluster.start(1).await;
    first.node.initialize(cluster.member(1)).await.unwrap();
    for i in 0..10 {
        assert_applied(first.node.propose(token_command(&format!("t{i}"))).await.unwrap());
    }
    first.kill().await;
    let file = cluster.tmp.path().join("1/log/00000000000000000001.log");
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[200] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let (log, snapshots) = open_dirs(&cluster.tmp.path().join("1")).await;
    let client = rpc::tls::client_config(cluster.ca.certificate(), None).unwrap();
    let refused = Node::start(cluster.config(1), log, snapshots, client).await;
    let Err(StartError::Log(cause @ LogError::Damaged { .. })) = refused else {
        panic!("it started")
    };
    assert!(
        cause.to_string().contains("00000000000000000001.log, byte"),
        "{cause}"
    );
}

#[tokio::test]
async fn full_disk_stops_raft_and_restart_keeps_acknowledged_writes() {
    let cluster = Cluster::ignoring_stalls(1000);
    let config = || NodeConfig {
        segment_bytes: 7 << 20,
        ..cluster.config(1)
    };
    let client = || rpc::tls::client_config(cluster.ca.certificate(), None).unwrap();
    let log = SimDir::new(Fault::Quota(15 << 20), 1);
    let snapshots = SimDir::new(Fault::None, 2);
    let node = Node::start(config(), log.clone(), snapshots.clone(), client())
        .await
        .unwrap();
    node.initialize(Member::default()).await.unwrap();
    let mut acknowledged = Vec::new();
    let full = loop {
        let id = format!("t{}", acknowledged.len());
        match node.propose(config_map_command(&id, 900_000)).await {
            Ok(reply) => assert_applied(reply),
            Err(cause) => break cause,
        }
        acknowledged.push(id);
    };
    assert!(matches!(full, ProposeError::Stopped { .. }), "{full}");
    assert!(acknowledged.len() >= 10, "{}", acknowledged.len());
    let cause = tokio::time::timeout(TIMEOUT, node.wait_until_stopped())
        .await
        .expect("Raft stops");
    assert!(cause.contains("failed to write"), "{cause}");
    node.shutdown().await;

    let (log, snapshots) = (log.after_crash(Fault::None), snapshots.after_crash(Fault::None));
    let node = Node::start(config(), log, snapshots, client()).await.unwrap();
    let state = node.read().await.unwrap();
    assert!(acknowledged.iter().all(|id| contains_write(&state, id)));
    node.shutdown().await;
}

#[tokio::test]
async fn snapshot_is_deferred_while_disk_is_full() {
    let cluster = Cluster::ignoring_stalls(20);
    let config = cluster.config(1);
    let client = rpc::tls::client_config(cluster.ca.certificate(), None).unwrap();
    let (log, snapshots) = (SimDir::new(Fault::None, 1), SimDir::new(Fault::None, 2));
    let node = Node::start(config, log, snapshots.clone(), client).await.unwrap();
    node.initialize(Member::default()).await.unwrap();
    let newest = || node.snapshots().current().and_then(|(meta, _)| meta.last_log_id);
    let mut written = 0;
    // The free-space check predicts the second fault, but not the third.
    for fault in [
        Fault::None,
        Fault::Capacity(1000),
        Fault::Quota(1000),
        Fault::None,
    ] {
        snapshots.set_fault(fault);
        let before = newest();
        for _ in 0..60 {
            assert_applied(node.propose(token_command(&format!("t{written}"))).await.unwrap());
            written += 1;
        }
        if fault == Fault::None {
            eventually_true("a new snapshot", || newest() != before).await;
        }
    }
    node.shutdown().await;
}

#[tokio::test]
async fn few_large_entries_do_not_fill_the_disk_for_ever() {
    let cluster = Cluster::ignoring_stalls(1000); // the entry count never triggers a snapshot
    let config = NodeConfig {
        segment_bytes: 7 << 20,
        ..cluster.config(1)
    };
    let client = rpc::tls::client_config(cluster.ca.certificate(), None).unwrap();
    // The disk is nearly full after four segments.
    let log = SimDir::new(Fault::Capacity(30 << 20), 1);
    let snapshots = SimDir::new(Fault::None, 2);
    let node = Node::start(config, log, snapshots, client).await.unwrap();
    node.initialize(Member::default()).await.unwrap();
    for i in 0..30 {
        let command = config_map_command(&format!("t{i}"), 900_000);
        let reply = eventually("compaction to free space for a new entry", async || {
            disk::check_free_space(&node.inner.disk_space, &node.inner.directory, 1);
            match node.propose(command.clone()).await {
                Ok(reply) => Some(reply),
                Err(ProposeError::NearlyFull { .. }) => None,
                Err(cause) => panic!("{cause}"),
            }
        });
        assert_applied(reply.await);
    }
    node.shutdown().await;
}

#[tokio::test]
async fn leader_rejects_writes_while_quorum_disks_are_nearly_full() {
    const DISK_BYTES: usize = 64 << 20;
    let mut cluster = Cluster::ignoring_stalls(1000);
    let first = cluster.start(1).await;
    first.node.initialize(cluster.member(1)).await.unwrap();
    let disk = SimDir::new(Fault::Capacity(DISK_BYTES as u64), 1);
    let second = cluster
        .start_on(2, disk.clone(), SimDir::new(Fault::None, 2))
        .await
        .unwrap();
    first.node.add_learner(2, cluster.member(2)).await.unwrap();
    first.node.promote(2).await.unwrap();
    let free = usize::try_from(disk.space().unwrap().free).unwrap();
    let of_others = vec![1; free - DISK_BYTES / 20];
    disk.create("of-others").unwrap().write_at(&of_others, 0).unwrap();
    let mut written = 0;
    let mut next_command = || {
        written += 1;
        token_command(&format!("t{written}"))
    };
    let cause = eventually("the leader to reject writes", async || {
        match first.node.propose(next_command()).await {
            Ok(_) => None,
            Err(ProposeError::NearlyFull { cause }) => Some(cause),
            Err(cause) => panic!("{cause}"),
        }
    })
    .await;
    assert!(cause.contains("most controllers"));
    disk.remove("of-others").unwrap();
    eventually("the leader to accept writes again", async || {
        match first.node.propose(next_command()).await {
            Ok(_) => Some(()),
            Err(ProposeError::NearlyFull { .. }) => None,
            Err(cause) => panic!("{cause}"),
        }
    })
    .await;
    second.kill().await;
    first.kill().await;
}

#[tokio::test]
async fn corrupt_snapshot_is_rebuilt_for_a_new_member() {
    let mut cluster = Cluster::ignoring_stalls(20);
    let (log, snapshots) = (SimDir::new(Fault::None, 1), SimDir::new(Fault::None, 2));
    let first = cluster.start_on(1, log, snapshots.clone()).await.unwrap();
    first.node.initialize(cluster.member(1)).await.unwrap();
    for i in 0..100 {
        assert_applied(first.node.propose(token_command(&format!("t{i}"))).await.unwrap());
    }
    // Wait until the log is purged, so that the new member needs a snapshot.
    let mut metrics = first.node.raft().metrics();
    let purged = async {
        while metrics.borrow_watched().purged.is_none() {
            metrics.changed().await.unwrap();
        }
    };
    let purged = tokio::time::timeout(TIMEOUT, purged).await;
    purged.expect("the log is purged");
    snapshots.damage("snapshot", 200);
    let second = cluster.start(2).await;
    first.node.add_learner(2, cluster.member(2)).await.unwrap();
    wait_until_applied(&second, "t0").await;
}
