//! External authentication: the status of a subrequest decides (nginx, `auth_request`; ingress-nginx, nginx.tmpl).
//!
//! Only a 2xx status allows a request. The proxy resolves no names: the agent supplies the service's addresses under the rules for
//! ExternalName Services, which exclude the node's loopback, metadata endpoints and the pods of isolated namespaces.

use std::time::Duration;

use http::{Method, StatusCode, Version};
use model::kinds::ingress::nginx::ExternalAuth;

use super::{Refusal, forbidden, redirect, refusal, unauthorized, variables};
use crate::proxy::forwarded::{self, is_same_variable};
use crate::proxy::head::{Fields, Host, RequestHead, ResponseHead};
use crate::proxy::hop_by_hop::count_external_hop;
use crate::proxy::pool::Target;
use crate::proxy::routing::{Origin, Table, Upstream};
use crate::proxy::subrequest::Subrequests;
use crate::references::auth_service_key;

/// The time for one attempt. Every request of the Ingress waits for the service, so this is much shorter than a backend's timeout.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The body is not used. Reading a short one keeps the connection reusable.
const BODY_BYTES_MAX: usize = 16 << 10;
const SET_COOKIE: &str = "Set-Cookie";

/// The external authentication of one Ingress.
#[derive(Debug)]
pub(super) struct ExternalAuthenticator {
    settings: ExternalAuth,
    /// The key of the service's addresses in the table, and its `Host`. `None` if the service is on the requested host.
    service: Option<(String, Host)>,
}

/// The fields of the response that allowed a request.
#[derive(Debug)]
pub(super) struct Grant(Box<Fields>);

/// The reason why the service made no decision.
#[derive(Debug, thiserror::Error)]
enum AuthError {
    #[error("it has no usable address")]
    NoAddress,
    #[error("its URL routes back to an Ingress that queries it")]
    Loop,
    #[error("{cause}")]
    Failed { cause: String },
    #[error("it responded with {status}")]
    Status { status: StatusCode },
}

impl ExternalAuthenticator {
    pub(super) fn new(settings: ExternalAuth, namespace: &str) -> Self {
        let url = &settings.url;
        let service = url.host.clone().zip(url.host_header());
        Self {
            service: service
                .map(|(name, authority)| (auth_service_key(namespace, &name), Host { authority, name })),
            settings,
        }
    }

    /// Queries the service about a request.
    pub(super) async fn check(
        &self,
        head: &RequestHead,
        origin: Origin,
        table: &Table,
        subrequests: &Subrequests,
    ) -> Result<Grant, Refusal> {
        let error = match self
            .query(self.subrequest(head, origin), table, subrequests)
            .await
        {
            Ok(response) if response.status.is_success() => return Ok(Grant(Box::new(response.fields))),
            Ok(response) if matches!(response.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
                return Err(self.refuse(&response, head, origin));
            }
            Ok(ResponseHead { status, .. }) => AuthError::Status { status },
            Err(error) => error,
        };
        tracing::debug!(host = head.host.name, %error, "the authentication service made no decision");
        Err(refusal(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the authentication service is unavailable",
        ))
    }

    /// Replaces the `auth-response-headers` of a request with the service's. The client's own are removed also without a grant.
    pub(super) fn set_identity(&self, request: &mut Fields, grant: Option<&Grant>) {
        let names = &self.settings.response_headers;
        request.retain(|name, _| !names.iter().any(|listed| is_same_variable(name, listed)));
        let Some(Grant(granted)) = grant else { return };
        for name in names {
            copy_field(granted, request, name);
        }
    }

    /// Passes on the service's cookies, with which it renews a session.
    pub(super) fn add_cookies(&self, Grant(granted): &Grant, response: &mut ResponseHead) {
        if response.status.as_u16() < 400 || self.settings.always_sets_cookie {
            copy_field(granted, &mut response.fields, SET_COOKIE);
        }
    }

    /// Builds the subrequest: the client's fields, and the original URL and method. The client can forge none of the added fields.
    fn subrequest(&self, head: &RequestHead, origin: Origin) -> RequestHead {
        let (scheme, authority) = (forwarded::scheme(origin), head.host.authority.as_str());
        let url = format!("{scheme}://{authority}{}", head.target);
        let template = self.settings.request_redirect.as_ref();
        let return_to = template.map(|template| variables::expand(template, head, origin));
        let added = [
            ("X-Original-URL", url.as_str()),
            ("X-Original-URI", &head.target),
            ("X-Original-Method", head.method.as_str()),
            ("X-Scheme", scheme),
            ("X-Sent-From", "nginx-ingress-controller"),
            (
                "X-Auth-Request-Redirect",
                return_to.as_ref().unwrap_or(&head.target),
            ),
            // Not the value from a trusted proxy: the service must decide about the host that selected the route.
            (forwarded::HOST, authority),
        ];
        let mut fields = head.fields.clone();
        fields.retain(|name, _| !added.iter().any(|(own, _)| is_same_variable(name, own)));
        for (name, value) in added {
            fields.append(name, value);
        }
        RequestHead {
            method: Method::from_bytes(self.settings.method.as_bytes()).unwrap_or_default(),
            version: Version::HTTP_11,
            target: variables::expand(&self.settings.url.target, head, origin),
            host: self.service.as_ref().map_or(&head.host, |(_, host)| host).clone(),
            fields,
        }
    }

    /// Returns the first response of the service's endpoints.
    async fn query(
        &self,
        mut request: RequestHead,
        table: &Table,
        subrequests: &Subrequests,
    ) -> Result<ResponseHead, AuthError> {
        if !count_external_hop(&mut request.fields) {
            return Err(AuthError::Loop);
        }
        let upstream = self.find_service(&request, table).ok_or(AuthError::NoAddress)?;
        let mut failure = AuthError::NoAddress;
        for address in upstream.pods.iter() {
            let target = Target {
                address: *address,
                is_secure: upstream.is_secure,
                name: upstream.external_name.clone(),
            };
            match subrequests.send(&target, &request, TIMEOUT, BODY_BYTES_MAX).await {
                Ok(response) => return Ok(response.head),
                Err(error) => {
                    failure = AuthError::Failed {
                        cause: error.to_string(),
                    }
                }
            }
        }
        Err(failure)
    }

    fn find_service(&self, request: &RequestHead, table: &Table) -> Option<Upstream> {
        let Some((key, _)) = &self.service else {
            return table.local_endpoints(&request.host.name, request.path());
        };
        let mut upstream = table.service_endpoints(key, self.settings.url.port.into())?;
        upstream.is_secure = self.settings.url.is_secure;
        Some(upstream)
    }

    /// Returns the response to a client whom the service has refused with 401 or 403.
    fn refuse(&self, decision: &ResponseHead, head: &RequestHead, origin: Origin) -> Refusal {
        let mut response = match (decision.status, &self.settings.sign_in) {
            (StatusCode::FORBIDDEN, _) => forbidden(),
            (_, Some(url)) => Box::new(redirect(StatusCode::FOUND, &variables::expand(url, head, origin))),
            (_, None) => unauthorized(),
        };
        let ResponseHead { status, fields, .. } = &mut response.head;
        if decision.status == StatusCode::UNAUTHORIZED {
            copy_field(&decision.fields, fields, "WWW-Authenticate");
        }
        if status.is_redirection() || self.settings.always_sets_cookie {
            copy_field(&decision.fields, fields, SET_COOKIE);
        }
        response
    }
}

fn copy_field(from: &Fields, to: &mut Fields, name: &str) {
    for value in from.get_all(name).filter(|value| !value.is_empty()) {
        to.append(name, value);
    }
}
