//! Enforces the ingress-nginx annotations that filter requests.
//!
//! The order is that of nginx's phases: redirects and CORS preflights, then limits, then source ranges and authentication. A redirect or
//! a preflight is therefore answered for every client, but no request reaches a backend before it has passed the checks.

mod affinity;
mod basic_auth;
mod cors;
mod external_auth;
mod limits;
mod password;
mod variables;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::time::Instant;

use http::StatusCode;
use model::kinds::ingress::nginx::{NginxOptions, Satisfy};
use proto::v1::ObjectMeta;

use super::forwarded::scheme;
use super::head::{LocalResponse, RequestHead, ResponseHead};
use super::routing::{Origin, Table};
use super::subrequest::Subrequests;
use basic_auth::BasicAuthenticator;
use external_auth::{ExternalAuthenticator, Grant};

/// The request filters of one Ingress.
#[derive(Debug)]
pub(crate) struct Guards {
    options: NginxOptions,
    basic_auth: Option<BasicAuthenticator>,
    external_auth: Option<ExternalAuthenticator>,
    /// A hash of the Ingress's uid. It is the same on all nodes and after an update, and clients do not know it.
    id: u64,
}

/// The state of the filters for one request.
#[derive(Debug, Default)]
pub(crate) struct GuardState {
    /// The request needs no credentials. Source ranges and limits still apply.
    pub(crate) skips_authentication: bool,
    is_secure: bool,
    /// Counts the request towards `limit-connections` until the response is complete.
    permit: Option<limits::Permit>,
    /// The authentication service's response, if it allowed the request.
    grant: Option<Grant>,
}

/// A check's refusal: the response to the client.
type Refusal = Box<LocalResponse>;

impl Guards {
    /// Returns `None` if the options filter nothing. The routing table implements canaries and `from-to-www-redirect`.
    pub(crate) fn new(options: NginxOptions, meta: &ObjectMeta) -> Option<Self> {
        let options = NginxOptions {
            canary: None,
            redirects_www: false,
            ..options
        };
        let mut hasher = DefaultHasher::new();
        meta.uid.hash(&mut hasher);
        let (basic, external) = (options.basic_auth.clone(), options.external_auth.clone());
        (options != NginxOptions::default()).then(|| Self {
            options,
            basic_auth: basic.map(|settings| BasicAuthenticator::new(settings, &meta.namespace)),
            external_auth: external.map(|settings| ExternalAuthenticator::new(settings, &meta.namespace)),
            id: hasher.finish(),
        })
    }

    /// Whether some clients are denied access.
    pub(crate) fn restricts_access(&self) -> bool {
        self.options.restricts_access()
    }

    /// Returns the response to a request that must not reach the backend.
    pub(crate) async fn on_request(
        &self,
        state: &mut GuardState,
        head: &mut RequestHead,
        origin: Origin,
        table: &Table,
        subrequests: &Subrequests,
    ) -> Option<LocalResponse> {
        state.is_secure = origin.is_secure;
        if let Some(response) = self.respond_directly(head, origin) {
            return Some(response);
        }
        if let Some(limits) = &self.options.limits {
            match limits::admit(self.id, limits, origin.address, Instant::now()) {
                Ok(permit) => state.permit = permit,
                // The default status of nginx's `limit_req` and `limit_conn`.
                Err(exceeded) => {
                    return Some(LocalResponse::text(
                        StatusCode::SERVICE_UNAVAILABLE,
                        &exceeded.to_string(),
                    ));
                }
            }
        }
        match self.check_access(state, head, origin, table, subrequests).await {
            Ok(grant) => state.grant = grant,
            Err(refusal) => return Some(*refusal),
        }
        if self.basic_auth.is_some() {
            head.fields.remove("Authorization");
        }
        if let Some(external) = &self.external_auth {
            external.set_identity(&mut head.fields, state.grant.as_ref());
        }
        None
    }

    /// Returns the pod that the request's affinity cookie names, if it is among `pods`.
    pub(crate) fn pinned_pod(&self, head: &RequestHead, pods: &[SocketAddr]) -> Option<SocketAddr> {
        affinity::pinned_pod(self.id, self.options.affinity.as_ref()?, &head.fields, pods)
    }

    /// Adds the CORS fields and cookies to a response. `pod` is `None` for a response of the proxy itself.
    pub(crate) fn on_response(
        &self,
        state: &GuardState,
        request: &RequestHead,
        response: &mut ResponseHead,
        pod: Option<SocketAddr>,
        rule_path: &str,
    ) {
        if let Some(policy) = &self.options.cors {
            cors::set_fields(policy, request, response);
        }
        if let (Some(external), Some(grant)) = (&self.external_auth, &state.grant) {
            external.add_cookies(grant, response);
        }
        if let (Some(settings), Some(pod)) = (&self.options.affinity, pod)
            && let Some(value) = affinity::new_value(self.id, settings, &request.fields, pod)
        {
            let cookie = affinity::format_cookie(settings, &value, rule_path, state.is_secure);
            response.fields.append("Set-Cookie", cookie);
        }
    }

    /// Returns a redirect or the response to a CORS preflight.
    fn respond_directly(&self, head: &RequestHead, origin: Origin) -> Option<LocalResponse> {
        if let Some(root) = self.options.app_root.as_ref().filter(|_| head.path() == "/") {
            let location = format!("{}://{}{root}", scheme(origin), head.host.authority);
            return Some(redirect(StatusCode::FOUND, &location));
        }
        if self
            .options
            .cors
            .as_ref()
            .is_some_and(|policy| cors::is_preflight(policy, head))
        {
            return Some(LocalResponse::empty(StatusCode::NO_CONTENT));
        }
        let fixed = self.options.redirect.as_ref()?;
        let status = StatusCode::from_u16(fixed.code).unwrap_or(StatusCode::FOUND);
        Some(redirect(
            status,
            &variables::expand(&fixed.location, head, origin),
        ))
    }

    /// Runs the access checks, the cheapest first, until one decides.
    async fn check_access(
        &self,
        state: &GuardState,
        head: &RequestHead,
        origin: Origin,
        table: &Table,
        subrequests: &Subrequests,
    ) -> Result<Option<Grant>, Refusal> {
        let options = &self.options;
        if options
            .denied
            .as_ref()
            .is_some_and(|denied| denied.contains(origin.address))
        {
            return Err(forbidden());
        }
        let mut verdict = Verdict::new(options.satisfy);
        if let Some(allowed) = &options.allowed {
            verdict.record(
                allowed
                    .contains(origin.address)
                    .then_some(None)
                    .ok_or_else(forbidden),
            );
        }
        verdict.is_final |= state.skips_authentication;
        if let Some(basic) = self.basic_auth.as_ref().filter(|_| !verdict.is_final) {
            verdict.record(basic.check(head, origin.address, table).await.map(|()| None));
        }
        if let Some(external) = self.external_auth.as_ref().filter(|_| !verdict.is_final) {
            verdict.record(external.check(head, origin, table, subrequests).await.map(Some));
        }
        verdict.result
    }
}

/// Combines the results of the access checks (nginx, `ngx_http_core_access_phase`).
struct Verdict {
    satisfy: Satisfy,
    result: Result<Option<Grant>, Refusal>,
    is_final: bool,
}

impl Verdict {
    fn new(satisfy: Satisfy) -> Self {
        Self {
            satisfy,
            result: Ok(None),
            is_final: false,
        }
    }

    fn record(&mut self, result: Result<Option<Grant>, Refusal>) {
        self.is_final = result.is_ok() == (self.satisfy == Satisfy::Any);
        // Keep a 401 rather than a later 403, so that the browser still prompts for a password.
        let has_status =
            |result: &Result<_, Refusal>, status| result.as_ref().is_err_and(|it| it.head.status == status);
        if !(has_status(&self.result, StatusCode::UNAUTHORIZED) && has_status(&result, StatusCode::FORBIDDEN))
        {
            self.result = result;
        }
    }
}

fn refusal(status: StatusCode, text: &str) -> Refusal {
    Box::new(LocalResponse::text(status, text))
}

fn forbidden() -> Refusal {
    refusal(StatusCode::FORBIDDEN, "access is denied")
}

fn unauthorized() -> Refusal {
    refusal(StatusCode::UNAUTHORIZED, "authentication is required")
}

fn redirect(status: StatusCode, location: &str) -> LocalResponse {
    let mut response = LocalResponse::empty(status);
    response.head.fields.append("Location", location);
    response
}
