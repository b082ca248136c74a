//! Limits the request bytes that a member buffers. Any authenticated client can send a request, because RBAC is checked only afterwards.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited, StreamBody};
use hyper::body::Frame;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use super::wire::{self, Frames, Input, PREFIX_BYTES};
use crate::security::identity::Identity;
use crate::security::listen::Caller;

/// A unary request must arrive completely within this time.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit for all callers together.
pub(super) const BYTES_MAX: usize = 256 << 20;
/// The limit for one caller, so that one caller cannot use up the common limit.
pub(super) const BYTES_OF_ONE_MAX: usize = 64 << 20;
/// The bytes that each caller may always use. When the common limit is reached, only large requests are rejected.
const BYTES_OF_ONE_SURE: usize = 1 << 20;

/// The bytes in use, by caller. Clones share the counters.
#[derive(Clone, Debug, Default)]
pub(crate) struct Intake(Arc<Mutex<Taken>>);

#[derive(Debug, Default)]
struct Taken {
    all: usize,
    callers: HashMap<String, usize>,
}

/// The charge of one request, released when it is dropped.
#[derive(Debug)]
pub(crate) struct Held {
    intake: Intake,
    caller: String,
    bytes: usize,
}

impl Intake {
    /// Starts an empty charge for a request of this caller.
    pub(crate) fn hold(&self, caller: String) -> Held {
        Held {
            intake: self.clone(),
            caller,
            bytes: 0,
        }
    }

    fn taken(&self) -> MutexGuard<'_, Taken> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Held {
    /// Adds to the charge. It fails at once at the limit, because partly received requests that waited for each other could deadlock.
    pub(crate) fn more(&mut self, bytes: usize) -> Result<(), Status> {
        let mut taken = self.intake.taken();
        let of_one = taken.callers.get(&self.caller).copied().unwrap_or_default();
        if of_one + bytes > BYTES_OF_ONE_MAX {
            return Err(Status::resource_exhausted(
                "this caller has too many large requests under way; try again when some are answered",
            ));
        }
        if taken.all + bytes > BYTES_MAX && of_one + bytes > BYTES_OF_ONE_SURE {
            // The caller is not at fault and the condition is brief, so use a status that clients retry.
            return Err(Status::unavailable(
                "this controller has too many large requests under way; try again later",
            ));
        }
        taken.all += bytes;
        taken.callers.insert(self.caller.clone(), of_one + bytes);
        self.bytes += bytes;
        Ok(())
    }

    /// Releases bytes that were passed on.
    pub(super) fn less(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        let mut taken = self.intake.taken();
        taken.all -= bytes;
        if let Some(of_one) = taken.callers.get_mut(&self.caller) {
            *of_one -= bytes;
            if *of_one == 0 {
                taken.callers.remove(&self.caller);
            }
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.less(self.bytes);
    }
}

/// Buffers the body of a unary request. Returns none if it exceeds `bytes_max`.
pub(super) async fn collect(body: Body, bytes_max: usize, held: &mut Held) -> Result<Option<Bytes>, Status> {
    let collecting = async {
        let mut body = Limited::new(body, bytes_max + PREFIX_BYTES);
        let mut bytes = BytesMut::new();
        while let Some(frame) = body.frame().await {
            let frame = match frame {
                Ok(frame) => frame,
                Err(cause) if cause.is::<LengthLimitError>() => return Ok(None),
                Err(cause) => return Err(Status::from_error(cause)),
            };
            if let Ok(more) = frame.into_data() {
                held.more(more.len())?;
                bytes.extend_from_slice(&more);
            }
        }
        Ok(Some(bytes.freeze()))
    };
    let collected = tokio::time::timeout(REQUEST_TIMEOUT, collecting).await;
    let late = |_| Status::deadline_exceeded("the request did not come whole in time");
    collected.map_err(late)?
}

/// Wraps the body of a streaming request. Each message is passed on when it is complete, and checked if `input` gives its type.
pub(super) fn streamed(body: Body, input: Option<&'static Input>, held: Held) -> Body {
    struct Checked {
        body: Body,
        input: Option<&'static Input>,
        frames: Frames,
        held: Held,
    }
    let start = Some(Checked {
        body,
        input,
        frames: Frames::default(),
        held,
    });
    let data = |bytes: Bytes| Ok(Frame::data(bytes));
    let checked = stream::unfold(start, move |checked| async move {
        let mut checked = checked?;
        loop {
            let next = match checked.input {
                Some(input) => checked.frames.next(input),
                None => checked.frames.cut(),
            };
            match next {
                Ok(Some(frame)) => {
                    checked.held.less(frame.len());
                    return Some((data(frame), Some(checked)));
                }
                Ok(None) => {}
                Err(status) => return Some((Err(status), None)),
            }
            match checked.body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(bytes) => {
                        if let Err(status) = checked.held.more(bytes.len()) {
                            return Some((Err(status), None));
                        }
                        checked.frames.push(bytes);
                    }
                    Err(trailers) => return Some((Ok(trailers), Some(checked))),
                },
                Some(Err(status)) => return Some((Err(status), None)),
                None => {
                    // Pass on an incomplete message, so that the server reports it.
                    let rest = checked.frames.rest();
                    return (!rest.is_empty()).then(|| (data(rest), None));
                }
            }
        }
    });
    Body::new(StreamBody::new(Box::pin(checked)))
}

/// Limits the request bytes of a service that is not behind the guard. Even small messages add up over many streams.
#[derive(Clone)]
pub(crate) struct Bounded<S> {
    inner: S,
    bytes_max: usize,
    intake: Intake,
}

impl<S> Bounded<S> {
    /// `bytes_max` is the limit for a unary request.
    pub(crate) fn new(inner: S, bytes_max: usize) -> Self {
        Self {
            inner,
            bytes_max,
            intake: Intake::default(),
        }
    }
}

impl<S: NamedService> NamedService for Bounded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Bounded<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // Call the instance that `poll_ready` was called on.
        let next = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, next);
        let caller = request.extensions().get::<Caller>().map(name);
        let (mut held, bytes_max) = (self.intake.hold(caller.unwrap_or_default()), self.bytes_max);
        Box::pin(async move {
            if wire::input(request.uri().path()).is_some_and(|input| input.streamed) {
                // Not checked: an agent may be newer than this controller.
                return inner.call(request.map(|body| streamed(body, None, held))).await;
            }
            let (parts, body) = request.into_parts();
            let collected = collect(body, bytes_max, &mut held).await;
            let refused = match collected {
                Ok(Some(bytes)) => {
                    let request = Request::from_parts(parts, Body::new(Full::new(bytes)));
                    let answer = inner.call(request).await;
                    drop(held);
                    return answer;
                }
                Ok(None) => Status::out_of_range(format!("the request has more than {bytes_max} bytes")),
                Err(status) => status,
            };
            Ok(refused.into_http())
        })
    }
}

/// Anonymous callers are counted by address, so that one of them cannot block the others.
fn name(caller: &Caller) -> String {
    match &caller.authenticated.identity {
        Identity::Anonymous => caller.address.ip().to_string(),
        identity => identity.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn neither_one_caller_nor_all_together_send_without_bound() {
        let intake = Intake::default();
        let hold = |caller: &str| intake.hold(caller.to_owned());
        let refused = |held: &mut Held| held.more(1).unwrap_err().code();
        let mut ann = hold("ann");
        ann.more(BYTES_OF_ONE_MAX).unwrap();
        assert_eq!(refused(&mut hold("ann")), Code::ResourceExhausted);
        let mut others: Vec<Held> = ["bob", "cid", "dan"].map(hold).into();
        for other in &mut others {
            other.more(BYTES_OF_ONE_MAX).unwrap();
        }
        let mut eve = hold("eve");
        eve.more(BYTES_OF_ONE_SURE).unwrap();
        assert_eq!(refused(&mut eve), Code::Unavailable);
        ann.less(BYTES_OF_ONE_SURE + 1);
        eve.more(1).unwrap();
        drop((ann, others, eve));
        let taken = intake.taken();
        assert_eq!((taken.all, taken.callers.len()), (0, 0));
    }

    #[tokio::test]
    async fn a_stream_holds_what_is_no_whole_message_yet_until_it_ends() {
        let intake = Intake::default();
        // One message of three bytes, and the beginning of the next.
        let sent = Bytes::from_static(&[0, 0, 0, 0, 3, 1, 2, 3, 0, 0]);
        let mut body = streamed(Body::new(Full::new(sent)), None, intake.hold("n1".to_owned()));
        let message = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!((message.len(), intake.taken().all), (8, 2));
        drop(body);
        assert_eq!(intake.taken().all, 0);
    }
}
