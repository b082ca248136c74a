//! Reads the gRPC API's `Watch` call frame by frame, without tonic's client.
//!
//! The gRPC API limits the memory of unread events, and counts an event as unread until its frames are dropped. tonic's client would copy
//! the frames into a buffer that never shrinks, and drop them before the event is sent.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method, Request, Uri};
use http_body_util::{BodyExt, Full};
use proto::Message;
use rpc::v1::{WatchEvent, WatchRequest};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::context::RequestContext;
use crate::protobuf;

/// The flag and the length before each message (gRPC, doc/PROTOCOL-HTTP2.md).
const PREFIX_BYTES: usize = 5;
/// Field numbers of `WatchEvent`.
const REVISION_FIELD: u64 = 2;
const OBJECT_FIELD: u64 = 3;

/// The response of a `Watch` call. No frame contains parts of two messages.
pub(super) struct Events {
    body: Body,
    /// The received part of the next message.
    partial: Vec<u8>,
}

/// One encoded event.
pub(super) struct EncodedEvent {
    pub(super) message: Vec<u8>,
    /// The event counts as unread for as long as this frame exists.
    pub(super) last_frame: Bytes,
}

impl Events {
    pub(super) async fn open(call: &RequestContext, watch: WatchRequest) -> Result<Self, Status> {
        let (metadata, extensions, watch) = call.grpc_request(watch).into_parts();
        let message = watch.encode_to_vec();
        let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
        let frame = [&[0][..], &length.to_be_bytes(), &message].concat();
        let mut request = Request::new(Body::new(Full::new(Bytes::from(frame))));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_static("/bulkhead.rpc.v1.Api/Watch");
        *request.headers_mut() = metadata.into_headers();
        let grpc = HeaderValue::from_static("application/grpc");
        request.headers_mut().insert(CONTENT_TYPE, grpc);
        *request.extensions_mut() = extensions;
        let Ok(response) = call.channel().oneshot(request).await;
        check_grpc_status(response.headers())?;
        Ok(Self {
            body: response.into_body(),
            partial: Vec::new(),
        })
    }

    /// Returns the next event, or none at the end of the watch.
    pub(super) async fn next(&mut self) -> Result<Option<EncodedEvent>, Status> {
        while let Some(frame) = self.body.frame().await.transpose()? {
            let frame = match frame.into_data() {
                Ok(frame) => frame,
                Err(other) => {
                    return other
                        .trailers_ref()
                        .map_or(Ok(()), check_grpc_status)
                        .map(|()| None);
                }
            };
            self.partial.reserve_exact(frame.len());
            self.partial.extend_from_slice(&frame);
            if let Some(([_, length @ ..], message)) = self.partial.split_first_chunk::<PREFIX_BYTES>()
                && message.len() >= u32::from_be_bytes(*length) as usize
            {
                return Ok(Some(EncodedEvent {
                    message: std::mem::take(&mut self.partial),
                    last_frame: frame,
                }));
            }
        }
        Ok(None)
    }
}

pub(super) fn decode(message: &[u8]) -> Result<WatchEvent, Status> {
    let event = WatchEvent::decode(message.get(PREFIX_BYTES..).unwrap_or_default());
    event.map_err(|cause| Status::internal(format!("cannot decode a watch event: {cause}")))
}

/// Returns the revision of an event that reports a change, without decoding its object. None: a bookmark or an initial event.
pub(super) fn change_revision(message: &[u8]) -> Option<u64> {
    let message = message.get(PREFIX_BYTES..)?;
    let has_object = protobuf::has_field(message, OBJECT_FIELD);
    Some(protobuf::peek_number(message, REVISION_FIELD)).filter(|revision| has_object && *revision > 0)
}

fn check_grpc_status(headers: &HeaderMap) -> Result<(), Status> {
    let failure = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok);
    failure.map_or(Ok(()), Err)
}
