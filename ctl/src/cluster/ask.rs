//! Which controller is asked: one after the other, until one answers that reaches most of the others.
//!
//! One that is cut off from the others still takes calls, and says only after ten seconds that nobody leads. So another one is
//! asked beside it when it says nothing for a while, and whoever answered is asked first from then on.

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

/// For how long a call is made again whose answer was lost: longer than a member that stops lets calls go on (5 s), shorter
/// than one looks for a leader (10 s), so that its word that there is none is the last one.
const CALL_PATIENCE: Duration = Duration::from_secs(8);
/// Without an answer for so long another one is asked too: many times what a read takes in a busy cluster.
const ANSWER_WAIT: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 2_000 });
/// Most that are asked at a time: of five controllers two may be cut off, or three of them slow.
const ASKED_MAX: usize = 5;
/// A watch that shows nothing for so long may be at a member that hears of nothing.
const QUIET_MAX: Duration = Duration::from_secs(10);

/// A connection to one of the controllers.
#[derive(Clone)]
pub(super) struct Member {
    /// None has it twice.
    number: u32,
    api: Api,
}

impl Member {
    /// Before anybody has answered.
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
    /// The calls, of the controller that answered last.
    pub(crate) fn api(&self) -> Api {
        self.member.borrow().api.clone()
    }

    /// The calls, over a connection of its own: what nobody reads there holds up nothing else.
    pub(crate) fn api_apart(&self) -> Api {
        self.next().api
    }

    /// Another one, as far as there are others that answer.
    fn next(&self) -> Member {
        let number = self.connected.get() + 1;
        self.connected.set(number);
        Member::new(number, &self.controllers, &self.bearer)
    }

    /// Makes a call that may be made again: one that reads, or one that carries the id under which a member answers a
    /// repeated request with the first answer. When the connection to a member is lost before its answer, when it stops, finds
    /// no leader or says nothing for a while, another one is asked.
    pub(crate) async fn call<M: Clone, T>(
        &self,
        request: M,
        call: impl AsyncFn(Api, M) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let began = Instant::now();
        let mut pause = CALL_PAUSE;
        let ask = async |member: Member, after: Duration| {
            // A timer of no time takes until the next whole millisecond.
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
                    // Where none can be reached, each was tried already.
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

    /// Makes a call that must not be made twice, at a controller that reaches most of the others.
    pub(crate) async fn once<M, T>(
        &self,
        request: M,
        call: impl AsyncFnOnce(Api, M) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        self.settle().await?;
        call(self.api(), request).await.map(Response::into_inner)
    }

    /// Has another one asked first.
    pub(crate) fn leave(&self) {
        let next = self.next();
        *self.member.borrow_mut() = next;
    }

    /// Leaves a controller that is cut off from the others, if there is a better one; fails where none can be reached.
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
            // Also who may not see it was answered by one that reaches the others. Where nobody does, the call itself says so.
            _ => Ok(()),
        }
    }
}

/// The changes that a watch shows, as long as its controller hears of any.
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

    /// The next one; UNAVAILABLE when another controller has to be watched. May be dropped while it waits: nothing is lost.
    pub(crate) async fn message(&mut self) -> Result<Option<WatchEvent>, Status> {
        loop {
            if let Ok(answer) = tokio::time::timeout(QUIET_MAX, self.stream.message()).await {
                return answer;
            }
            self.cluster.settle().await?;
            if self.cluster.member.borrow().number != self.member {
                return Err(Status::unavailable("this controller is cut off from the others"));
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

    /// Nobody listens at any of them, and nobody is called.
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

    /// What the controllers say to one call after the other; none: nothing, ever.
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
            // From then on it is the first that is asked.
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
