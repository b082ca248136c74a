//! How much of answers a member holds that their callers have not taken: a request of some bytes asks for a list of megabytes, and
//! one connection has hundreds under way.

use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use http_body_util::{BodyExt, Full};
use tonic::body::Body;
use tonic::{Code, Status};

use super::intake::Held;

/// Calls whose one answer can be large, and can be refused when it is there: nothing was done for it.
const READS: [&str; 7] = ["Get", "List", "History", "Why", "Describe", "Inspect", "Top"];

pub(super) fn counts(call: &str) -> bool {
    READS.contains(&call)
}

/// An answer that counts against its caller until it is sent, or a refusal in its place. Whoever makes another answer of it in this
/// process keeps its extensions for as long: they hold the count too.
pub(super) async fn counted(answer: Response<Body>, mut held: Held) -> Result<Response<Body>, Status> {
    if answer.headers().contains_key(Status::GRPC_STATUS) {
        return Ok(answer); // a refusal, which has no body
    }
    let (mut parts, body) = answer.into_parts();
    let whole = body.collect().await?;
    let trailers = whole.trailers().cloned();
    let bytes = whole.to_bytes();
    held.more(bytes.len()).map_err(refusal)?;
    let held = Arc::new(held);
    parts.extensions.insert(held.clone());
    let bytes = Bytes::from_owner(Counted { bytes, _held: held });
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

struct Counted {
    bytes: Bytes,
    _held: Arc<Held>,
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
            counted(answer, intake.hold(caller.to_owned())).await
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
}
