//! `/metrics`: kube-apiserver's request metrics (apiserver, pkg/endpoints/metrics/metrics.go), and the metrics of the controller.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use http::{Method, Request, Response, StatusCode};
use prometheus_client::encoding::{EncodeLabelSet, prometheus_text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use crate::context::RequestContext;
use crate::failure::Failure;
use crate::path::Target;
use crate::query::Query;
use crate::{non_resource, response};

/// A subset of kube-apiserver's buckets. The rules of kubernetes-mixin need 1, 5 and 30 seconds.
const BUCKETS: [f64; 12] = [0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0];
/// The limit on request counters, which only the churn of CRDs reaches. Then all series restart at zero, which `rate` tolerates.
const SERIES_MAX: usize = 8_192;

/// Returns further metrics in Prometheus' text format.
pub(crate) type MetricsSource = Arc<dyn Fn() -> std::io::Result<String> + Send + Sync>;

/// The requests for objects that this endpoint has served.
pub(crate) struct RequestMetrics {
    requests: Family<ResponseLabels, Counter>,
    durations: Family<RequestLabels, Histogram, fn() -> Histogram>,
    series: AtomicUsize,
}

/// A request in progress.
pub(crate) struct RequestTimer {
    labels: RequestLabels,
    began: Instant,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    component: &'static str,
    group: String,
    resource: String,
    scope: &'static str,
    subresource: &'static str,
    verb: &'static str,
    version: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResponseLabels {
    code: u16,
    #[prometheus(flatten)]
    request: RequestLabels,
}

impl RequestTimer {
    /// Starts timing a request. Its labels come from the resolved target, so a client cannot invent values.
    pub(crate) fn start(target: &Target, request: &Request<Body>) -> Self {
        let subject = target.subject();
        let version = match &target.crd {
            Some(crd) => crd.requested_version().0,
            None => target
                .built_in_api_version()
                .rsplit('/')
                .next()
                .unwrap_or_default()
                .to_owned(),
        };
        let scope = match (target.name.is_empty(), target.namespace.is_empty()) {
            _ if request.method() == Method::POST => "resource",
            (false, _) => "resource",
            (true, false) => "namespace",
            (true, true) => "cluster",
        };
        let subresource = target.subresource.map_or("", |subresource| subresource.name);
        let labels = RequestLabels {
            component: "apiserver",
            group: subject.group().to_owned(),
            resource: subject.plural().to_owned(),
            scope,
            subresource,
            verb: verb(request, target.name.is_empty(), subresource),
            version,
        };
        let began = Instant::now();
        Self { labels, began }
    }
}

/// Kubernetes' `CleanVerb`.
fn verb(request: &Request<Body>, is_collection: bool, subresource: &str) -> &'static str {
    let is_watch = || {
        Query::parse(request.uri().query().unwrap_or_default())
            .flag("watch")
            .unwrap_or(false)
    };
    let content_type = request.headers().get(http::header::CONTENT_TYPE);
    let is_apply = content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/apply-patch"));
    match *request.method() {
        _ if matches!(subresource, "attach" | "exec" | "log" | "portforward") => "CONNECT",
        Method::GET | Method::HEAD if !is_collection => "GET",
        Method::GET | Method::HEAD if is_watch() => "WATCH",
        Method::GET | Method::HEAD => "LIST",
        Method::PATCH if is_apply => "APPLY",
        Method::PATCH => "PATCH",
        Method::POST => "POST",
        Method::PUT => "PUT",
        Method::DELETE => "DELETE",
        _ => "other",
    }
}

impl Default for RequestMetrics {
    fn default() -> Self {
        Self {
            requests: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
            series: AtomicUsize::new(0),
        }
    }
}

impl RequestMetrics {
    /// Records a request whose response begins. As in Kubernetes, an unauthenticated request is not counted.
    pub(crate) fn record(&self, RequestTimer { labels, began }: RequestTimer, code: StatusCode) {
        if code == StatusCode::UNAUTHORIZED {
            return;
        }
        // The duration of a stream says nothing about the server.
        if !matches!(labels.verb, "WATCH" | "CONNECT") {
            self.durations
                .get_or_create(&labels)
                .observe(began.elapsed().as_secs_f64());
        }
        let labels = ResponseLabels {
            code: code.as_u16(),
            request: labels,
        };
        let is_new = self.requests.get_or_create(&labels).inc() == 0;
        if is_new && self.series.fetch_add(1, Ordering::Relaxed) == SERIES_MAX {
            self.series.store(0, Ordering::Relaxed);
            self.requests.clear();
            self.durations.clear();
        }
    }

    /// Serves `/metrics` to a user who may `get` that path.
    pub(crate) async fn serve(
        &self,
        call: &RequestContext,
        process: Option<&MetricsSource>,
        user: &str,
    ) -> Result<Response<Body>, Failure> {
        non_resource::authorize(call, user, "/metrics", "system:monitoring").await?;
        let failed = |cause: &dyn std::fmt::Display| {
            Status::internal(format!("failed to encode the metrics: {cause}"))
        };
        let mut text = process
            .map_or(Ok(String::new()), |process| process())
            .map_err(|cause| failed(&cause))?;
        self.encode(&mut text).map_err(|cause| failed(&cause))?;
        Ok(response::with_content(
            StatusCode::OK,
            "text/plain; version=0.0.4; charset=utf-8",
            text,
        ))
    }

    fn encode(&self, text: &mut String) -> std::fmt::Result {
        let mut registry = Registry::with_prefix("apiserver");
        // The library adds `_total` to counters.
        registry.register(
            "request",
            "Requests for objects, by status code",
            self.requests.clone(),
        );
        for name in ["request_duration_seconds", "request_sli_duration_seconds"] {
            let help = "Time until the response begins, including admission webhooks";
            registry.register(name, help, self.durations.clone());
        }
        prometheus_text::encode(text, &registry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::path::Route;

    fn timer(method: &str, uri: &str) -> RequestTimer {
        let request = Request::builder()
            .method(method)
            .uri(uri)
            .body(Body::empty())
            .unwrap();
        let Ok(Route::Objects(target)) = Route::parse(request.uri().path()) else {
            panic!("{uri} names no objects");
        };
        RequestTimer::start(&target, &request)
    }

    #[test]
    fn verb_and_scope_follow_kube_apiserver() {
        for (method, uri, verb, scope) in [
            ("GET", "/api/v1/pods", "LIST", "cluster"),
            (
                "GET",
                "/api/v1/namespaces/a/pods?watch=true",
                "WATCH",
                "namespace",
            ),
            ("GET", "/api/v1/namespaces/a/pods/b/log", "CONNECT", "resource"),
            (
                "POST",
                "/apis/apps/v1/namespaces/a/deployments",
                "POST",
                "resource",
            ),
            ("INVENTED", "/api/v1/nodes/a", "other", "resource"),
        ] {
            let labels = timer(method, uri).labels;
            assert_eq!(
                (labels.verb, labels.scope, &*labels.version),
                (verb, scope, "v1"),
                "{uri}"
            );
        }
    }

    #[test]
    fn series_restart_at_their_limit() {
        let metrics = RequestMetrics::default();
        for number in 0..SERIES_MAX + 2 {
            let mut timer = timer("GET", "/api/v1/pods?watch=1");
            timer.labels.resource = format!("kind{number}");
            metrics.record(timer, StatusCode::OK);
        }
        let mut text = String::new();
        metrics.encode(&mut text).unwrap();
        assert_eq!(text.matches("apiserver_request_total{").count(), 1, "{text}");
    }
}
