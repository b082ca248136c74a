//! Limits the responses that a member buffers for clients that have not read them. A request of a few bytes can return a list of megabytes,
//! and one connection can have hundreds of requests.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body_util::{BodyExt, Full};
use kube_api::PageSlot;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::{Code, Status};

use super::buffer_quota::Charge;

/// The time to read a response, as in kube-apiserver (`--request-timeout`). The transfer time over the slowest supported link is added.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The speed of the slowest supported link, in bytes per second.
const LINK_BYTES_PER_SECOND: usize = 256 << 10;

/// Charges a response to its caller until it is sent, or fails at the limit. The response's extensions hold the charge too, so an
/// in-process client that converts the response must keep them. If the response is not read in time, `dismissed` closes the connection,
/// which is the only way to free the server's buffer.
pub(crate) async fn charge_response(
    response: Response<Body>,
    mut charge: Charge,
    dismissed: Arc<Notify>,
) -> Result<Response<Body>, Status> {
    if response.headers().contains_key(Status::GRPC_STATUS) {
        return Ok(response); // an error response has no body
    }
    let (mut parts, body) = response.into_parts();
    let whole = body.collect().await?;
    let trailers = whole.trailers().cloned();
    let bytes = whole.to_bytes();
    // Objects that a list returns by reference count like those in its body.
    let size = bytes.len()
        + parts
            .extensions
            .remove::<PageSlot>()
            .map_or(0, |slot| slot.bytes());
    charge.add(size).map_err(quota_error)?;
    let time = READ_TIMEOUT + Duration::from_secs((size / LINK_BYTES_PER_SECOND) as u64);
    let limit = tokio::spawn(async move {
        tokio::time::sleep(time).await;
        dismissed.notify_one();
    });
    let count = Arc::new(ResponseCharge {
        _held: charge,
        _limit: AbortOnDropHandle::new(limit),
    });
    parts.extensions.insert(count.clone());
    let bytes = Bytes::from_owner(ChargedBytes { bytes, _count: count });
    let body = Full::new(bytes).with_trailers(ready(trailers.map(Ok)));
    Ok(Response::from_parts(parts, Body::new(body)))
}

fn quota_error(full: Status) -> Status {
    let message = match full.code() {
        Code::ResourceExhausted => "this caller has too many large unread responses; read them and try again",
        _ => "this controller has too many large unread responses; try again later",
    };
    Status::new(full.code(), message)
}

struct ResponseCharge {
    _held: Charge,
    _limit: AbortOnDropHandle<()>,
}

struct ChargedBytes {
    bytes: Bytes,
    _count: Arc<ResponseCharge>,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guard::buffer_quota::{BufferQuota, CALLER_BYTES_MAX};

    #[tokio::test]
    async fn response_is_charged_until_body_and_extensions_are_dropped() {
        let (intake, large) = (BufferQuota::default(), Bytes::from(vec![0; 40 << 20]));
        let ask = async |caller: &str| {
            let response = Response::new(Body::new(Full::new(large.clone())));
            charge_response(response, intake.start_charge(caller.to_owned()), Arc::default()).await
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
        ask("bob").await.expect("another caller has its own limit");
        drop(last);
        let (parts, _) = ask("ann").await.unwrap().into_parts();
        assert_eq!(ask("ann").await.unwrap_err().code(), Code::ResourceExhausted);
        drop(parts);
        ask("ann").await.expect("the charge is released");
    }

    #[tokio::test]
    async fn referenced_objects_are_charged() {
        let (mut response, slot) = (Response::new(Body::empty()), PageSlot::default());
        slot.put(vec![kube_api::PageItem {
            bytes: CALLER_BYTES_MAX + 1,
            load: Box::new(Default::default),
        }]);
        response.extensions_mut().insert(slot);
        let charge = BufferQuota::default().start_charge("ann".to_owned());
        let charged = charge_response(response, charge, Arc::default()).await;
        assert_eq!(charged.unwrap_err().code(), Code::ResourceExhausted);
    }

    #[tokio::test(start_paused = true)]
    async fn unread_response_closes_the_connection_after_the_timeout() {
        let (intake, dismissed) = (BufferQuota::default(), Arc::new(Notify::new()));
        let ask = async || {
            let response = Response::new(Body::new(Full::new(Bytes::from(vec![
                0;
                10 * LINK_BYTES_PER_SECOND
            ]))));
            charge_response(response, intake.start_charge("ann".to_owned()), dismissed.clone())
                .await
                .unwrap()
        };
        let ends_within = async |time| tokio::time::timeout(time, dismissed.notified()).await.is_ok();
        drop(ask().await);
        assert!(!ends_within(10 * READ_TIMEOUT).await);
        let _unread = ask().await;
        assert!(!ends_within(READ_TIMEOUT + Duration::from_secs(9)).await);
        assert!(ends_within(Duration::from_secs(2)).await);
    }
}
