//! GET of one object or of a list, whole or in pages.

pub(crate) mod page;
mod protobuf;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http::header::CONTENT_LENGTH;
use http::{Extensions, Response, StatusCode};
use http_body_util::StreamBody;
use hyper::body::Frame;
use model::validate::{Cause, FieldError};
use proto::Message;
use proto::v1::Object;
use rpc::load::{self, BlockingPool, COST_PER_STORED_BYTE};
use rpc::v1::{GetRequest, ListRequest, ListResponse};
use serde_json::{Value, json};
use tonic::Status;
use tonic::body::Body;

use crate::context::RequestContext;
use crate::encoding::{self, Encoding};
use crate::failure::{self, Failure};
use crate::path::Target;
use crate::query::Query;
use crate::response::{self, IncludeObject, ResponseFormat};
use page::{Page, PageItem, PageSlot, hold_until_all_sent, list_metadata};

/// Maximum number of attempts to fetch a page in the middle of a response. An attempt fails while the caller has too many unread responses
/// or the cluster has no leader.
const TRIES_MAX: u32 = 30;
const PAUSE: Duration = Duration::from_secs(1);
const TRANSIENT_CODES: [StatusCode; 2] = [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE];
/// The default of `kubectl get --chunk-size`.
const KUBECTL_LIMIT: u64 = 500;
/// Closes the items of a JSON list, and the list.
const LIST_SUFFIX: &[u8] = b"]}";

/// Keeps the extensions of a gRPC response, `count`, alive until `text` is sent. The response counts against its caller's limit for unread
/// responses for as long as those extensions exist.
fn charged_until_sent(mut text: Vec<u8>, count: Extensions) -> Bytes {
    text.shrink_to_fit();
    load::hold_until_sent(text, count)
}

/// The state that a client requests (Kubernetes, "API Concepts", resource versions).
#[derive(Clone, Copy, Debug, PartialEq)]
enum RequestedVersion {
    /// Includes every acknowledged write.
    Newest,
    /// This member's state, which may be stale.
    Any,
    NotOlder(u64),
    Exactly(u64),
}

impl RequestedVersion {
    fn parse(query: &Query) -> Result<Self, Failure> {
        let invalid = |cause, message: &str| {
            let error = FieldError::with_cause(cause, "resourceVersionMatch", message);
            failure::invalid_object("meta.k8s.io", "ListOptions", "", &[error])
        };
        let revision = query.number("resourceVersion")?;
        let exactly = match (query.text("resourceVersionMatch"), revision) {
            // Without `resourceVersionMatch`, Kubernetes' legacy rule applies: a list with a limit requests exactly this revision.
            ("", _) => query.number("limit")?.is_some_and(|limit| limit > 0),
            ("NotOlderThan", Some(_)) => false,
            ("Exact", Some(1..)) => true,
            ("NotOlderThan" | "Exact", _) => {
                return Err(invalid(Cause::Forbidden, "needs a resourceVersion"));
            }
            (other, _) => {
                let message = format!("must be Exact or NotOlderThan, is `{other}`");
                return Err(invalid(Cause::NotSupported, &message));
            }
        };
        Ok(match revision {
            None => Self::Newest,
            Some(0) => Self::Any,
            Some(revision) if exactly => Self::Exactly(revision),
            Some(revision) => Self::NotOlder(revision),
        })
    }

    /// Checks the revision that was read against the requested one. The revision that was read is the latest, so a higher requested
    /// revision does not belong to this cluster.
    fn check(self, revision: u64) -> Result<(), Failure> {
        match self {
            Self::Newest | Self::Any => Ok(()),
            Self::NotOlder(wanted) | Self::Exactly(wanted) if wanted > revision => {
                Err(failure::resource_version_too_large(wanted, revision))
            }
            Self::NotOlder(_) => Ok(()),
            Self::Exactly(wanted) if wanted == revision => Ok(()),
            Self::Exactly(wanted) => Err(failure::expired(format!(
                "the objects of resourceVersion {wanted} have expired; the current resourceVersion is {revision}"
            ))),
        }
    }
}

pub(crate) async fn get_one(call: &Arc<RequestContext>, target: &Target) -> Result<Response<Body>, Failure> {
    encoding::require_acceptable(call)?;
    let stale = RequestedVersion::parse(&call.query)? == RequestedVersion::Any;
    let (_, object, count) = fetch_object(call, target, stale).await?.into_parts();
    let encoding = Encoding::select(call, target);
    let (bytes, owner, target) = (object.encoded_len(), call.clone(), target.clone());
    let serialize = move || encoding.serialize(&owner, &target, object);
    let content = charged_until_sent(call.converter().run(bytes, serialize).await??, count);
    Ok(response::with_content(
        StatusCode::OK,
        encoding.media_type(),
        content,
    ))
}

/// Reads an object that the request changes or converts, and reserves the memory for that.
pub(crate) async fn get(call: &RequestContext, target: &Target, stale: bool) -> Result<Object, Failure> {
    // The gRPC response stays charged to the caller while this request waits for its memory reservation.
    let response = fetch_object(call, target, stale).await?;
    load::reserve(response.get_ref().encoded_len() * COST_PER_STORED_BYTE).await?;
    Ok(response.into_inner())
}

async fn fetch_object(
    call: &RequestContext,
    target: &Target,
    stale: bool,
) -> Result<tonic::Response<Object>, Failure> {
    let request = GetRequest {
        key: Some(target.key()),
        stale,
    };
    let response = call.api().get(call.grpc_request(request)).await;
    response.map_err(|status| target.subject().translate_error(status))
}

/// Returns the kind, namespace and selectors of a list or a watch.
pub(crate) fn list_request(call: &RequestContext, target: &Target) -> Result<ListRequest, Failure> {
    let fields = call.query.text("fieldSelector");
    Ok(ListRequest {
        kind: target.kind.as_str().to_owned(),
        namespace: target.namespace.clone(),
        label_selector: call.query.text("labelSelector").to_owned(),
        field_selector: match &target.crd {
            Some(custom) => custom.translate_field_selector(fields)?,
            None => crate::versions::stored_field_selector(target, fields),
        },
        ..ListRequest::default()
    })
}

pub(crate) async fn list_all(call: &Arc<RequestContext>, target: &Target) -> Result<Response<Body>, Failure> {
    encoding::require_acceptable(call)?;
    let wanted = RequestedVersion::parse(&call.query)?;
    let limit = call.query.number("limit")?.unwrap_or_default();
    let continue_token = call.query.text("continue");
    if !continue_token.is_empty() && !matches!(wanted, RequestedVersion::Newest | RequestedVersion::Any) {
        return Err(failure::bad_request(
            "specifying resource version is not allowed when using continue",
        ));
    }
    let request = ListRequest {
        stale: wanted == RequestedVersion::Any,
        limit: page_size(call.format, limit),
        r#continue: continue_token.to_owned(),
        ..list_request(call, target)?
    };
    let mut first = fetch_first_page(call, target, &request, wanted).await?;
    if limit > 0 || first.position.r#continue.is_empty() {
        return page_response(call, target, first).await;
    }
    // A client that sets no limit expects all objects in one response.
    if let Encoding::Protobuf(message) = Encoding::select(call, target) {
        if let Some(response) = protobuf::whole_response(call, target, message, &request, first).await? {
            return Ok(response);
        }
        first = fetch_first_page(call, target, &request, wanted).await?;
    }
    stream_json(call.clone(), target.clone(), request, first).await
}

/// Returns all pages as one JSON list. Further pages are fetched as the client reads the response.
async fn stream_json(
    call: Arc<RequestContext>,
    target: Target,
    request: ListRequest,
    first: Page,
) -> Result<Response<Body>, Failure> {
    let metadata = json!({ "resourceVersion": first.position.revision.to_string() });
    let prefix = list_prefix(&call, &target, metadata);
    let (begun, rest) = serialize_part(&call, &target, Some(prefix), first).await?;
    let more = stream::try_unfold(rest, move |rest| {
        let (call, target, request) = (call.clone(), target.clone(), request.clone());
        async move {
            let Some(token) = rest else { return Ok(None) };
            let request = ListRequest {
                r#continue: token,
                ..request
            };
            // The body is polled outside the request's `load::run`. Without a run of its own, a page would be copied, encoded and decoded on
            // the serving thread, and delay all other requests.
            let fetching = Box::pin(async move {
                let page = fetch_later_page(&call, &target, request).await?;
                serialize_part(&call, &target, None, page).await
            });
            let (part, _) = load::run::<BlockingPool, _>(fetching).await?;
            // The status code is already sent, so an error can only abort the response.
            let (chunks, rest) = part.map_err(|failure| Status::aborted(failure.status().to_string()))?;
            Ok::<_, Status>(Some((frames(chunks), rest)))
        }
    });
    let body = StreamBody::new(Box::pin(frames(begun).chain(more.try_flatten())));
    Ok(response::with_body(
        StatusCode::OK,
        "application/json",
        Body::new(body),
    ))
}

/// The response that consists of one page, with its `continue` token.
pub(crate) async fn page_response(
    call: &RequestContext,
    target: &Target,
    page: Page,
) -> Result<Response<Body>, Failure> {
    if let Encoding::Protobuf(message) = Encoding::select(call, target) {
        return protobuf::page_response(call, target, message, page).await;
    }
    let prefix = list_prefix(call, target, list_metadata(&page.position));
    let mut chunks = serialize_items(call, target, Some(prefix), page.items).await?;
    chunks.push(LIST_SUFFIX.into());
    hold_until_all_sent(&mut chunks, page.charge);
    Ok(chunked_response("application/json", chunks))
}

fn chunked_response(media_type: &'static str, chunks: Vec<Bytes>) -> Response<Body> {
    let length: usize = chunks.iter().map(Bytes::len).sum();
    let body = Body::new(StreamBody::new(frames(chunks)));
    let mut response = response::with_body(StatusCode::OK, media_type, body);
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    response
}

fn frames(chunks: Vec<Bytes>) -> impl Stream<Item = Result<Frame<Bytes>, Status>> {
    stream::iter(chunks.into_iter().map(|chunk| Ok(Frame::data(chunk))))
}

fn list_prefix(call: &RequestContext, target: &Target, metadata: Value) -> Bytes {
    let text = match &target.crd {
        Some(custom) => custom.list_prefix(call.format, metadata),
        None => call.format.list_prefix(target.kind, metadata),
    };
    text.into()
}

/// Differs from Kubernetes: with the default chunk size, the tables of `kubectl get` use the API's largest pages. kubectl requests at most
/// five pages per second, so 150,000 pods would take a minute. Servers may return more than the limit (Kubernetes, `ListOptions.limit`).
fn page_size(form: ResponseFormat, limit: u64) -> u32 {
    match (form, limit) {
        (ResponseFormat::Table(IncludeObject::Labels), KUBECTL_LIMIT) => u32::MAX,
        _ => u32::try_from(limit).unwrap_or(u32::MAX),
    }
}

/// Serializes one page of an unpaginated list, and returns its text and the next `continue` token.
async fn serialize_part(
    call: &RequestContext,
    target: &Target,
    prefix: Option<Bytes>,
    page: Page,
) -> Result<(Vec<Bytes>, Option<String>), Failure> {
    let mut chunks = serialize_items(call, target, prefix, page.items).await?;
    let rest = Some(page.position.r#continue).filter(|rest| !rest.is_empty());
    if rest.is_none() {
        chunks.push(LIST_SUFFIX.into());
    }
    hold_until_all_sent(&mut chunks, page.charge);
    Ok((chunks, rest))
}

async fn fetch_first_page(
    call: &RequestContext,
    target: &Target,
    request: &ListRequest,
    wanted: RequestedVersion,
) -> Result<Page, Failure> {
    let page = fetch_references(call, target, request.clone()).await?;
    // Later pages always have the revision of the first page.
    if request.r#continue.is_empty() {
        wanted.check(page.position.revision)?;
    }
    Ok(page)
}

/// Fetches a page in the middle of a response. A client can retry a rejected request, but not the rest of a response.
async fn fetch_later_page(
    call: &RequestContext,
    target: &Target,
    request: ListRequest,
) -> Result<Page, Failure> {
    let mut tries = 1;
    loop {
        match fetch_references(call, target, request.clone()).await {
            Err(failure) if TRANSIENT_CODES.contains(&failure.code()) && tries < TRIES_MAX => tries += 1,
            response => return response,
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Like [`fetch_page`], but lets the gRPC API return the objects by reference.
async fn fetch_references(
    call: &RequestContext,
    target: &Target,
    request: ListRequest,
) -> Result<Page, Failure> {
    let (mut request, slot) = (call.grpc_request(request), PageSlot::default());
    request.extensions_mut().insert(slot.clone());
    let response = call.api().list(request).await;
    let mut page = Page::from(response.map_err(|status| target.subject().translate_error(status))?);
    page.items.append(&mut slot.take());
    Ok(page)
}

pub(crate) async fn fetch_page(
    call: &RequestContext,
    target: &Target,
    request: ListRequest,
) -> Result<tonic::Response<ListResponse>, Failure> {
    let response = call.api().list(call.grpc_request(request)).await;
    response.map_err(|status| target.subject().translate_error(status))
}

/// Serializes the items as JSON. They follow `prefix` if they begin the list, and otherwise a comma.
async fn serialize_items(
    call: &RequestContext,
    target: &Target,
    prefix: Option<Bytes>,
    items: Vec<PageItem>,
) -> Result<Vec<Bytes>, Failure> {
    let custom = target.crd.clone();
    let (form, now) = (call.format, call.now());
    let append = move |object: Object, text: &mut Vec<u8>| {
        text.push(b',');
        match &custom {
            Some(custom) => response::append_json(&custom.format_item(form, &object, now), text),
            None => form.write_item(object, now, text),
        }
        Ok(())
    };
    let mut chunks = call.converter().convert_all(items, Arc::new(append)).await?;
    if let Some(prefix) = prefix {
        if let Some(first) = chunks.first_mut() {
            *first = first.slice(1..);
        }
        chunks.insert(0, prefix);
    }
    Ok(chunks)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(query: &str) -> RequestedVersion {
        RequestedVersion::parse(&Query::parse(query)).expect(query)
    }

    #[test]
    fn resource_version_parameters_select_the_state() {
        assert_eq!(wanted("limit=500"), RequestedVersion::Newest);
        assert_eq!(wanted("resourceVersion=0&limit=500"), RequestedVersion::Any);
        assert_eq!(wanted("resourceVersion=7"), RequestedVersion::NotOlder(7));
        assert_eq!(wanted("resourceVersion=7&limit=5"), RequestedVersion::Exactly(7));
        assert_eq!(
            wanted("resourceVersion=7&limit=5&resourceVersionMatch=NotOlderThan"),
            RequestedVersion::NotOlder(7)
        );
        for wrong in [
            "resourceVersionMatch=Exact",
            "resourceVersion=7&resourceVersionMatch=x",
            "resourceVersion=x",
        ] {
            assert!(RequestedVersion::parse(&Query::parse(wrong)).is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_kubectl_get_tables_with_default_limit_get_larger_pages() {
        let size = |command: &'static str, accept: &'static str, limit| {
            let headers = [("kubectl-command", command), ("accept", accept)];
            let headers = headers.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            let form = ResponseFormat::parse(&headers.into_iter().collect(), &Query::parse("")).unwrap();
            page_size(form, limit)
        };
        let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
        assert_eq!(size("kubectl get", table, 500), u32::MAX);
        assert_eq!(size("kubectl get", table, 499), 499);
        assert_eq!(size("kubectl get", "application/json", 500), 500);
        assert_eq!(size("", table, 500), 500);
    }

    #[test]
    fn past_version_returns_410_and_future_version_504() {
        let code = |wanted: RequestedVersion| wanted.check(7).err().map(|failure| failure.code().as_u16());
        assert_eq!(code(RequestedVersion::NotOlder(5)), None);
        assert_eq!(code(RequestedVersion::NotOlder(8)), Some(504));
        assert_eq!(code(RequestedVersion::Exactly(7)), None);
        assert_eq!(code(RequestedVersion::Exactly(5)), Some(410));
    }
}
