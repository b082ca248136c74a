//! The leader's HorizontalPodAutoscaler loop. Every 15 seconds it queries the nodes and the metrics adapters, and proposes the scaling
//! decisions. It sends no query if there are no autoscalers.

mod adapters;
mod poller;
#[cfg(test)]
mod tests;

use std::time::Duration;

use base::Backoff;
use extensions::aggregator::Aggregator;
use extensions::webhooks::{Dispatcher, ReviewLimits};
use host::clock;
use nodes::events::Events;
use nodes::node_calls::NodeCalls;
use raft::{CommitError, Term};
use reconcile::autoscaler::{
    self, Autoscalers, ContainerUsage, Decision, Measurements, MetricsApi, PodUsages, ScaleReview,
};
use state::State;
use tokio::task::JoinSet;

use self::adapters::AdapterClient;

/// Matches the interval at which nodes report usage.
const INTERVAL: Duration = Duration::from_secs(15);
/// The most consecutive attempts when a target changes concurrently with its scaling.
const ATTEMPTS_MAX: u32 = 4;
/// The backoff after a rejected attempt.
const BACKOFF: Backoff = Backoff::from_millis(10, 1_000);

/// Runs the loop for one term.
pub(crate) async fn run(term: Term, calls: NodeCalls, aggregator: Aggregator, events: Events) {
    let mut scaler = Scaler::new(&term, &events, Dispatcher::new(calls.tunnel()));
    let [mut custom, mut external] = [MetricsApi::Custom, MetricsApi::External].map(AdapterClient::new);
    loop {
        scaler.finish_reviews_for(INTERVAL).await;
        let state = match term.node.read().await {
            Ok(state) if has_autoscalers(&state) => state,
            Ok(_) => continue,
            Err(cause) => {
                tracing::info!(%cause, "autoscaling is paused until there is a quorum");
                continue;
            }
        };
        let needed = autoscaler::needed_metrics(&state);
        let (usages, mut responses, mut more) = tokio::join!(
            fetch_pod_usage(&calls, needed.pods),
            custom.fetch(&aggregator, &state, &needed.queries),
            external.fetch(&aggregator, &state, &needed.queries),
        );
        responses.append(&mut more);
        scaler.reconcile(&Measurements { usages, responses }).await;
    }
}

fn has_autoscalers(state: &State) -> bool {
    let mut all = state.entries(model::Kind::HorizontalPodAutoscaler, None, None);
    all.next().is_some()
}

/// Proposes the decisions of one term. Their reviews run in the background, so that a slow webhook delays no other autoscaler.
struct Scaler<'a> {
    term: &'a Term,
    events: &'a Events,
    dispatcher: Dispatcher,
    autoscalers: Autoscalers,
    limits: ReviewLimits,
    /// Each task returns the admitted replica count, or the reason of the denial.
    reviews: JoinSet<(ScaleReview, Result<i32, String>)>,
}

impl<'a> Scaler<'a> {
    fn new(term: &'a Term, events: &'a Events, dispatcher: Dispatcher) -> Self {
        Self {
            term,
            events,
            dispatcher,
            autoscalers: Autoscalers::default(),
            limits: ReviewLimits::default(),
            reviews: JoinSet::new(),
        }
    }

    async fn reconcile(&mut self, measurements: &Measurements) {
        self.propose_with_retries(|autoscalers, state, now| autoscalers.decide(state, measurements, now))
            .await;
        for review in self.autoscalers.take_reviews() {
            let permits = self
                .limits
                .for_namespace(&model::object::meta(&review.target).namespace);
            let (node, dispatcher) = (self.term.node.clone(), self.dispatcher.clone());
            self.reviews.spawn(async move {
                let verdict = async {
                    let _permits = permits.acquire().await.map_err(|cause| cause.to_string())?;
                    let state = node.local_state();
                    let verdict = Box::pin(dispatcher.review_autoscaling(&state, &review)).await;
                    verdict.map_err(|denial| denial.message)
                };
                let verdict = verdict.await;
                (review, verdict)
            });
        }
    }

    /// Waits for `duration`, and meanwhile proposes the result of each review.
    async fn finish_reviews_for(&mut self, duration: Duration) {
        let end = tokio::time::Instant::now() + duration;
        while let Ok(Some(joined)) = tokio::time::timeout_at(end, self.reviews.join_next()).await {
            match joined {
                Ok((review, verdict)) => self.finish_review(&review, &verdict).await,
                Err(cause) => {
                    tracing::error!(%cause, "the admission of an autoscaler's change failed");
                    // The task's autoscaler is unknown, and would wait for its review forever.
                    self.autoscalers = Autoscalers::default();
                }
            }
        }
        tokio::time::sleep_until(end).await;
    }

    async fn finish_review(&mut self, review: &ScaleReview, verdict: &Result<i32, String>) {
        self.propose_with_retries(|autoscalers, state, now| {
            Vec::from_iter(autoscalers.finish_review(state, review, verdict, now))
        })
        .await;
    }

    /// Calls `decide` at least once. The local state is sufficient, because every decision has preconditions.
    async fn propose_with_retries(
        &mut self,
        decide: impl Fn(&mut Autoscalers, &State, i64) -> Vec<Decision>,
    ) {
        for attempt in 0..ATTEMPTS_MAX {
            let now = clock::now_ms();
            let decisions = decide(&mut self.autoscalers, &self.term.node.local_state(), now);
            let mut is_done = true;
            for decision in decisions {
                match self.term.commit(decision.transaction.clone()).await {
                    Ok(()) => {
                        self.autoscalers.record_applied(&decision, now);
                        self.events.record(decision.events);
                    }
                    Err(CommitError::Rejected(_)) => is_done = false,
                    Err(cause) => return tracing::info!(%cause, "an autoscaler's step was not confirmed"),
                }
            }
            if is_done {
                return;
            }
            tokio::time::sleep(BACKOFF.delay(attempt)).await;
        }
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
