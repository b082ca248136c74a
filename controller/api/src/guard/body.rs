//! Receives request bodies within the limits for their size and for buffered bytes.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited, StreamBody};
use hyper::body::Frame;
use tonic::Status;
use tonic::body::Body;

use crate::guard::buffer_quota::Charge;
use crate::guard::memory_cost;
use crate::guard::wire::{self, MESSAGE_BYTES_MAX, MessageSplitter, MethodInfo, PREFIX_BYTES};

/// A unary request must arrive completely within this time.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The checks for a request body.
#[derive(Clone, Copy)]
pub(super) enum Checks {
    /// Limits the encoded and the decoded size, and rejects fields that this request type does not have.
    Strict(&'static MethodInfo),
    /// Only limits the size. Unknown fields pass, because an agent may be newer than this controller.
    SizeOnly {
        is_streamed: bool,
        unary_bytes_max: usize,
    },
}

/// Buffers and checks a unary body, or wraps a streamed body so that each message is checked on arrival. For a unary request it also
/// returns the charge, which the caller keeps until the service has responded.
pub(super) async fn receive(
    body: Body,
    checks: Checks,
    mut charge: Charge,
) -> Result<(Body, Option<Charge>), Status> {
    let bytes = match checks {
        Checks::Strict(input) if input.streams_request => {
            return Ok((check_stream(body, Some(input), charge), None));
        }
        Checks::SizeOnly {
            is_streamed: true, ..
        } => return Ok((check_stream(body, None, charge), None)),
        Checks::Strict(input) => {
            let bytes = collect(body, MESSAGE_BYTES_MAX, &mut charge).await?;
            let bytes = bytes.ok_or_else(|| wire::too_large(MESSAGE_BYTES_MAX + 1))?;
            memory_cost::reserve_for_body(input, &bytes, &mut charge).await?;
            wire::check_all(input, &bytes)?;
            bytes
        }
        Checks::SizeOnly { unary_bytes_max, .. } => {
            let bytes = collect(body, unary_bytes_max, &mut charge).await?;
            bytes.ok_or_else(|| {
                Status::out_of_range(format!("the request has more than {unary_bytes_max} bytes"))
            })?
        }
    };
    Ok((Body::new(Full::new(bytes)), Some(charge)))
}

/// Buffers the body of a unary request. Returns none if it exceeds `bytes_max`.
async fn collect(body: Body, bytes_max: usize, charge: &mut Charge) -> Result<Option<Bytes>, Status> {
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
                charge.add(more.len())?;
                bytes.extend_from_slice(&more);
            }
        }
        Ok(Some(bytes.freeze()))
    };
    let collected = tokio::time::timeout(REQUEST_TIMEOUT, collecting).await;
    let late = |_| Status::deadline_exceeded("timed out receiving the request");
    collected.map_err(late)?
}

/// Wraps the body of a streaming request. Each message is passed on when it is complete, and checked if `input` gives its type.
fn check_stream(body: Body, input: Option<&'static MethodInfo>, charge: Charge) -> Body {
    struct CheckedStream {
        body: Body,
        input: Option<&'static MethodInfo>,
        frames: MessageSplitter,
        held: Charge,
    }
    let start = Some(CheckedStream {
        body,
        input,
        frames: MessageSplitter::default(),
        held: charge,
    });
    let data = |bytes: Bytes| Ok(Frame::data(bytes));
    let checked = stream::unfold(start, move |checked| async move {
        let mut checked = checked?;
        loop {
            let next = match checked.input {
                Some(input) => checked.frames.next(input),
                None => checked.frames.next_unchecked(),
            };
            match next {
                Ok(Some(frame)) => {
                    checked.held.release(frame.len());
                    return Some((data(frame), Some(checked)));
                }
                Ok(None) => {}
                Err(status) => return Some((Err(status), None)),
            }
            match checked.body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(bytes) => {
                        if let Err(status) = checked.held.add(bytes.len()) {
                            return Some((Err(status), None));
                        }
                        checked.frames.push(bytes);
                    }
                    Err(trailers) => return Some((Ok(trailers), Some(checked))),
                },
                Some(Err(status)) => return Some((Err(status), None)),
                None => {
                    // Pass on an incomplete message, so that the server reports it.
                    let rest = checked.frames.into_remainder();
                    return (!rest.is_empty()).then(|| (data(rest), None));
                }
            }
        }
    });
    Body::new(StreamBody::new(Box::pin(checked)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guard::buffer_quota::BufferQuota;

    #[tokio::test]
    async fn partial_message_is_charged_until_the_stream_is_dropped() {
        let intake = BufferQuota::default();
        // One message of three bytes, and the beginning of the next.
        let sent = Bytes::from_static(&[0, 0, 0, 0, 3, 1, 2, 3, 0, 0]);
        let mut body = check_stream(
            Body::new(Full::new(sent)),
            None,
            intake.start_charge("n1".to_owned()),
        );
        let message = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!((message.len(), intake.total_bytes()), (8, 2));
        drop(body);
        assert_eq!(intake.total_bytes(), 0);
    }
}
