//! Tests of proposal batching, through a follower and at the leader.

use std::time::Duration;

use futures_util::future::join_all;
use proto::state::v1::{CommandReply, command, command_reply};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::linger;
use crate::tests::cluster::{Cluster, assert_applied, config_map_command, contains_write, token_command};

/// The number of concurrent commands.
const COMMANDS: u64 = 200;

fn is_refused(reply: &CommandReply) -> bool {
    matches!(reply.reply, Some(command_reply::Reply::Refused(_)))
}

/// Each token is created twice with different request ids: one command is applied and the other is rejected.
#[tokio::test]
async fn concurrent_commands_share_entries_and_get_own_replies() {
    let mut cluster = Cluster::ignoring_stalls(10_000);
    let nodes = cluster.start_three().await;
    for (round, node) in nodes.iter().enumerate() {
        let before = node.node.progress().last_log_index;
        let commands = (0..COMMANDS).map(|number| {
            let mut command = token_command(&format!("t{round}-{}", number / 2));
            command.request_id = format!("{round}-{number}");
            node.node.propose(command)
        });
        let replies: Vec<CommandReply> = join_all(commands).await.into_iter().map(Result::unwrap).collect();
        for pair in replies.chunks(2) {
            assert_eq!(
                pair.iter().filter(|reply| is_refused(reply)).count(),
                1,
                "{pair:?}"
            );
        }
        assert_applied(
            node.node
                .propose(token_command(&format!("last-{round}")))
                .await
                .unwrap(),
        );
        let state = node.node.read().await.unwrap();
        assert!((0..COMMANDS / 2).all(|number| state.token(&format!("t{round}-{number}")).is_some()));
        let entries = node.node.progress().last_log_index - before;
        assert!(
            entries < COMMANDS / 4,
            "{entries} entries for {COMMANDS} commands"
        );
    }
}

#[tokio::test]
async fn leader_decision_commits_only_in_its_term() {
    let mut cluster = Cluster::ignoring_stalls(10_000);
    let nodes = cluster.start_three().await;
    let first = &nodes[0].node;
    let term = first.led_term();
    assert_applied(
        first
            .propose_in_term(term, token_command("in-time"))
            .await
            .unwrap(),
    );
    // Check under another leader, and again after this member is reelected.
    for next in [2, 1] {
        first.transfer_leadership(next).await.unwrap();
        let mut leadership = first.leadership();
        leadership.wait_for(|now| now.leader == Some(next)).await.unwrap();
        let beside = first.propose(token_command(&format!("beside-{next}")));
        let (late, beside) = tokio::join!(first.propose_in_term(term, token_command("late")), beside);
        assert!(late.is_err());
        assert_applied(beside.unwrap());
        assert!(!contains_write(&first.read().await.unwrap(), "late"));
    }
}

/// The commands exceed one entry. The runtime has one thread, so all are queued before the first batch starts.
#[tokio::test]
async fn large_commands_among_small_ones_all_arrive() {
    let mut cluster = Cluster::ignoring_stalls(10_000);
    let nodes = cluster.start_three().await;
    // Create the namespace that all later commands put.
    assert_applied(
        nodes[0]
            .node
            .propose(config_map_command("first", 10))
            .await
            .unwrap(),
    );
    for (round, node) in nodes.iter().enumerate() {
        let commands = (0..72).map(|number| {
            let bytes = if number % 3 == 0 { 300 << 10 } else { 10 };
            node.node
                .propose(config_map_command(&format!("m{round}-{number}"), bytes))
        });
        join_all(commands)
            .await
            .into_iter()
            .for_each(|reply| assert_applied(reply.unwrap()));
    }
}

/// The entry is published in parts, and one of its commands exceeds the size of a part.
#[tokio::test]
async fn entry_published_in_parts_replies_to_each_command() {
    const STEPS: [usize; 6] = [1, 600, 600, 1_100, 1, 600];
    let mut cluster = Cluster::ignoring_stalls(10_000);
    let nodes = cluster.start_three().await;
    assert_applied(
        nodes[0]
            .node
            .propose(config_map_command("first", 1))
            .await
            .unwrap(),
    );
    for (round, node) in nodes.iter().enumerate() {
        let name = |number: usize| format!("m{round}-{number}");
        let before = node
            .node
            .read()
            .await
            .map(|_| node.node.progress().last_log_index);
        let commands = STEPS.into_iter().enumerate().map(|(number, steps)| {
            let mut command = config_map_command(&name(number), 1);
            if let Some(command::Kind::Transaction(all)) = &mut command.kind {
                all.operations = vec![all.operations[1].clone(); steps];
            }
            node.node.propose(command)
        });
        for (number, reply) in join_all(commands).await.into_iter().enumerate() {
            let Some(command_reply::Reply::Applied(reply)) = reply.unwrap().reply else {
                panic!("{number} was refused");
            };
            assert_eq!(reply.objects.len(), STEPS[number]);
            assert_eq!(model::object::meta(&reply.objects[0]).name, name(number));
        }
        let state = node.node.read().await.unwrap();
        assert!((0..STEPS.len()).all(|number| contains_write(&state, &name(number))));
        assert_eq!(node.node.progress().last_log_index - before.unwrap(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn linger_waits_for_previous_callers_within_its_bound() {
    // Cases: size of the previous batch, its duration, callers that return at one per millisecond, expected wait.
    for (answered, took_ms, again, waited_ms) in [
        (1, 8, 0, 0..=0),
        (3, 8, 3, 0..=0),
        (4, 8, 4, 3..=4),
        (4, 0, 4, 0..=0),
        (20, 8, 0, 7..=8),
        (20, 5000, 0, 9..=10),
        (200, 8, 200, 0..=0),
    ] {
        let (callers, queue) = mpsc::channel(256);
        tokio::spawn(async move {
            for _ in 0..again {
                tokio::time::sleep(Duration::from_millis(1)).await;
                // The receiver may already be dropped.
                callers.send(()).await.ok();
            }
        });
        let begun = Instant::now();
        linger(&queue, answered, Duration::from_millis(took_ms)).await;
        let waited = begun.elapsed().as_millis();
        assert!(
            waited_ms.contains(&waited),
            "{answered} after {took_ms} ms: {waited} ms"
        );
    }
}
