//! The leader's HorizontalPodAutoscaler loop. Every 15 seconds it queries the nodes and the metrics adapters, and proposes the scaling
//! decisions. It sends no query if there are no autoscalers.

mod adapters;
mod poller;

use std::time::Duration;

use proto::state::v1::command_reply::Reply;
use proto::state::v1::{Command, CommandReply, command};
use reconcile::autoscaler::{
    self, Autoscalers, ContainerUsage, Decision, Measurements, MetricsApi, PodUsages,
};
use state::State;

use self::adapters::AdapterClient;
use crate::aggregator::Aggregator;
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
pub(crate) async fn run(node: Node, calls: NodeCalls, aggregator: Aggregator, events: Events) {
    let mut leadership = node.leadership();
    loop {
        let Ok(term) = leadership.wait_for(|now| now.is_me).await.map(|now| now.term) else {
            return;
        };
        let mut deposed = leadership.clone();
        let ended = tokio::select! {
            biased;
            ended = deposed.wait_for(|now| !now.is_me || now.term != term) => ended.is_err(),
            () = run_as_leader(&node, &calls, &aggregator, &events) => false,
        };
        if ended {
            return;
        }
    }
}

async fn run_as_leader(node: &Node, calls: &NodeCalls, aggregator: &Aggregator, events: &Events) {
    let mut autoscalers = Autoscalers::default();
    let [mut custom, mut external] = [MetricsApi::Custom, MetricsApi::External].map(AdapterClient::new);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let state = match node.read().await {
            Ok(state) if has_autoscalers(&state) => state,
            Ok(_) => continue,
            Err(cause) => {
                tracing::info!(%cause, "autoscaling is paused until there is a quorum");
                continue;
            }
        };
        let needed = autoscaler::needed_metrics(&state);
        let (usages, mut responses, mut more) = tokio::join!(
            fetch_pod_usage(calls, needed.pods),
            custom.fetch(aggregator, &state, &needed.queries),
            external.fetch(aggregator, &state, &needed.queries),
        );
        responses.append(&mut more);
        reconcile(
            node,
            events,
            &mut autoscalers,
            &Measurements { usages, responses },
        )
        .await;
    }
}

fn has_autoscalers(state: &State) -> bool {
    let mut all = state.entries(model::Kind::HorizontalPodAutoscaler, None, None);
    all.next().is_some()
}

async fn reconcile(node: &Node, events: &Events, autoscalers: &mut Autoscalers, measurements: &Measurements) {
    for attempt in 0..ATTEMPTS_MAX {
        let Ok(state) = node.read().await else { return };
        let now = clock::now_ms();
        let decisions = autoscalers.decide(&state, measurements, now);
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
