//! Selects the controller for a call: it tries each until one responds that can reach a quorum.
//!
//! A partitioned controller still accepts calls, and reports only after ten seconds that there is no leader. So a call that gets no
//! response for a while is also sent to another controller, and the controller that responds receives later calls first.

use std::time::{Duration, Instant};

use base::Backoff;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use model::{Kind, default, object};
use rpc::tls::Controllers;
use rpc::v1::api_client::ApiClient;
use rpc::v1::{GetRequest, WatchEvent};
use tonic::{Response, Status, Streaming};

use super::{Api, Cluster, MESSAGE_BYTES_MAX, RETRY_DELAY, is_tls_rejection};
use crate::bearer::BearerInterceptor;
use crate::error;

/// How long a call is retried after its response was lost. This is longer than the time for which a terminating member drains calls (5 s).
/// It is shorter than the time for which a member waits for a leader (10 s), so a "no leader" error is not retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(8);
/// The backoff before a call is repeated.
const BACKOFF: Backoff =
    Backoff::from_millis(RETRY_DELAY.as_millis() as i64, RETRY_TIMEOUT.as_millis() as i64);
/// The delay before a call is also sent to another controller. It is many times the duration of a read in a busy cluster.
const HEDGE_DELAY: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 2_000 });
/// Concurrent attempts of one call. Of five controllers, two may be partitioned or three may be slow.
const CONCURRENT_ATTEMPTS_MAX: usize = 5;
/// After this long without an event, a watch checks whether its member is partitioned.
const WATCH_IDLE_MAX: Duration = Duration::from_secs(10);

/// A connection to one of the controllers.
#[derive(Clone)]
pub(super) struct Connection {
    /// Unique within the process.
    id: u32,
    api: Api,
}

impl Connection {
    /// Creates the initial connection.
    pub(super) fn first(controllers: &Controllers, bearer: &BearerInterceptor) -> Self {
        Self::new(0, controllers, bearer)
    }

    fn new(number: u32, controllers: &Controllers, bearer: &BearerInterceptor) -> Self {
        let api = ApiClient::with_interceptor(controllers.channel(), bearer.clone());
        Self {
            id: number,
            api: api.max_decoding_message_size(MESSAGE_BYTES_MAX),
        }
    }
}

impl Cluster {
    /// Returns the API client for the controller that responded last.
    pub fn api(&self) -> Api {
        self.member.borrow().api.clone()
    }

    /// Returns an API client with its own connection, so that an unread stream on it blocks no other call.
    pub fn dedicated_api(&self) -> Api {
        self.next_connection().api
    }

    /// As [`Self::dedicated_api`], with failover.
    pub fn with_own_connection(&self) -> Self {
        let cluster = self.clone();
        cluster.switch_controller();
        cluster
    }

    /// Opens a new connection, to another controller if one is reachable.
    fn next_connection(&self) -> Connection {
        let number = self.connections_opened.get() + 1;
        self.connections_opened.set(number);
        Connection::new(number, &self.controllers, &self.bearer)
    }

    /// Sends an idempotent call: a read, or a write with a request id, for which a member repeats its first response.
    /// The call goes to another member if the connection is lost before the response, or if the member terminates, finds no
    /// leader or does not respond for a while.
    pub async fn call<M: Clone, T>(
        &self,
        request: M,
        call: impl AsyncFn(Api, M) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let began = Instant::now();
        let mut retries = 0;
        let ask = async |member: Connection, after: Duration| {
            // Skip the timer if there is no delay, because even a zero timer waits until the next whole millisecond.
            if !after.is_zero() {
                tokio::time::sleep(after).await;
            }
            let response = call(member.api.clone(), request.clone()).await;
            (member, response)
        };
        let mut attempts = FuturesUnordered::new();
        attempts.push(ask(self.member.borrow().clone(), Duration::ZERO));
        let mut failed = None;
        loop {
            tokio::select! {
                            biased;
                            Some((member, response)) = attempts.next() => {
                                let status = match response {
                                    Err(status) if error::is_connection_lost(&status) => status,
                                    response => {
                                        *self.member.borrow_mut() = member;
                                        return response.map(Response::into_inner);
                                    }
                                };
                                // An unreachable error means that every controller has been tried already.
                                let again = !error::is_unreachable(&status) && !is_tls_rejection(&status);
                                let pause = BACKOFF.delay(retries);
            if again && began.elapsed() + pause < RETRY_TIMEOUT {
                                    let member = if self.has_multiple_endpoints { self.next_connection() } else { member };
                                    attempts.push(ask(member, pause));
                                    retries += 1;
                                } else if attempts.is_empty() {
                                    return Err(status);
                                } else {
                                    failed = Some(status);
                                }
                            }
                            () = tokio::time::sleep(HEDGE_DELAY) => match failed.take() {
                                Some(status) if began.elapsed() >= RETRY_TIMEOUT => return Err(status),
                                other => {
                                    failed = other;
                                    if self.has_multiple_endpoints && attempts.len() < CONCURRENT_ATTEMPTS_MAX {
                                        attempts.push(ask(self.next_connection(), Duration::ZERO));
                                    }
                                }
                            }
                        }
        }
    }

    /// Sends a call that must not be repeated, to a controller that can reach a quorum.
    pub async fn call_once<M, T>(
        &self,
        request: M,
        call: impl AsyncFnOnce(Api, M) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        self.select_healthy_controller().await?;
        call(self.api(), request).await.map(Response::into_inner)
    }

    /// Switches to another controller for later calls.
    pub fn switch_controller(&self) {
        let next = self.next_connection();
        *self.member.borrow_mut() = next;
    }

    /// Switches away from a partitioned controller if a better one exists. Fails if no controller is reachable.
    pub async fn select_healthy_controller(&self) -> Result<(), Status> {
        if !self.has_multiple_endpoints {
            return Ok(());
        }
        let request = GetRequest {
            key: Some(object::make_key(Kind::Namespace, "", default::NAMESPACE)),
            stale: false,
        };
        let response = self
            .call(request, async |mut api, request| api.get(request).await)
            .await;
        match response {
            Err(status) if error::is_unreachable(&status) || is_tls_rejection(&status) => Err(status),
            // A permission error also proves that the controller reaches a quorum. If there is no quorum, the actual call reports that.
            _ => Ok(()),
        }
    }
}

/// The events of a watch, for as long as its controller receives changes.
pub struct WatchStream<'c> {
    cluster: &'c Cluster,
    member: u32,
    stream: Streaming<WatchEvent>,
}

impl<'c> WatchStream<'c> {
    pub(super) fn new(cluster: &'c Cluster, stream: Streaming<WatchEvent>) -> Self {
        Self {
            cluster,
            member: cluster.member.borrow().id,
            stream,
        }
    }

    /// Returns the next event, or UNAVAILABLE if the watch must move to another controller. Cancel-safe.
    pub async fn message(&mut self) -> Result<Option<WatchEvent>, Status> {
        loop {
            if let Ok(response) = tokio::time::timeout(WATCH_IDLE_MAX, self.stream.message()).await {
                return response;
            }
            self.cluster.select_healthy_controller().await?;
            if self.cluster.member.borrow().id != self.member {
                return Err(Status::unavailable(
                    "this controller is partitioned from the other controllers",
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tonic::Code;

    use super::*;
    use crate::config::Context;

    /// Returns a cluster whose endpoints have no listener. The tests never connect to them.
    fn cluster(controllers: usize) -> Cluster {
        let key = rcgen::KeyPair::generate().unwrap();
        let ca = rcgen::CertificateParams::default().self_signed(&key).unwrap();
        let context = Context {
            name: "test".to_owned(),
            endpoints: vec!["127.0.0.1:1".to_owned(); controllers],
            ca: ca.pem(),
            token: "token".to_owned(),
            ..Context::default()
        };
        Cluster::connect(&context, None).unwrap()
    }

    /// Sends one call. `responses` are the responses to its attempts, in order; `None` never responds.
    async fn call_with_responses(
        cluster: &Cluster,
        responses: &[Option<Result<u32, Status>>],
    ) -> (Result<u32, Status>, usize) {
        let calls = Cell::new(0);
        let response = cluster
            .call((), async |_, ()| {
                let word = responses.get(calls.replace(calls.get() + 1)).cloned().flatten();
                match word {
                    Some(word) => word.map(Response::new),
                    None => std::future::pending().await,
                }
            })
            .await;
        (response, calls.get())
    }

    #[tokio::test]
    async fn call_fails_over_from_a_silent_or_leaderless_controller() {
        let alone = Status::unavailable("no controller leads");
        for word in [None, Some(Err(alone.clone()))] {
            let cluster = cluster(3);
            let (response, calls) = call_with_responses(&cluster, &[word, Some(Ok(7))]).await;
            assert_eq!((response.unwrap(), calls), (7, 2));
            let good = cluster.member.borrow().id;
            assert_ne!(good, 0);
            // Later calls go to that controller first.
            assert_eq!(call_with_responses(&cluster, &[Some(Ok(8))]).await.0.unwrap(), 8);
            assert_eq!(cluster.member.borrow().id, good);
        }
    }

    #[tokio::test]
    async fn application_error_is_not_retried() {
        let refused = Err(Status::not_found("no such pod"));
        let (response, calls) = call_with_responses(&cluster(3), &[None, Some(refused), Some(Ok(1))]).await;
        assert_eq!((response.unwrap_err().code(), calls), (Code::NotFound, 2));
    }

    #[tokio::test]
    async fn call_to_a_single_controller_is_not_hedged() {
        let cluster = cluster(1);
        let attempts = call_with_responses(&cluster, &[None, Some(Ok(1))]);
        tokio::time::timeout(4 * HEDGE_DELAY, attempts).await.unwrap_err();
        assert_eq!(cluster.member.borrow().id, 0);
    }
}
