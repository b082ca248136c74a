//! A rule: the backends, filters and settings that apply to a request once it has matched.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use model::kinds::ingress::host_matches;
use model::kinds::ingress::retry::RetryPolicy;
use rpc::v1::{HeaderChanges, RouteRedirect};

use super::rewrite::PathRewrite;
use super::services::{HttpVersion, PortReference, Upstream};
use crate::proxy::guards::Guards;
use crate::proxy::head::Host;
use crate::proxy::reports::Label;

/// A rule of an Ingress or a Gateway route.
#[derive(Default)]
pub(super) struct Rule {
    /// The label of requests that reach no backend.
    pub(super) label: Arc<Label>,
    /// Only backends with a weight above 0.
    pub(super) backends: Vec<Arc<Backend>>,
    pub(super) split: Split,
    pub(super) https_redirect: HttpsRedirect,
    /// Whether request fields with names such as `X_User` are removed.
    pub(super) drops_ambiguous_fields: bool,
    /// Shared by all rules of an Ingress.
    pub(super) guards: Option<Arc<Guards>>,
    /// The Ingress restricts access, or it is blocked because it may do so.
    pub(super) is_guarded: bool,
    pub(super) redirect: Option<Box<RouteRedirect>>,
    pub(super) host_rewrite: Option<Host>,
    pub(super) path_rewrite: Option<PathRewrite>,
    pub(super) headers: Option<Box<HeaderFilters>>,
    pub(super) transport: Transport,
    pub(super) omits_access_log: bool,
}

/// A Service port that receives requests of a rule.
pub(super) struct Backend {
    pub(super) label: Arc<Label>,
    /// The key of the Service's item, and the port. `None` for a reference that the controller has rejected.
    pub(super) service: Option<(String, PortReference)>,
    pub(super) weight: u32,
    /// Applied after the filters of the rule.
    pub(super) headers: Option<Box<HeaderFilters>>,
}

/// Changes to the fields of a request and of its response.
pub(super) struct HeaderFilters {
    pub(super) request: HeaderChanges,
    pub(super) response: HeaderChanges,
}

/// Whether a plain request is redirected to HTTPS.
#[derive(Clone, Default)]
pub(super) enum HttpsRedirect {
    #[default]
    Never,
    Always,
    /// For these hosts of the Ingress's `tls` section, and for those of other Ingresses. A missing Secret changes nothing, because the
    /// default certificate replaces it (ingress-nginx, controller.go, `createServers`).
    TlsHosts(Arc<[String]>),
}

/// The settings of a rule that override those of the Service.
#[derive(Clone, Copy, Default)]
pub(super) struct Transport {
    pub(super) uses_http2: bool,
    pub(super) uses_tls: bool,
    pub(super) body_bytes_max: Option<u64>,
    pub(super) buffers_requests: bool,
    pub(super) retries: RetryPolicy,
    pub(super) idle_timeout: Option<Duration>,
    pub(super) request_timeout: Option<Duration>,
    pub(super) backend_timeout: Option<Duration>,
}

/// Splits requests by weight.
///
/// Multiples of the golden ratio cover an interval evenly (Knuth, TAOCP 3, 6.4). Each share is therefore exact to within a few requests,
/// and unlike with a plain counter, no backend receives its share in a burst.
#[derive(Default)]
pub(super) struct Split(AtomicU64);

impl Split {
    /// 2^64 divided by the golden ratio.
    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

    /// Returns the next number below `total`.
    pub(super) fn next_below(&self, total: u64) -> u64 {
        let point = self
            .0
            .fetch_add(Self::STEP, Ordering::Relaxed)
            .wrapping_add(Self::STEP);
        ((u128::from(point) * u128::from(total)) >> 64) as u64
    }
}

impl Rule {
    /// Selects a backend by weight.
    pub(super) fn next_backend(&self) -> Option<&Arc<Backend>> {
        if self.backends.len() <= 1 {
            return self.backends.first();
        }
        let total = self
            .backends
            .iter()
            .map(|backend| u64::from(backend.weight))
            .sum();
        let (point, mut end) = (self.split.next_below(total), 0);
        self.backends.iter().find(|backend| {
            end += u64::from(backend.weight);
            point < end
        })
    }

    /// Returns the guards of the rule if they deny access to some clients.
    pub(super) fn access_guards(&self) -> Option<&Arc<Guards>> {
        self.guards.as_ref().filter(|guards| guards.restricts_access())
    }
}

impl HeaderFilters {
    pub(super) fn new(
        request: Option<&HeaderChanges>,
        response: Option<&HeaderChanges>,
    ) -> Option<Box<Self>> {
        request.or(response)?;
        Some(Box::new(Self {
            request: request.cloned().unwrap_or_default(),
            response: response.cloned().unwrap_or_default(),
        }))
    }
}

impl HttpsRedirect {
    pub(super) fn applies_to(&self, host: &str, is_tls_host: impl FnOnce() -> bool) -> bool {
        match self {
            Self::Never => false,
            Self::Always => true,
            Self::TlsHosts(hosts) => hosts.iter().any(|pattern| host_matches(pattern, host)) || is_tls_host(),
        }
    }
}

impl Transport {
    pub(super) fn apply(&self, upstream: Upstream) -> Upstream {
        Upstream {
            http_version: match self.uses_http2 {
                true => HttpVersion::Http2,
                false => upstream.http_version,
            },
            is_secure: upstream.is_secure || self.uses_tls,
            body_bytes_max: self.body_bytes_max,
            buffers_requests: self.buffers_requests,
            retries: self.retries,
            idle_timeout: self.idle_timeout,
            request_timeout: self.request_timeout,
            backend_timeout: self.backend_timeout,
            ..upstream
        }
    }
}
