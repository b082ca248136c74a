//! Lists in protobuf. The encoding begins with its total length, so unlike JSON a list is buffered until its last page is encoded.

use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use proto::v1::Object;
use rpc::v1::ListRequest;
use serde_json::Value;
use tonic::Status;
use tonic::body::Body;

use super::page::{Page, PageItem, hold_until_all_sent, list_metadata};
use super::{chunked_response, fetch_later_page};
use crate::context::RequestContext;
use crate::encoding::protobuf_content;
use crate::failure::Failure;
use crate::path::Target;
use crate::protobuf::{KindMessage, MEDIA_TYPE};

/// The most bytes that one list may buffer before its last page, about 25,000 pods.
const BUFFERED_BYTES_MAX: usize = 64 << 20;

/// The response that consists of one page, with its `continue` token.
pub(super) async fn page_response(
    call: &RequestContext,
    target: &Target,
    message: KindMessage,
    page: Page,
) -> Result<Response<Body>, Failure> {
    let mut chunks = encode_items(call, target, message, page.items).await?;
    hold_until_all_sent(&mut chunks, page.charge);
    respond(message, &list_metadata(&page.position), chunks)
}

/// Returns all pages in one response, or `None` if they are too large to buffer. The caller then streams JSON.
pub(super) async fn whole_response(
    call: &RequestContext,
    target: &Target,
    message: KindMessage,
    request: &ListRequest,
    mut page: Page,
) -> Result<Option<Response<Body>>, Failure> {
    let (mut chunks, mut buffered) = (Vec::new(), 0);
    loop {
        let mut items = encode_items(call, target, message, page.items).await?;
        if page.position.r#continue.is_empty() {
            // The last page's charge also limits the time in which the client must read the whole response.
            chunks.append(&mut items);
            hold_until_all_sent(&mut chunks, page.charge);
            return respond(message, &list_metadata(&page.position), chunks).map(Some);
        }
        let bytes = items.iter().map(Bytes::len).sum();
        buffered += bytes;
        let reservation = call.converter().try_reserve_buffer(bytes);
        let Some(reservation) = reservation.filter(|_| buffered <= BUFFERED_BYTES_MAX) else {
            return Ok(None);
        };
        hold_until_all_sent(&mut items, reservation);
        chunks.append(&mut items);
        // Lists that kept their pages charged to the caller could wait for each other forever.
        drop(page.charge);
        let next = ListRequest {
            r#continue: page.position.r#continue,
            ..request.clone()
        };
        page = fetch_later_page(call, target, next).await?;
    }
}

async fn encode_items(
    call: &RequestContext,
    target: &Target,
    message: KindMessage,
    items: Vec<PageItem>,
) -> Result<Vec<Bytes>, Status> {
    let (format, target) = (call.format, target.clone());
    let append = move |object: Object, out: &mut Vec<u8>| {
        message.append_item(out, protobuf_content(format, &target, object))
    };
    call.converter().convert_all(items, Arc::new(append)).await
}

fn respond(
    message: KindMessage,
    metadata: &Value,
    mut chunks: Vec<Bytes>,
) -> Result<Response<Body>, Failure> {
    let prefix = message.list_prefix(metadata, chunks.iter().map(Bytes::len).sum())?;
    chunks.insert(0, prefix.into());
    Ok(chunked_response(MEDIA_TYPE, chunks))
}
