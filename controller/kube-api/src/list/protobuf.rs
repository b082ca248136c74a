//! Lists in protobuf. The encoding begins with its total length, so unlike JSON a list is buffered until its last page is encoded.

use bytes::Bytes;
use futures_util::stream;
use http::header::CONTENT_LENGTH;
use http::{Response, StatusCode};
use http_body_util::StreamBody;
use hyper::body::Frame;
use proto::v1::Object;
use rpc::load;
use rpc::v1::{ListRequest, ListResponse};
use serde_json::Value;
use tonic::Status;
use tonic::body::Body;

use super::{charged_until_sent, fetch_later_page, list_metadata};
use crate::context::RequestContext;
use crate::failure::Failure;
use crate::path::Target;
use crate::protobuf::{KindMessage, MEDIA_TYPE, ValueWriter};
use crate::response;

/// The most bytes that one list may buffer before its last page, about 25,000 pods.
const BUFFERED_BYTES_MAX: usize = 64 << 20;

/// The response that consists of one page, with its `continue` token.
pub(super) async fn page_response(
    call: &RequestContext,
    message: KindMessage,
    page: tonic::Response<ListResponse>,
) -> Result<Response<Body>, Failure> {
    let (_, mut page, count) = page.into_parts();
    let items = encode_items(call, message, std::mem::take(&mut page.items)).await?;
    respond(
        message,
        &list_metadata(&page),
        vec![charged_until_sent(items, count)],
    )
}

/// Returns all pages in one response, or `None` if they are too large to buffer. The caller then streams JSON.
pub(super) async fn whole_response(
    call: &RequestContext,
    target: &Target,
    message: KindMessage,
    request: &ListRequest,
    mut page: tonic::Response<ListResponse>,
) -> Result<Option<Response<Body>>, Failure> {
    let (mut chunks, mut buffered) = (Vec::new(), 0);
    loop {
        let (_, mut content, count) = page.into_parts();
        let mut items = encode_items(call, message, std::mem::take(&mut content.items)).await?;
        if content.r#continue.is_empty() {
            // The last page's charge also limits the time in which the client must read the whole response.
            chunks.push(charged_until_sent(items, count));
            return respond(message, &list_metadata(&content), chunks).map(Some);
        }
        buffered += items.len();
        let reservation = call.converter().try_reserve_buffer(items.len());
        let Some(reservation) = reservation.filter(|_| buffered <= BUFFERED_BYTES_MAX) else {
            return Ok(None);
        };
        items.shrink_to_fit();
        chunks.push(load::hold_until_sent(items, reservation));
        // Lists that kept their pages charged to the caller could wait for each other forever.
        drop(count);
        let next = ListRequest {
            r#continue: content.r#continue,
            ..request.clone()
        };
        page = fetch_later_page(call, target, next).await?;
    }
}

async fn encode_items(
    call: &RequestContext,
    message: KindMessage,
    objects: Vec<Object>,
) -> Result<Vec<u8>, Status> {
    let append = move |object, out: &mut Vec<u8>| {
        message.append_item(out, |writer: ValueWriter<'_>| {
            model::client_view::serialize(object, writer)
        })
    };
    call.converter().convert_all(objects, append).await
}

fn respond(message: KindMessage, metadata: &Value, items: Vec<Bytes>) -> Result<Response<Body>, Failure> {
    let items_length = items.iter().map(Bytes::len).sum();
    let prefix = Bytes::from(message.list_prefix(metadata, items_length)?);
    let length = prefix.len() + items_length;
    let frames = [prefix]
        .into_iter()
        .chain(items)
        .map(|chunk| Ok::<_, Status>(Frame::data(chunk)));
    let body = Body::new(StreamBody::new(stream::iter(frames)));
    let mut response = response::with_body(StatusCode::OK, MEDIA_TYPE, body);
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    Ok(response)
}
