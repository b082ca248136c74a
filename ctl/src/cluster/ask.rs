//! Selects the controller for a call: it tries each until one responds that can reach a quorum.
//!
//! A partitioned controller still accepts calls, and reports only after ten seconds that there is no leader. So a call that gets no
//! response for a while is also sent to another controller, and the controller that responds receives later calls first.

use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use model::{Kind, default, object};
use rpc::tls::Controllers;
use rpc::v1::api_client::ApiClient;
use rpc::v1::{GetRequest, WatchEvent};
use tonic::{Response, Status, Streaming};

use super::{Api, CALL_PAUSE, Cluster, MESSAGE_BYTES_MAX, is_refused};
use crate::bearer::Bearer;
use crate::error;

/// How long a call is retried after its response was lost. This is longer than a terminating member drains calls (5 s). It is shorter
/// than a member waits for a leader (10 s), so the error that there is no leader is final.
const CALL_PATIENCE: Duration = Duration::from_secs(8);
/// The delay before a call is also sent to another controller. It is many times the duration of a read in a busy cluster.
const ANSWER_WAIT: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 2_000 });
/// Concurrent attempts of one call. Of five controllers, two may be partitioned or three may be slow.
const ASKED_MAX: usize = 5;
/// After this long without an event, a watch checks whether its member is partitioned.
const QUIET_MAX: Duration = Duration::from_secs(10);

/// A connection to one of the controllers.
#[derive(Clone)]
pub(super) struct Member {
    /// Unique within the process.
    number: u32,
    api: Api,
}

impl Member {
    /// Creates the initial connection.
    pub(super) fn first(controllers: &Controllers, bearer: &Bearer) -> Self {
        Self::new(0, controllers, bearer)
    }

    fn new(number: u32, controllers: &Controllers, bearer: &Bearer) -> Self {
        let api = ApiClient::with_interceptor(controllers.channel(), bearer.clone());
        Self {
            number,
            api: api.max_decoding_message_size(MESSAGE_BYTES_MAX),
        }
    }
}

impl Cluster {
    /// Returns the API client for the controller that responded last.
    pub(crate) fn api(&self) -> Api {
        self.member.borrow().api.clone()
    }

    /// Returns an API client with its own connection, so that an unread stream on it blocks no other call.
    pub(crate) fn api_apart(&self) -> Api {
        self.next().api
    }

    /// Opens a new connection, to another controller if one is reachable.
    fn next(&self) -> Member {
        let number = self.connected.get() + 1;
        self.connected.set(number);
        Member::new(number, &self.controllers, &self.bearer)
    }

    /// Sends an idempotent call: a read, or a write with a request id, for which a member repeats its first response.
    /// The call goes to another member if the connection is lost before the response, or if the member terminates, finds no
    /// leader or does not respond for a while.
    pub(crate) async fn call<M: Clone, T>(
        &self,
        request: M,
        call: impl AsyncFn(Api, M) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let began = Instant::now();
        let mut pause = CALL_PAUSE;
        let ask = async |member: Member, after: Duration| {
            // Even a zero timer waits until the next whole millisecond.
            if !after.is_zero() {
                tokio::time::sleep(after).await;
            }
            let answer = call(member.api.clone(), request.clone()).await;
            (member, answer)
        };
        let mut asked = FuturesUnordered::new();
        asked.push(ask(self.member.borrow().clone(), Duration::ZERO));
        let mut failed = None;
        loop {
            tokio::select! {
                biased;
                Some((member, answer)) = asked.next() => {
                    let status = match answer {
                        Err(status) if error::is_lost(&status) => status,
                        answer => {
                            *self.member.borrow_mut() = member;
                            return answer.map(Response::into_inner);
                        }
                    };
                    // An unreachable error means that every controller has been tried already.
                    let again = !error::is_unreachable(&status) && !is_refused(&status);
                    if again && began.elapsed() + pause < CALL_PATIENCE {
                        let member = if self.has_others { self.next() } else { member };
                        asked.push(ask(member, pause));
                        pause *= 2;
                    } else if asked.is_empty() {
                        return Err(status);
                    } else {
                        failed = Some(status);
                    }
                }
                () = tokio::time::sleep(ANSWER_WAIT) => match failed.take() {
                    Some(status) if began.elapsed() >= CALL_PATIENCE => return Err(status),
                    other => {
                        failed = other;
                        if self.has_others && asked.len() < ASKED_MAX {
                            asked.push(ask(self.next(), Duration::ZERO));
                        }
                    }
                }
            }
        }
    }

    /// Sends a call that must not be repeated, to a controller that can reach a quorum.
    pub(crate) async fn once<M, T>(
        &self,
        request: M,
        call: impl AsyncFnOnce(Api, M) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        self.settle().await?;
        call(self.api(), request).await.map(Response::into_inner)
    }

    /// Switches to another controller for later calls.
    pub(crate) fn leave(&self) {
        let next = self.next();
        *self.member.borrow_mut() = next;
    }

    /// Switches away from a partitioned controller if a better one exists. Fails if no controller is reachable.
    pub(crate) async fn settle(&self) -> Result<(), Status> {
        if !self.has_others {
            return Ok(());
        }
        let request = GetRequest {
            key: Some(object::key_of(Kind::Namespace, "", default::NAMESPACE)),
            stale: false,
        };
        let answer = self
            .call(request, async |mut api, request| api.get(request).await)
            .await;
        match answer {
            Err(status) if error::is_unreachable(&status) || is_refused(&status) => Err(status),
            // A permission error also proves that the controller reaches a quorum. If there is no quorum, the actual call reports that.
            _ => Ok(()),
        }
    }
}

/// The events of a watch, for as long as its controller receives changes.
pub(crate) struct Changes<'c> {
    cluster: &'c Cluster,
    member: u32,
    stream: Streaming<WatchEvent>,
}

impl<'c> Changes<'c> {
    pub(super) fn new(cluster: &'c Cluster, stream: Streaming<WatchEvent>) -> Self {
        Self {
            cluster,
            member: cluster.member.borrow().number,
            stream,
        }
    }

    /// Returns the next event, or UNAVAILABLE if the watch must move to another controller. Cancel-safe.
    pub(crate) async fn message(&mut self) -> Result<Option<WatchEvent>, Status> {
        loop {
            if let Ok(answer) = tokio::time::timeout(QUIET_MAX, self.stream.message()).await {
                return answer;
            }
            self.cluster.settle().await?;
            if self.cluster.member.borrow().number != self.member {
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

    /// Sends one call. `words` are the responses to its attempts, in order; `None` never responds.
    async fn ask(cluster: &Cluster, words: &[Option<Result<u32, Status>>]) -> (Result<u32, Status>, usize) {
        let calls = Cell::new(0);
        let answer = cluster
            .call((), async |_, ()| {
                let word = words.get(calls.replace(calls.get() + 1)).cloned().flatten();
                match word {
                    Some(word) => word.map(Response::new),
                    None => std::future::pending().await,
                }
            })
            .await;
        (answer, calls.get())
    }

    #[tokio::test]
    async fn one_that_does_not_answer_or_finds_no_leader_is_left_for_another() {
        let alone = Status::unavailable("no controller leads");
        for word in [None, Some(Err(alone.clone()))] {
            let cluster = cluster(3);
            let (answer, calls) = ask(&cluster, &[word, Some(Ok(7))]).await;
            assert_eq!((answer.unwrap(), calls), (7, 2));
            let good = cluster.member.borrow().number;
            assert_ne!(good, 0);
            // Later calls go to that controller first.
            assert_eq!(ask(&cluster, &[Some(Ok(8))]).await.0.unwrap(), 8);
            assert_eq!(cluster.member.borrow().number, good);
        }
    }

    #[tokio::test]
    async fn a_refusal_is_an_answer() {
        let refused = Err(Status::not_found("no such pod"));
        let (answer, calls) = ask(&cluster(3), &[None, Some(refused), Some(Ok(1))]).await;
        assert_eq!((answer.unwrap_err().code(), calls), (Code::NotFound, 2));
    }

    #[tokio::test]
    async fn where_there_is_one_alone_it_is_asked_once_and_waited_for() {
        let cluster = cluster(1);
        let asked = ask(&cluster, &[None, Some(Ok(1))]);
        tokio::time::timeout(4 * ANSWER_WAIT, asked).await.unwrap_err();
        assert_eq!(cluster.member.borrow().number, 0);
    }
}
