//! Takes one request through the table: selects its route, runs the guards and filters, selects the pods, and records the outcome.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use http::StatusCode;

use super::filters::{change_headers, grpc_error, redirect, redirect_to_https};
use super::matching::Route;
use super::path::{has_dot_segment, with_decoded_slashes};
use super::rule::{Backend, HeaderFilters, Rule};
use super::services::{Endpoints, Pods, Upstream};
use super::table::{NoRoute, Table};
use crate::proxy::forwarded::{is_ambiguous_name, scheme, set_forwarded};
use crate::proxy::guards::GuardState;
use crate::proxy::head::{ClientInfo, LocalResponse, RequestHead, ResponseHead};
use crate::proxy::reports::{AttemptResult, Label, LogEntry, Recorder};
use crate::proxy::subrequest::Subrequests;

/// Rules below this path, such as cert-manager's, are neither redirected to HTTPS nor authenticated (ingress-nginx,
/// `no-tls-redirect-locations` and `no-auth-locations`).
const ACME_SOLVER_PATH: &str = "/.well-known/acme-challenge";

/// A status and the body of an error response. Bodies reveal no cause; operators find that with `ctl why`.
type Failure = (StatusCode, &'static str);

const MALFORMED: Failure = (StatusCode::BAD_REQUEST, "the request is malformed");
const NO_ROUTE: Failure = (StatusCode::NOT_FOUND, "no Ingress matches this host and path");
const TOO_LONG: Failure = (StatusCode::URI_TOO_LONG, "the path is too long");
const MISDIRECTED: Failure = (
    StatusCode::MISDIRECTED_REQUEST,
    "this connection is for another host",
);
const UNDECIDED: Failure = (
    StatusCode::INTERNAL_SERVER_ERROR,
    "the request cannot be matched against all rules of this host",
);
const INVALID_BACKEND: Failure = (
    StatusCode::INTERNAL_SERVER_ERROR,
    "the route has no valid backend",
);
const NO_ENDPOINT: Failure = (
    StatusCode::SERVICE_UNAVAILABLE,
    "no backend is available; try again",
);

/// What to do with a request.
#[derive(Debug)]
pub(crate) enum Decision {
    Respond(LocalResponse),
    Forward(Upstream),
}

/// The client that sent a request to the first trusted proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) address: IpAddr,
    pub(crate) is_secure: bool,
}

/// How an exchange ended.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Outcome {
    /// 499 if the client disconnected before the response, as in nginx.
    pub(crate) status: u16,
    /// The sizes of the bodies.
    pub(crate) request_bytes: u64,
    pub(crate) response_bytes: u64,
    /// The pod and the result of the last attempt.
    pub(crate) pod: Option<SocketAddr>,
    pub(crate) attempt: Option<AttemptResult>,
}

/// One request and its response. It keeps no reference to the table, so a long response neither delays nor notices a change.
pub(crate) struct Exchange {
    begun: Instant,
    /// The address of the client, also behind a trusted proxy. [`Self::identify_client`] sets it.
    pub(crate) client: IpAddr,
    /// Set if the access log is enabled.
    logged_origin: Option<Origin>,
    route: Option<Arc<Route>>,
    backend: Option<Arc<Backend>>,
    guard_state: GuardState,
    /// For the access log: the host and path before a rewrite.
    original: Option<Box<[String; 2]>>,
    /// The request is a gRPC call, whose client cannot read an error in plain text.
    is_grpc: bool,
    /// The HTTP status for which a gRPC error stands.
    grpc_failure: Option<StatusCode>,
    /// The time until a protocol upgrade. The lifetime of a WebSocket is not a latency.
    upgraded_after: Option<Duration>,
}

impl Exchange {
    pub(crate) fn begin() -> Self {
        Self {
            begun: Instant::now(),
            client: Ipv4Addr::UNSPECIFIED.into(),
            logged_origin: None,
            route: None,
            backend: None,
            guard_state: GuardState::default(),
            original: None,
            is_grpc: false,
            grpc_failure: None,
            upgraded_after: None,
        }
    }

    /// Sets the `X-Forwarded-*` fields. Call it also for a request that is refused without [`Self::on_request`], which is then logged.
    pub(crate) fn identify_client(
        &mut self,
        table: &Table,
        head: &mut RequestHead,
        client: &ClientInfo,
    ) -> Origin {
        let origin = set_forwarded(head, client, &table.settings);
        self.client = origin.address;
        self.is_grpc = head.is_grpc();
        self.logged_origin = table.settings.access_log.then_some(origin);
        origin
    }

    /// Routes a request, and changes its head to the one that the backend receives.
    pub(crate) async fn on_request(
        &mut self,
        table: &Table,
        head: &mut RequestHead,
        client: &ClientInfo,
        subrequests: &Subrequests,
    ) -> Decision {
        let origin = self.identify_client(table, head, client);
        let route = match self.select_route(table, head, client, origin) {
            Ok(route) => route,
            Err(response) => return Decision::Respond(*response),
        };
        if route.rule.drops_ambiguous_fields && !table.settings.underscores_in_headers {
            let selects_canary = |name: &[u8]| {
                table
                    .ingresses
                    .canary(route)
                    .is_some_and(|canary| canary.reads(name))
            };
            head.fields
                .retain(|name, _| !is_ambiguous_name(name) || selects_canary(name));
        }
        if let Some(guards) = &route.rule.guards {
            self.guard_state.skips_authentication = is_acme_solver(route, head);
            // Boxed, so that only requests with guards pay for the size of this future.
            let checks = Box::pin(guards.on_request(&mut self.guard_state, head, origin, table, subrequests));
            if let Some(response) = checks.await {
                return Decision::Respond(response);
            }
        }
        if let Some(filter) = &route.rule.redirect {
            return Decision::Respond(redirect(filter, route.prefix(), head, client, origin));
        }
        match self.prepare_forward(table, route, head, origin) {
            Ok(upstream) => Decision::Forward(upstream),
            Err((status, text)) => Decision::Respond(self.error_response(status, text)),
        }
    }

    /// Replaces the pods that are no longer endpoints. Call it after a long wait: another pod may have their address by now.
    pub(crate) fn refresh_pods(&self, table: &Table, pods: &mut Pods) {
        let Some(endpoints) = self.backend.as_ref().and_then(|backend| table.endpoints(backend)) else {
            *pods = Pods::NONE;
            return;
        };
        let is_current = |pod: &SocketAddr| endpoints.all().contains(pod);
        if !pods.iter().all(is_current) {
            *pods = endpoints.select(None, pods.iter().copied().find(is_current)).pods;
        }
    }

    /// Returns the namespace of the request's rule.
    pub(crate) fn namespace(&self) -> &str {
        self.rule().map_or("", |rule| &rule.label.namespace)
    }

    /// Returns whether an address still belongs to the request's backend.
    pub(crate) fn is_endpoint(&self, table: &Table, pod: SocketAddr) -> bool {
        let endpoints = self.backend.as_ref().and_then(|backend| table.endpoints(backend));
        endpoints.is_some_and(|endpoints| endpoints.all().contains(&pod))
    }

    /// Creates an error response in the format that the client can read.
    pub(crate) fn error_response(&mut self, status: StatusCode, text: &str) -> LocalResponse {
        self.grpc_failure = self.is_grpc.then_some(status);
        match self.grpc_failure {
            Some(_) => grpc_error(status, text),
            None => LocalResponse::text(status, text),
        }
    }

    /// Changes the head of any response to the request. `pod` is the endpoint that sent the response.
    pub(crate) fn on_response(
        &mut self,
        request: &RequestHead,
        response: &mut ResponseHead,
        pod: Option<SocketAddr>,
    ) {
        if response.status == StatusCode::SWITCHING_PROTOCOLS {
            self.upgraded_after = Some(self.begun.elapsed());
        }
        for filters in self.header_filters() {
            change_headers(&filters.response, &mut response.fields);
        }
        if let Some(route) = &self.route
            && let Some(guards) = &route.rule.guards
        {
            guards.on_response(&self.guard_state, request, response, pod, route.prefix());
        }
    }

    /// Counts the request, and logs it if the access log is enabled.
    pub(crate) fn finish(&mut self, recorder: &Recorder, head: &RequestHead, mut outcome: Outcome) {
        let duration = self.begun.elapsed();
        outcome.status = self.grpc_failure.map_or(outcome.status, |status| status.as_u16());
        let of_backend = self.backend.as_ref().map(|backend| &backend.label);
        let label = of_backend
            .or(self.rule().map(|rule| &rule.label))
            .unwrap_or_else(|| Label::unmatched());
        recorder.count(label, &outcome, self.upgraded_after.unwrap_or(duration));
        if let Some(origin) = self.logged_origin
            && !self.rule().is_some_and(|rule| rule.omits_access_log)
        {
            let (host, path) = match self.original.as_deref() {
                Some([host, path]) => (host.as_str(), path.as_str()),
                None => (head.host.name.as_str(), head.path()),
            };
            recorder.log(&LogEntry {
                time: SystemTime::now(),
                client: origin.address,
                scheme: scheme(origin),
                host,
                path,
                head,
                label,
                outcome,
                duration,
            });
        }
    }

    /// Returns the route, or the response that ends the request before its guards.
    fn select_route<'t>(
        &mut self,
        table: &'t Table,
        head: &RequestHead,
        client: &ClientInfo,
        origin: Origin,
    ) -> Result<&'t Route, Box<LocalResponse>> {
        if !client.is_secure
            && let Some(body) = table.challenges.http_response(&head.host.name, head.path())
        {
            let mut response = LocalResponse::empty(StatusCode::OK);
            response
                .head
                .fields
                .append("Content-Type", "application/octet-stream");
            response.body = body;
            return Err(Box::new(response));
        }
        let route =
            find_route(table, head, client).map_err(|(status, text)| self.error_response(status, text))?;
        self.route = Some(route.clone());
        let host = head.host.name.as_str();
        let is_tls_host = || table.ingresses.is_tls_host(host);
        let is_exempt = origin.is_secure || route.prefix().starts_with(ACME_SOLVER_PATH);
        match !is_exempt && route.rule.https_redirect.applies_to(host, is_tls_host) {
            true => Err(Box::new(redirect_to_https(head))),
            false => Ok(route),
        }
    }

    /// Selects the backend and its pods, and applies the filters.
    fn prepare_forward(
        &mut self,
        table: &Table,
        route: &Route,
        head: &mut RequestHead,
        origin: Origin,
    ) -> Result<Upstream, Failure> {
        let rule = &*route.rule;
        let backend = select_backend(table, route, head).ok_or(INVALID_BACKEND)?;
        self.backend = Some(backend.clone());
        let (service, _) = backend.service.as_ref().ok_or(INVALID_BACKEND)?;
        let Some(endpoints) = table.endpoints(backend) else {
            let Label {
                kind,
                namespace,
                name,
                ..
            } = &*backend.label;
            tracing::debug!(
                kind,
                namespace,
                name,
                service,
                "the Service has no ready endpoint"
            );
            return Err(NO_ENDPOINT);
        };
        let upstream = endpoints.select(Some(origin.address), pinned_pod(rule, head, &endpoints));
        self.rewrite(route, head)?;
        for filters in self.header_filters() {
            change_headers(&filters.request, &mut head.fields);
        }
        Ok(rule.transport.apply(upstream))
    }

    fn rewrite(&mut self, route: &Route, head: &mut RequestHead) -> Result<(), Failure> {
        let rule = &*route.rule;
        if self.logged_origin.is_some() && (rule.host_rewrite.is_some() || rule.path_rewrite.is_some()) {
            self.original = Some(Box::new([head.host.name.clone(), head.path().to_owned()]));
        }
        if let Some(host) = &rule.host_rewrite {
            head.host.clone_from(host);
        }
        let Some(rewrite) = &rule.path_rewrite else {
            return Ok(());
        };
        rewrite.apply(route, head).map_err(|_| TOO_LONG)?;
        // `/app(.*)` with the target `/public/$1` would turn `/app../secret` into `/public/../secret`.
        match has_dot_segment(head.path()) {
            true => Err(MALFORMED),
            false => Ok(()),
        }
    }

    fn rule(&self) -> Option<&Rule> {
        self.route.as_ref().map(|route| &*route.rule)
    }

    /// Returns the header filters of the rule, and then those of the backend.
    fn header_filters(&self) -> impl Iterator<Item = &HeaderFilters> {
        let of_rule = self.rule().and_then(|rule| rule.headers.as_deref());
        let of_backend = self
            .backend
            .as_ref()
            .and_then(|backend| backend.headers.as_deref());
        of_rule.into_iter().chain(of_backend)
    }
}

/// The request's path is checked too, because a rule that restricts access also matches other spellings. A rewritten request could
/// reach any path of the backend.
fn is_acme_solver(route: &Route, head: &RequestHead) -> bool {
    route.rule.path_rewrite.is_none()
        && route.prefix().starts_with(ACME_SOLVER_PATH)
        && head
            .path()
            .strip_prefix(ACME_SOLVER_PATH)
            .is_some_and(|rest| rest.starts_with('/'))
}

fn find_route<'t>(
    table: &'t Table,
    head: &RequestHead,
    client: &ClientInfo,
) -> Result<&'t Arc<Route>, Failure> {
    let path = head.path();
    if has_dot_segment(path) {
        return Err(MALFORMED);
    }
    let route = table.route(client, head, path).map_err(|cause| match cause {
        NoRoute::NotFound => NO_ROUTE,
        NoRoute::Misdirected => MISDIRECTED,
        NoRoute::Undecided => UNDECIDED,
    })?;
    // Many backends decode `%2F`, so `/admin%2Fusers` must not reach them through the rule for `/` if `/admin` restricts access.
    for reading in other_readings(path) {
        match table.route(client, head, &reading) {
            // The rules of one Ingress share their label and their guards.
            Ok(other) if other.rule.is_guarded && !Arc::ptr_eq(&other.rule.label, &route.rule.label) => {
                return Err(MALFORMED);
            }
            Err(NoRoute::Undecided) => return Err(UNDECIDED),
            Ok(_) | Err(NoRoute::NotFound | NoRoute::Misdirected) => {}
        }
    }
    Ok(route)
}

/// Returns the other paths for which a backend may take this one: with `%2F` decoded, and also without the `.` segments that this
/// reveals, and also without an end that C strings or the `$` of PCRE ignore.
fn other_readings(path: &str) -> Vec<String> {
    if !path.contains('%') {
        return Vec::new();
    }
    let mut readings = Vec::from_iter(with_decoded_slashes(path));
    if let Some(decoded) = readings.first() {
        let segments = decoded.split('/').map(|segment| {
            if matches!(segment, "." | "%2e" | "%2E") {
                ""
            } else {
                segment
            }
        });
        readings.push(Vec::from_iter(segments).join("/"));
    }
    let whole = readings.last().map_or(path, String::as_str);
    let start = whole
        .split_once("%00")
        .map(|(start, _)| start)
        .or(whole.strip_suffix("%0a"))
        .or(whole.strip_suffix("%0A"));
    readings.extend(start.map(str::to_owned));
    readings.dedup();
    readings
}

/// Selects a backend by weight, or the route's canary. A canary without a ready pod receives nothing, and an affinity cookie keeps a client
/// on its side (ingress-nginx, `affinity-canary-behavior: sticky`).
fn select_backend<'t>(table: &'t Table, route: &'t Route, head: &RequestHead) -> Option<&'t Arc<Backend>> {
    let (rule, main) = (&*route.rule, route.rule.next_backend()?);
    let canary = table.ingresses.canary(route).filter(|_| main.service.is_some());
    let Some((canary, endpoints)) =
        canary.and_then(|canary| Some((canary, table.endpoints(&canary.backend)?)))
    else {
        return Some(main);
    };
    let is_pinned = |endpoints: &Endpoints<'_>| pinned_pod(rule, head, endpoints).is_some();
    let is_canary = !table.endpoints(main).as_ref().is_some_and(is_pinned)
        && (is_pinned(&endpoints) || canary.receives(&head.fields));
    Some(if is_canary { &canary.backend } else { main })
}

fn pinned_pod(rule: &Rule, head: &RequestHead, endpoints: &Endpoints<'_>) -> Option<SocketAddr> {
    rule.guards.as_ref()?.pinned_pod(head, endpoints.all())
}
