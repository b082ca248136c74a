//! Health checks and metrics over plain HTTP on a local address. The endpoints are read-only and expose no secrets.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;

use crate::connection_pool::{Limits, Pool, raise_backlog};

/// Open connections. At a limit the oldest connection is closed, so idle connections cannot block a health check.
const CONNECTIONS_MAX: Limits = Limits {
    total: 128,
    per_source: 64,
};
/// The longest request head. Scrapers send a few hundred bytes.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// The time limit for a request head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for a whole connection, including the client's reading of the response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The reason why a service is not ready.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NotReady(pub String);

/// The health and metrics of a service.
pub trait Source: Clone + Send + Sync + 'static {
    /// Returns a description of the ready service, or the reason why it is not ready.
    fn ready(&self) -> Result<String, NotReady>;
    /// Returns the metrics in Prometheus' text format.
    fn metrics(&self) -> Result<String, std::fmt::Error>;
}

/// Serves requests until the task is aborted.
pub async fn serve(listener: TcpListener, source: impl Source) {
    raise_backlog(&listener);
    let connections = Pool::new(CONNECTIONS_MAX);
    loop {
        let (stream, slot) = match listener.accept().await {
            Ok((stream, address)) => (stream, connections.enter(address.ip())),
            Err(cause) => {
                tracing::warn!(error = %cause, "failed to accept a connection for metrics");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let source = source.clone();
        tokio::spawn(async move {
            let service = service_fn(move |request| {
                let response = respond(&request, &source);
                async move { Ok::<_, Infallible>(response) }
            });
            let connection = hyper::server::conn::http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEAD_TIMEOUT)
                .keep_alive(false)
                .max_buf_size(HEAD_BYTES_MAX)
                .serve_connection(TokioIo::new(stream), service);
            tokio::select! {
                biased;
                served = tokio::time::timeout(CONNECTION_TIMEOUT, connection) => match served {
                    Ok(Ok(())) => {}
                    Ok(Err(cause)) => tracing::debug!(error = %cause, "a connection for metrics ended"),
                    Err(_) => tracing::debug!("a connection for metrics took too long"),
                },
                () = slot.evicted() => tracing::debug!("closed the oldest connection for metrics"),
            }
        });
        // Lets the new task read its request before later connections can evict it.
        tokio::task::yield_now().await;
    }
}

fn respond<B>(request: &Request<B>, source: &impl Source) -> Response<Full<Bytes>> {
    let (status, body) = match (request.method(), request.uri().path()) {
        (&Method::GET, "/healthz") => (StatusCode::OK, "ok\n".to_owned()),
        (&Method::GET, "/readyz") => match source.ready() {
            Ok(description) => (StatusCode::OK, format!("{description}\n")),
            Err(cause) => (StatusCode::SERVICE_UNAVAILABLE, format!("{cause}\n")),
        },
        (&Method::GET, "/metrics") => match source.metrics() {
            Ok(text) => (StatusCode::OK, text),
            Err(cause) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{cause}\n")),
        },
        (&Method::GET, _) => (
            StatusCode::NOT_FOUND,
            "there are /healthz, /readyz and /metrics\n".to_owned(),
        ),
        _ => (StatusCode::METHOD_NOT_ALLOWED, "only GET\n".to_owned()),
    };
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    // This is also the content type of the Prometheus exposition format.
    let text = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, text);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone)]
    struct UnreadySource;

    impl Source for UnreadySource {
        fn ready(&self) -> Result<String, NotReady> {
            Err(NotReady("nobody is there".to_owned()))
        }

        fn metrics(&self) -> Result<String, std::fmt::Error> {
            Ok("one 1\n".to_owned())
        }
    }

    #[test]
    fn endpoints_return_the_expected_status_codes() {
        let ask = |method: &str, path: &str| {
            let request = Request::builder().method(method).uri(path).body(()).unwrap();
            respond(&request, &UnreadySource).status().as_u16()
        };
        assert_eq!(ask("GET", "/healthz"), 200);
        assert_eq!(ask("GET", "/readyz"), 503);
        assert_eq!(ask("GET", "/metrics"), 200);
        assert_eq!(ask("GET", "/"), 404);
        assert_eq!(ask("POST", "/metrics"), 405);
    }
}
