//! How much of answers a member holds that their callers have not taken: a request of some bytes asks for a list of megabytes, and
//! one connection has hundreds under way.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body_util::{BodyExt, Full};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::{Code, Status};

use super::intake::Held;

/// Calls whose one answer can be large, and can be refused when it is there: nothing was done for it.
const READS: [&str; 7] = ["Get", "List", "History", "Why", "Describe", "Inspect", "Top"];

/// A caller has this long to take an answer, as at Kubernetes' API server (`--request-timeout`), and what it needs over the slowest link.
const TAKING: Duration = Duration::from_secs(60);
/// Bytes a second of that link.
const LINK_BYTES: usize = 256 << 10;

pub(super) fn counts(call: &str) -> bool {
    READS.contains(&call)
}

/// An answer that counts against its caller until it is sent, or a refusal in its place. Whoever makes another answer of it in this
/// process keeps its extensions for as long: they hold the count too. One that is not taken in time ends its connection
/// (`dismissed`), which is the only way to get it back from the server.
pub(super) async fn counted(
    answer: Response<Body>,
    mut held: Held,
    dismissed: Arc<Notify>,
) -> Result<Response<Body>, Status> {
    if answer.headers().contains_key(Status::GRPC_STATUS) {
        return Ok(answer); // a refusal, which has no body
    }
    let (mut parts, body) = answer.into_parts();
    let whole = body.collect().await?;
    let trailers = whole.trailers().cloned();
    let bytes = whole.to_bytes();
    held.more(bytes.len()).map_err(refusal)?;
    let time = TAKING + Duration::from_secs((bytes.len() / LINK_BYTES) as u64);
    let limit = tokio::spawn(async move {
        tokio::time::sleep(time).await;
        dismissed.notify_one();
    });
    let count = Arc::new(Count {
        _held: held,
        _limit: AbortOnDropHandle::new(limit),
    });
    parts.extensions.insert(count.clone());
    let bytes = Bytes::from_owner(Counted { bytes, _count: count });
    let body = Full::new(bytes).with_trailers(ready(trailers.map(Ok)));
    Ok(Response::from_parts(parts, Body::new(body)))
}

fn refusal(full: Status) -> Status {
    let message = match full.code() {
        Code::ResourceExhausted => {
            "this caller has too many large answers that it has not read; try again when it has"
        }
        _ => "this controller has too many large answers that nobody has read; try again later",
    };
    Status::new(full.code(), message)
}

struct Count {
    _held: Held,
    _limit: AbortOnDropHandle<()>,
}

struct Counted {
    bytes: Bytes,
    _count: Arc<Count>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::intake::Intake;

    #[tokio::test]
    async fn an_answer_counts_until_its_last_byte_and_its_extensions_are_let_go() {
        let (intake, large) = (Intake::default(), Bytes::from(vec![0; 40 << 20]));
        let ask = async |caller: &str| {
            let answer = Response::new(Body::new(Full::new(large.clone())));
            counted(answer, intake.hold(caller.to_owned()), Arc::default()).await
        };
        let (parts, mut body) = ask("ann").await.unwrap().into_parts();
        let last = body
            .frame()
            .await
            .unwrap()
            .unwrap()
            .into_data()
            .unwrap()
            .split_off(large.len() - 1);
        drop((parts, body));
        assert_eq!(ask("ann").await.unwrap_err().code(), Code::ResourceExhausted);
        ask("bob").await.expect("another's is taken");
        drop(last);
        let (parts, _) = ask("ann").await.unwrap().into_parts();
        assert_eq!(ask("ann").await.unwrap_err().code(), Code::ResourceExhausted);
        drop(parts);
        ask("ann").await.expect("all is let go");
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_is_not_taken_in_time_ends_its_connection_and_one_that_is_does_not() {
        let (intake, dismissed) = (Intake::default(), Arc::new(Notify::new()));
        let ask = async || {
            let answer = Response::new(Body::new(Full::new(Bytes::from(vec![0; 10 * LINK_BYTES]))));
            counted(answer, intake.hold("ann".to_owned()), dismissed.clone())
                .await
                .unwrap()
        };
        let ends_within = async |time| tokio::time::timeout(time, dismissed.notified()).await.is_ok();
        drop(ask().await);
        assert!(!ends_within(10 * TAKING).await);
        let _unread = ask().await;
        assert!(!ends_within(TAKING + Duration::from_secs(9)).await);
        assert!(ends_within(Duration::from_secs(2)).await);
    }
}
