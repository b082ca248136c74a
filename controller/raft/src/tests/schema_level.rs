//! Tests of mixed-version clusters: a command of a newer schema level is rejected until every member is upgraded.

use proto::state::v1::{Operation, Put, RaiseLevel, Transaction, command, operation};
use proto::v1::{Object, ObjectMeta, Pod, PodSpec, object};
use state::{SCHEMA_LEVEL, SCHEMA_LEVEL_MIN};
use testkit::{TIMEOUT, eventually};

use super::cluster::{Cluster, assert_applied, open_dirs, token_command};
use crate::*;

/// A command with a pod field that only the newer version supports.
fn newer_level_command() -> proto::state::v1::Command {
    let pod = Pod {
        metadata: Some(ObjectMeta {
            name: "newer".to_owned(),
            namespace: "default".to_owned(),
            uid: "uid-newer".to_owned(),
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            automount_service_account_token: Some(true),
            ..PodSpec::default()
        }),
        ..Pod::default()
    };
    let put = operation::Operation::Put(Box::new(Put {
        object: Some(Object {
            object: Some(object::Object::Pod(Box::new(pod))),
        }),
    }));
    let transaction = Transaction {
        operations: vec![Operation { operation: Some(put) }],
        ..Transaction::default()
    };
    command(transaction)
}

fn command(transaction: Transaction) -> proto::state::v1::Command {
    proto::state::v1::Command {
        kind: Some(command::Kind::Transaction(transaction)),
        ..token_command("newer")
    }
}

fn raise_level_command() -> proto::state::v1::Command {
    proto::state::v1::Command {
        request_id: "request-raise".to_owned(),
        kind: Some(command::Kind::RaiseLevel(RaiseLevel { level: SCHEMA_LEVEL })),
        ..token_command("raise")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_schema_level_is_rejected_until_all_members_upgrade() {
    let mut cluster = Cluster::new(1000);
    cluster.levels.insert(3, SCHEMA_LEVEL_MIN);
    let running = cluster.start_three().await;
    assert_eq!(running[2].node.progress().schema_level, SCHEMA_LEVEL_MIN);
    assert_applied(running[0].node.propose(token_command("t1")).await.unwrap());
    let refused = running[0].node.propose(newer_level_command()).await.unwrap_err();
    assert!(matches!(refused, ProposeError::Level { .. }), "{refused}");
    assert!(refused.to_string().contains("ctl cluster members"), "{refused}");

    // Upgrade all members.
    for member in running {
        member.kill().await;
    }
    cluster.levels.clear();
    let mut running = Vec::new();
    for id in 1..=3 {
        running.push(cluster.start(id).await);
    }
    assert_applied(running[0].node.propose(raise_level_command()).await.unwrap());
    for member in &running {
        assert_eq!(member.node.read().await.unwrap().level(), SCHEMA_LEVEL);
    }
    // The command now reaches the state machine, which rejects it because the namespace is missing.
    let reply = running[0].node.propose(newer_level_command()).await.unwrap();
    assert!(format!("{reply:?}").contains("namespace default"), "{reply:?}");

    // A downgraded member stops instead of applying entries that it does not support.
    for member in running {
        member.kill().await;
    }
    cluster.levels.insert(3, SCHEMA_LEVEL_MIN);
    let _others = [cluster.start(1).await, cluster.start(2).await];
    let (log, snapshots) = open_dirs(&cluster.tmp.path().join("3")).await;
    let cause = match cluster.start_on(3, log, snapshots).await {
        Err(cause) => cause.to_string(),
        Ok(older) => {
            let ended = tokio::time::timeout(TIMEOUT, older.node.wait_until_stopped()).await;
            ended.expect("the older member stops")
        }
    };
    assert!(cause.contains("install the newer one"), "{cause}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn common_level_is_the_minimum_and_unknown_while_a_member_is_down() {
    let mut cluster = Cluster::new(1000);
    cluster.levels.insert(2, SCHEMA_LEVEL_MIN);
    let mut running = cluster.start_three().await;
    let leader = running[0].node.clone();
    assert_eq!(leader.common_level().await, Some(SCHEMA_LEVEL_MIN));
    assert_eq!(leader.schema_level(), SCHEMA_LEVEL);
    running.pop().unwrap().kill().await;
    eventually("an unknown level while a member is down", async || {
        leader.common_level().await.is_none().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_member_holds_the_level_until_its_file_is_removed() {
    let mut cluster = Cluster::new(1000);
    let running = cluster.start_three().await;
    let leader = &running[0].node;
    for id in 1..=3 {
        let file = cluster.config(id).hold_file.unwrap();
        std::fs::write(&file, "").unwrap();
        assert_eq!(leader.common_level().await, None, "member {id} holds the level");
        std::fs::remove_file(&file).unwrap();
        let level = eventually("the release of the hold", async || leader.common_level().await).await;
        assert_eq!(level, SCHEMA_LEVEL);
    }
}
