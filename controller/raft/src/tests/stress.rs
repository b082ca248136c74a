//! Concurrent writes during repeated snapshots and purges. Guards against openraft issue 2116, a panic when a purge overtakes an apply.

use proto::Message;
use proto::state::v1::Command;
use testkit::{TIMEOUT, patient};

use super::cluster::{Cluster, assert_applied, token_command};
use crate::Node;
use crate::node::{LeaderError, LeaderResult};
use crate::store::os::OsDir;

/// The number of concurrent writers, and of writes per writer.
const WRITERS: usize = 64;
const WRITES: usize = 100;
/// Entries between snapshots, which gives about sixty snapshots.
const SNAPSHOT_ENTRIES: u64 = 100;

/// Commits a command as an entry of its own, wherever the leader is.
async fn commit_as_own_entry(nodes: &[Node<OsDir>], command: &Command) {
    loop {
        for node in nodes {
            match node.propose_as_leader(vec![command.encode_to_vec()]).await {
                Ok(LeaderResult::Leader(_)) => return,
                Ok(LeaderResult::NotLeader(_)) | Err(LeaderError::Unknown(_)) => {}
                Err(cause) => panic!("{cause:?}"),
            }
        }
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_through_repeated_snapshots_and_purges() {
    let (_cluster, nodes) = Cluster::with_three_voters(SNAPSHOT_ENTRIES).await;
    let writers = (0..WRITERS).map(|writer| {
        let nodes: Vec<Node<OsDir>> = nodes.iter().map(|member| member.node.clone()).collect();
        tokio::spawn(async move {
            for i in 0..WRITES {
                // Use few distinct tokens, because this test stresses the log and not the state.
                let mut command = token_command(&format!("t{}", i % 10));
                command.request_id = format!("{writer}-{i}");
                commit_as_own_entry(&nodes, &command).await;
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        tokio::time::timeout(patient(TIMEOUT), writer)
            .await
            .expect("the writers finish")
            .unwrap();
    }
    assert_applied(nodes[0].node.propose(token_command("last")).await.unwrap());
    let state = nodes[0].node.read().await.unwrap();
    for node in &nodes {
        assert_eq!(node.node.read().await.unwrap().revision(), state.revision());
        assert!(node.node.progress().applied_index >= (WRITERS * WRITES) as u64);
    }
}
