//! The leader's HorizontalPodAutoscaler loop. Every 15 seconds it queries the usage of the target pods and proposes the scaling decisions.
//! It sends no query if there are no autoscalers.

use std::time::Duration;

use proto::state::v1::command_reply::Reply;
use proto::state::v1::{Command, CommandReply, command};
use reconcile::autoscaler::{self, Autoscalers, ContainerUsage, Decision, PodUsages};
use state::State;

use crate::clock;
use crate::events::Events;
use crate::node_calls::NodeCalls;
use crate::raft::Node;
use crate::security::new_uuid;

/// Matches the interval at which nodes report usage.
const INTERVAL: Duration = Duration::from_secs(15);
/// The most consecutive attempts when a target changes concurrently with its scaling.
const ATTEMPTS_MAX: u32 = 4;
/// Backoff after the first rejected attempt; it doubles with each further one.
const BACKOFF: Duration = Duration::from_millis(10);

/// Runs the loop in every term that this member leads, until Raft stops.
pub(crate) async fn run(node: Node, calls: NodeCalls, events: Events) {
    let mut leadership = node.leadership();
    loop {
        let Ok(term) = leadership.wait_for(|now| now.is_me).await.map(|now| now.term) else {
            return;
        };
        let mut deposed = leadership.clone();
        let ended = tokio::select! {
            biased;
            ended = deposed.wait_for(|now| !now.is_me || now.term != term) => ended.is_err(),
            () = run_as_leader(&node, &calls, &events) => false,
        };
        if ended {
            return;
        }
    }
}

async fn run_as_leader(node: &Node, calls: &NodeCalls, events: &Events) {
    let mut autoscalers = Autoscalers::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        match node.read().await {
            Ok(state) => reconcile(node, calls, events, &mut autoscalers, state).await,
            Err(cause) => tracing::info!(%cause, "autoscaling is paused until there is a quorum"),
        }
    }
}

async fn reconcile(
    node: &Node,
    calls: &NodeCalls,
    events: &Events,
    autoscalers: &mut Autoscalers,
    state: State,
) {
    if state
        .list(model::Kind::HorizontalPodAutoscaler, None, None)
        .next()
        .is_none()
    {
        return;
    }
    let figures = fetch_pod_usage(calls, autoscaler::pods_to_measure(&state)).await;
    for attempt in 0..ATTEMPTS_MAX {
        let Ok(state) = node.read().await else { return };
        let now = clock::now_ms();
        let decisions = autoscalers.decide(&state, &figures, now);
        let mut is_done = true;
        for decision in decisions {
            match propose(node, &decision).await {
                Some(true) => {
                    autoscalers.record_applied(&decision, now);
                    events.record(decision.events);
                }
                Some(false) => is_done = false,
                None => return,
            }
        }
        if is_done {
            return;
        }
        tokio::time::sleep(BACKOFF * (1 << attempt)).await;
    }
}

async fn fetch_pod_usage(calls: &NodeCalls, uids: Vec<String>) -> PodUsages {
    let usage = calls.usage_of_pods(&uids).await;
    let pods = usage.pods.into_iter().map(|pod| {
        let containers = pod.containers.into_iter().map(|container| ContainerUsage {
            container: container.name,
            cpu: container.cpu,
            memory: container.memory,
        });
        (pod.uid, containers.collect())
    });
    pods.collect()
}

/// Returns whether the decision was applied or rejected as stale, or `None` if the outcome is unknown.
async fn propose(node: &Node, decision: &Decision) -> Option<bool> {
    let command = Command {
        request_id: new_uuid(),
        time: Some(clock::timestamp(clock::now_ms())),
        level: state::schema_level::AUTOSCALERS,
        kind: Some(command::Kind::Transaction(decision.transaction.clone())),
        ..Command::default()
    };
    match node.propose(command).await {
        Ok(CommandReply {
            reply: Some(Reply::Applied(_)),
        }) => Some(true),
        Ok(_) => Some(false),
        Err(cause) => {
            tracing::info!(%cause, "an autoscaler's step was not confirmed");
            None
        }
    }
}
