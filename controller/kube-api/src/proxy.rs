//! The `proxy` subresources of pods, Services and nodes: `/api/v1/[namespaces/NAMESPACE/]RESOURCE/[SCHEME:]NAME[:PORT]/proxy/PATH`.
//!
//! The gRPC API authorizes, audits and sends the request. This module adapts the exchange to a server that does not know its URL prefix.

pub(crate) mod exchange;
pub mod headers;
mod links;

use std::io::Write;

use bytes::Bytes;
use flate2::write::GzDecoder;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, LOCATION, RETRY_AFTER};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use model::Kind;
use rpc::v1::{ProxyStart, WhoAmIRequest};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::context::RequestContext;
use crate::failure::{self, Failure, Subject};
use crate::query::percent_decode;
use exchange::Chunks;
use links::{LinkRewriter, ProxyRoot};

/// The compressed bytes that are inflated at once. They yield about a megabyte at most.
const INFLATE_BYTES: usize = 1 << 10;

/// The parts of a proxy path.
#[derive(Debug, PartialEq)]
pub(crate) struct ProxyPath {
    kind: Kind,
    namespace: String,
    /// `[SCHEME:]NAME[:PORT]`.
    name: String,
    /// The length of the path up to and including `/proxy`.
    root_length: usize,
}

impl ProxyPath {
    /// Returns `None` for all other paths.
    pub(crate) fn parse(path: &str) -> Option<Self> {
        let rest = path.strip_prefix("/api/v1/")?;
        let (namespace, rest, kinds) = match rest.strip_prefix("namespaces/") {
            Some(rest) => {
                let (namespace, rest) = rest.split_once('/')?;
                (namespace, rest, &[Kind::Pod, Kind::Service][..])
            }
            None => ("", rest, &[Kind::Node][..]),
        };
        let mut segments = rest.splitn(4, '/');
        let (resource, name) = (segments.next()?, segments.next()?);
        if segments.next()? != "proxy" {
            return None;
        }
        let kind = *kinds.iter().find(|kind| kind.plural() == resource)?;
        Some(Self {
            kind,
            namespace: percent_decode(namespace),
            name: percent_decode(name),
            root_length: path.len() - segments.next().map_or(0, |rest| rest.len() + 1),
        })
    }
}

pub(crate) async fn serve(
    call: &RequestContext,
    target: ProxyPath,
    mut request: Request<Body>,
) -> Result<Response<Body>, Failure> {
    let uri = request.uri().clone();
    let (root, path) = uri.path().split_at(target.root_length);
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let method = request.method().clone();
    if path.is_empty()
        && matches!(method, Method::GET | Method::HEAD)
        && !headers::is_upgrade(request.headers())
    {
        // Without the slash, a browser would resolve relative links outside the proxy.
        call.api().who_am_i(call.grpc_request(WhoAmIRequest {})).await?;
        let redirect = Response::builder()
            .status(StatusCode::MOVED_PERMANENTLY)
            .header(LOCATION, format!("{root}/{query}"))
            .body(Body::empty());
        return redirect.map_err(|_| failure::bad_request("the path is not valid in a redirect"));
    }
    if let Ok(forwarded) = HeaderValue::try_from(uri.path()) {
        request.headers_mut().insert("x-forwarded-uri", forwarded);
    }
    let root = ProxyRoot {
        host: exchange::requested_host(&request),
        path: root.to_owned(),
    };
    let start = ProxyStart {
        kind: target.kind.as_str().to_owned(),
        namespace: target.namespace.clone(),
        name: target.name.clone(),
        path: format!("/{}{query}", path.strip_prefix('/').unwrap_or(path)),
        ..ProxyStart::default()
    };
    match exchange::send(call, start, request).await {
        Ok(response) => Ok(rewrite_response(response, root, &method).map(exchange::into_body)),
        Err(status) if matches!(status.code(), Code::NotFound | Code::PermissionDenied) => {
            let mut parts = target.name.rsplit(':');
            let subject = Subject {
                kind: target.kind,
                custom: None,
                namespace: &target.namespace,
                name: parts.nth(1).unwrap_or(&target.name),
            };
            Err(subject.translate_error(status))
        }
        Err(status) => Ok(error_response(status)),
    }
}

/// Builds the response for a server that cannot be reached. It has no `Retry-After`, with which client-go would retry for ten seconds.
pub(crate) fn error_response(status: Status) -> Response<Body> {
    let mut response = Failure::from(status).into_response();
    if response.status() == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().remove(RETRY_AFTER);
    }
    response
}

/// Rewrites the target of a redirect, or else the links of an HTML page.
fn rewrite_response(mut response: Response<Chunks>, root: ProxyRoot, method: &Method) -> Response<Chunks> {
    if let Some(location) = response.headers_mut().get_mut(LOCATION) {
        if let Ok(rewritten) = HeaderValue::from_bytes(&root.rewrite_url(location.as_bytes())) {
            *location = rewritten;
        }
        return response;
    }
    let header = |name| {
        response
            .headers()
            .get(name)
            .map_or(&[][..], HeaderValue::as_bytes)
    };
    let media_type = header(CONTENT_TYPE)
        .split(|byte| *byte == b';')
        .next()
        .unwrap_or_default();
    let is_html = media_type.trim_ascii().eq_ignore_ascii_case(b"text/html");
    let (is_plain, is_gzip) = (
        header(CONTENT_ENCODING).is_empty(),
        header(CONTENT_ENCODING) == b"gzip",
    );
    let is_partial = [StatusCode::PARTIAL_CONTENT, StatusCode::NOT_MODIFIED].contains(&response.status());
    if !is_html || !(is_plain || is_gzip) || is_partial || *method == Method::HEAD {
        return response;
    }
    response.headers_mut().remove(CONTENT_LENGTH);
    response.headers_mut().remove(CONTENT_ENCODING);
    response.map(|chunks| rewrite_links(if is_gzip { inflate(chunks) } else { chunks }, root))
}

fn rewrite_links(chunks: Chunks, root: ProxyRoot) -> Chunks {
    let rewritten = stream::try_unfold(Some((chunks, LinkRewriter::new(root))), |page| async move {
        let Some((mut chunks, mut rewriter)) = page else {
            return Ok::<_, Status>(None);
        };
        Ok(Some(match chunks.try_next().await? {
            Some(chunk) => (Bytes::from(rewriter.push(&chunk)), Some((chunks, rewriter))),
            None => (Bytes::from(rewriter.finish()), None),
        }))
    });
    rewritten.boxed()
}

fn inflate(chunks: Chunks) -> Chunks {
    let slices =
        chunks.map_ok(|chunk| {
            let starts = (0..chunk.len()).step_by(INFLATE_BYTES);
            stream::iter(starts.map(move |start| {
                Ok::<_, Status>(chunk.slice(start..chunk.len().min(start + INFLATE_BYTES)))
            }))
        });
    let mut decoder = GzDecoder::new(Vec::new());
    let inflated = slices.try_flatten().map(move |slice| {
        let written = decoder.write_all(&slice?).and_then(|()| decoder.flush());
        written
            .map_err(|cause| Status::unavailable(format!("the server sent invalid gzip data: {cause}")))?;
        Ok(Bytes::from(std::mem::take(decoder.get_mut())))
    });
    inflated.boxed()
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    #[test]
    fn proxy_path_is_split_at_the_subresource() {
        let root = "/api/v1/namespaces/shop/services/https%3Aweb%3Atls/proxy";
        for rest in ["", "/", "/a/proxy//b"] {
            let parsed = ProxyPath::parse(&format!("{root}{rest}")).unwrap();
            assert_eq!(
                (parsed.kind, parsed.name.as_str(), parsed.root_length),
                (Kind::Service, "https:web:tls", root.len())
            );
        }
        for other in [
            "pods/proxy",
            "pods/web/proxyx",
            "secrets/web/proxy",
            "pods/web/log",
            "nodes/n1/proxy",
        ] {
            assert_eq!(
                ProxyPath::parse(&format!("/api/v1/namespaces/shop/{other}")),
                None
            );
        }
    }

    #[tokio::test]
    async fn gzipped_page_is_inflated_in_bounded_steps_and_rewritten() {
        let padding = " ".repeat(4 << 20);
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder
            .write_all(format!("{padding}<a href='/a'>").as_bytes())
            .unwrap();
        let body: Chunks = stream::iter([Ok(Bytes::from(encoder.finish().unwrap()))]).boxed();
        let response = Response::builder()
            .header(CONTENT_TYPE, "text/html; charset=utf-8")
            .header(CONTENT_ENCODING, "gzip");
        let root = ProxyRoot {
            host: "api".to_owned(),
            path: "/P".to_owned(),
        };
        let response = rewrite_response(response.body(body).unwrap(), root, &Method::GET);
        assert!(!response.headers().contains_key(CONTENT_ENCODING));
        let chunks: Vec<Bytes> = response.into_body().try_collect().await.unwrap();
        assert!(chunks.iter().all(|chunk| chunk.len() < 2 << 20));
        assert!(chunks.concat() == format!("{padding}<a href='/P/a'>").as_bytes());
    }
}
