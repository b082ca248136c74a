//! Runs the requests to one metrics API in the background. A slow response reaches a later evaluation, so it neither fails its own
//! autoscaler nor holds up the other ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Concurrent requests. One server may serve both metrics APIs, and its availability checks need a part of the tunnel's 64 requests.
const CONCURRENT_REQUESTS_MAX: usize = 24;
/// How long an evaluation waits for a request that it has started.
const WAIT: Duration = Duration::from_secs(1);
/// The same for the first request of a query, which has no earlier response to fall back on.
const FIRST_WAIT: Duration = Duration::from_secs(5);
/// An older response is not used. The next request starts within about 15 s and may take 60 s.
const AGE_MAX: Duration = Duration::from_secs(80);

/// The running request and the latest response of each query.
pub(super) struct Poller<Q, R> {
    queries: BTreeMap<Q, Progress<R>>,
    /// Requests get their permits in order, so none starves.
    permits: Arc<Semaphore>,
}

struct Progress<R> {
    /// At most one task. Dropping the set cancels it.
    request: JoinSet<(Instant, R)>,
    /// No evaluation waits for the request beyond this time.
    deadline: Instant,
    latest: Option<(Instant, R)>,
}

impl<R: 'static> Progress<R> {
    /// Stores the response if it has arrived, or arrives before the deadline.
    async fn receive(&mut self) {
        let mut joined = self.request.try_join_next();
        if joined.is_none() && Instant::now() < self.deadline {
            joined = timeout_at(self.deadline, self.request.join_next())
                .await
                .unwrap_or_default();
        }
        match joined {
            Some(Ok(response)) => self.latest = Some(response),
            Some(Err(cause)) => tracing::error!(%cause, "the request for a metric failed"),
            None => {}
        }
    }
}

impl<Q: Clone + Ord, R: Clone + Send + 'static> Poller<Q, R> {
    pub(super) fn new() -> Self {
        Self {
            queries: BTreeMap::new(),
            permits: Arc::new(Semaphore::new(CONCURRENT_REQUESTS_MAX)),
        }
    }

    /// Starts a request for each query without a running one, cancels those of other queries, and returns the latest responses.
    pub(super) async fn poll<F>(&mut self, queries: &[Q], send: impl Fn(&Q) -> F) -> BTreeMap<Q, R>
    where
        F: Future<Output = R> + Send + 'static,
    {
        let (mut earlier, now) = (std::mem::take(&mut self.queries), Instant::now());
        for query in queries {
            let mut progress = earlier.remove(query).unwrap_or_else(|| Progress {
                request: JoinSet::new(),
                deadline: now + FIRST_WAIT,
                latest: None,
            });
            progress.receive().await;
            if progress.request.is_empty() {
                let (permits, request) = (self.permits.clone(), send(query));
                progress.deadline = progress.deadline.max(now + WAIT);
                progress.request.spawn(async move {
                    let _permit = permits.acquire().await; // the semaphore is never closed
                    let response = request.await;
                    (Instant::now(), response)
                });
            }
            self.queries.insert(query.clone(), progress);
        }
        drop(earlier);
        let mut responses = BTreeMap::new();
        for (query, progress) in &mut self.queries {
            progress.receive().await;
            if let Some((time, response)) = &progress.latest
                && time.elapsed() <= AGE_MAX
            {
                responses.insert(query.clone(), response.clone());
            }
        }
        responses
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::autoscale::INTERVAL;

    /// Runs one evaluation, in which each query takes its own number of seconds and returns `round`. Returns the responses and the wait.
    async fn evaluate(
        poller: &mut Poller<u64, u32>,
        queries: &[u64],
        round: u32,
    ) -> (Vec<(u64, u32)>, Duration) {
        sleep(INTERVAL).await;
        let start = Instant::now();
        let responses = poller.poll(queries, |&seconds| async move {
            sleep(Duration::from_secs(seconds)).await;
            round
        });
        (Vec::from_iter(responses.await), start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn slow_response_reaches_a_later_evaluation() {
        let (mut poller, queries) = (Poller::new(), [0, 8, 30]);
        for (round, responses, wait) in [
            (1, vec![(0, 1)], FIRST_WAIT),
            (2, vec![(0, 2), (8, 1)], WAIT),
            (3, vec![(0, 3), (8, 2), (30, 1)], WAIT),
            (4, vec![(0, 4), (8, 3), (30, 1)], WAIT),
        ] {
            assert_eq!(evaluate(&mut poller, &queries, round).await, (responses, wait));
        }
        sleep(2 * AGE_MAX).await;
        assert_eq!(evaluate(&mut poller, &queries, 5).await.0, [(0, 5)]);
    }

    #[tokio::test(start_paused = true)]
    async fn queued_request_starts_when_another_query_is_removed() {
        let mut poller = Poller::new();
        let queries = Vec::from_iter((1000..).take(CONCURRENT_REQUESTS_MAX).chain([0]));
        assert_eq!(evaluate(&mut poller, &queries, 1).await.0, []);
        assert_eq!(evaluate(&mut poller, &queries[1..], 2).await.1, Duration::ZERO);
        assert_eq!(evaluate(&mut poller, &queries[1..], 3).await.0, [(0, 3)]);
    }
}
