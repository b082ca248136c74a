//! The query and headers of one request, and the gRPC calls made on its behalf.

use std::sync::Arc;

use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, Request};
use model::validate::{Cause, FieldError};
use rpc::v1::api_client::ApiClient;
use tonic::body::Body;
use tonic::metadata::MetadataMap;

use crate::convert::Converter;
use crate::failure::{self, Failure};
use crate::query::Query;
use crate::response::ResponseFormat;
use crate::watch::line_cache::LineCache;
use crate::{AdmissionReport, Channel, KubeEndpoint, RequestPermission};

/// The prefix of impersonation headers. The gRPC API enforces them, and rejects unsupported ones.
const IMPERSONATION: &str = "impersonate-";
/// The header in which kubectl names its command, such as `kubectl rollout`.
pub(crate) const COMMAND: &str = "kubectl-command";

/// One request, without its body.
#[derive(Clone)]
pub(crate) struct RequestContext {
    method: Method,
    pub(crate) query: Query,
    /// The format of objects in the response.
    pub(crate) format: ResponseFormat,
    headers: HeaderMap<HeaderValue>,
    /// The listener's information about the connection, passed on to the gRPC API.
    extensions: Extensions,
    endpoint: KubeEndpoint,
}

impl RequestContext {
    /// Splits a request into its context and its body. If `older` is true, the response uses the earlier API version of the kind.
    pub(crate) fn new(
        endpoint: &KubeEndpoint,
        request: Request<Body>,
        older: bool,
    ) -> Result<(Arc<Self>, Request<Body>), Failure> {
        let mut call = Self::for_proxy(endpoint, &request);
        call.format = match ResponseFormat::parse(&call.headers, &call.query)? {
            ResponseFormat::Full if older => ResponseFormat::OlderVersion,
            form => form,
        };
        Ok((Arc::new(call), request))
    }

    /// Creates the context of a request whose query and `Accept` header are meant for another server.
    pub(crate) fn for_proxy(endpoint: &KubeEndpoint, request: &Request<Body>) -> Self {
        Self {
            method: request.method().clone(),
            format: ResponseFormat::Full,
            query: Query::parse(request.uri().query().unwrap_or_default()),
            headers: request.headers().clone(),
            extensions: request.extensions().clone(),
            endpoint: endpoint.clone(),
        }
    }

    /// Returns the context for a further step of the request, which needs the permission for another verb.
    pub(crate) fn with_verb(&self, verb: &'static str) -> Self {
        let mut call = self.clone();
        if let Some(permission) = call.extensions.get_mut::<RequestPermission>() {
            permission.verb = verb;
        }
        call
    }

    /// Returns the error for a query parameter. Kubernetes validates the parameters as the fields of an object such as `PatchOptions`.
    pub(crate) fn invalid_option(&self, name: &str, cause: Cause, message: impl Into<String>) -> Failure {
        let kind = match self.method {
            Method::POST => "CreateOptions",
            Method::PUT => "UpdateOptions",
            Method::PATCH => "PatchOptions",
            Method::DELETE => "DeleteOptions",
            _ => "ListOptions",
        };
        failure::invalid_object(
            "meta.k8s.io",
            kind,
            "",
            &[FieldError::with_cause(cause, name, message)],
        )
    }

    /// Adds a `Warning` header to the response of a write.
    pub(crate) fn warn(&self, text: &str) {
        if let Some(report) = self.extensions.get::<AdmissionReport>() {
            report.add_warning(text);
        }
    }

    pub(crate) fn headers(&self) -> &HeaderMap<HeaderValue> {
        &self.headers
    }

    pub(crate) fn api(&self) -> ApiClient<Channel> {
        self.endpoint.api.clone()
    }

    pub(crate) fn channel(&self) -> Channel {
        self.endpoint.channel.clone()
    }

    pub(crate) fn converter(&self) -> &Converter {
        &self.endpoint.converter
    }

    pub(crate) fn line_cache(&self) -> &LineCache {
        &self.endpoint.line_cache
    }

    /// Whether the cluster uses Kubernetes' defaults where Bulkhead's are stricter.
    pub(crate) fn is_compatibility_mode(&self) -> bool {
        self.endpoint.process.is_compatibility_mode()
    }

    /// Limits the lifetime of a requested token, as kube-apiserver does with `--service-account-max-token-expiration`.
    pub(crate) fn shorten_token_lifetime(&self, seconds: u64) -> u32 {
        let most = self.endpoint.process.token_seconds_max();
        u32::try_from(seconds)
            .ok()
            .filter(|seconds| *seconds <= most)
            .unwrap_or_else(|| {
                self.warn(&format!(
                    "the token expires after {most} seconds instead of the requested {seconds}"
                ));
                most
            })
    }

    /// Seconds since 1970.
    pub(crate) fn now(&self) -> i64 {
        self.endpoint.process.now()
    }

    /// Wraps a gRPC message with the credentials of this request.
    pub(crate) fn grpc_request<T>(&self, message: T) -> tonic::Request<T> {
        let is_about_caller =
            |name: &HeaderName| *name == AUTHORIZATION || name.as_str().starts_with(IMPERSONATION);
        let about_caller = self.headers.iter().filter(|(name, _)| is_about_caller(name));
        let metadata: HeaderMap = about_caller
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect();
        let metadata = MetadataMap::from_headers(metadata);
        tonic::Request::from_parts(metadata, self.extensions.clone(), message)
    }

    /// Returns whether the request is a dry run. `more` are the `dryRun` values from its body.
    pub(crate) fn dry_run<'a>(&'a self, more: impl Iterator<Item = &'a str>) -> Result<bool, Failure> {
        let mut dry = false;
        for value in self.query.all("dryRun").chain(more) {
            match value {
                "All" => dry = true,
                "" => {}
                other => {
                    return Err(self.invalid_option(
                        "dryRun",
                        Cause::NotSupported,
                        format!("must be All, is `{other}`"),
                    ));
                }
            }
        }
        Ok(dry)
    }

    /// Returns the `User-Agent` header, or an empty string.
    pub(crate) fn user_agent(&self) -> &str {
        let header = self.headers.get(http::header::USER_AGENT);
        header.and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Returns the verb for the object's history: kubectl's command if the request names one.
    pub(crate) fn history_verb(&self, otherwise: &str) -> String {
        let command = self
            .headers
            .get(COMMAND)
            .and_then(|command| command.to_str().ok());
        let plain = |c: char| c.is_ascii_lowercase() || matches!(c, ' ' | '-');
        let command = command
            .filter(|command| command.len() <= 64 && !command.is_empty() && command.chars().all(plain));
        command.unwrap_or(otherwise).to_owned()
    }
}
