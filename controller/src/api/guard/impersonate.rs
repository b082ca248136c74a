//! Impersonation through Kubernetes' `Impersonate-User` and `Impersonate-Group` headers. A caller with the `impersonate` permission acts
//! with the permissions of another user. Handlers behind the guard see that user as the caller, and the audit log records both.

use http::{HeaderMap, HeaderValue};
use state::rbac::{self, RbacUser};
use tonic::Status;

use super::bearer::TokenVerifier;
use crate::admission::refusal::{Reason, reject};
use crate::admission::{access, authorization};
use crate::api::handlers::review;
use crate::security::identity::Identity;

const USER: &str = "impersonate-user";
const GROUP: &str = "impersonate-group";
/// The prefix of both headers, and of the unsupported ones for uids and extra fields.
const PREFIX: &str = "impersonate-";
/// Kubernetes' name for an anonymous caller.
const ANONYMOUS: &str = "system:anonymous";
/// This call renews the presented certificate, which does not belong to the impersonated user.
const RENEW_METHOD: &str = "/RenewCertificate";
/// Maximum number of impersonated groups, the same as in a certificate.
const GROUPS_MAX: usize = 64;

/// The real caller of an impersonated call.
#[derive(Clone, Debug)]
pub(crate) struct Impersonator(pub(crate) RbacUser);

/// Returns the user to impersonate, if any.
fn parse_headers(headers: &HeaderMap<HeaderValue>) -> Result<Option<RbacUser>, Status> {
    let refuse = |message: String| Err(Status::invalid_argument(message));
    let values = |name: &str| {
        let values = headers
            .get_all(name)
            .iter()
            .map(|value| value.to_str().map(str::to_owned));
        values.collect::<Result<Vec<String>, _>>()
    };
    let mut names = headers.keys().map(|name| name.as_str());
    if let Some(name) = names.find(|name| name.starts_with(PREFIX) && ![USER, GROUP].contains(name)) {
        let message = format!("{name}: only users and groups can be impersonated");
        return Err(reject(Reason::Forbidden, message));
    }
    let (Ok(users), Ok(groups)) = (values(USER), values(GROUP)) else {
        return refuse("impersonation headers must be ASCII".to_owned());
    };
    match users.as_slice() {
        [] if groups.is_empty() => Ok(None),
        [user] if !user.is_empty() && groups.len() <= GROUPS_MAX => {
            Ok(Some(review::impersonated_user(user, &groups)))
        }
        [_] if groups.len() > GROUPS_MAX => refuse(format!(
            "the request has {} groups, the limit is {GROUPS_MAX}",
            groups.len()
        )),
        _ => refuse(format!("impersonation needs exactly one non-empty {USER} header")),
    }
}

/// Returns the effective identity of a call, and the real caller if it impersonates.
pub(crate) async fn resolve_identity(
    headers: &HeaderMap<HeaderValue>,
    path: &str,
    identity: Identity,
    bearers: &TokenVerifier,
) -> Result<(Identity, Option<Impersonator>), Status> {
    let Some(impersonated) = parse_headers(headers)? else {
        return Ok((identity, None));
    };
    let forbidden = |message: String| Err(reject(Reason::Forbidden, message));
    let Identity::User { name, groups } = &identity else {
        return forbidden(format!("{identity} may not impersonate users"));
    };
    let real = RbacUser::authenticated(name, groups);
    if path.ends_with(RENEW_METHOD) {
        return forbidden("a certificate cannot be renewed with impersonation".to_owned());
    }
    if impersonated.name == ANONYMOUS {
        return forbidden(format!(
            "{ANONYMOUS} may read only the version and the health endpoints"
        ));
    }
    if !real.is_admin() {
        if impersonated.is_admin() {
            return forbidden(format!(
                "only a member of {} may impersonate that group",
                rbac::ADMINS
            ));
        }
        let state = bearers.state().await?;
        // No permission is needed for the group of all authenticated users, or for a ServiceAccount's own groups.
        let own = rbac::parse_account_user(&impersonated.name)
            .map(|(namespace, _)| rbac::account_groups(namespace));
        let requested_groups = impersonated.groups.iter().filter(|group| {
            *group != rbac::AUTHENTICATED && !own.as_ref().is_some_and(|own| own.contains(group))
        });
        let needs =
            access::for_impersonation(&impersonated.name, &requested_groups.cloned().collect::<Vec<_>>());
        authorization::check(&state, &real, &needs)?;
    }
    let RbacUser { name, groups } = impersonated;
    Ok((Identity::User { name, groups }, Some(Impersonator(real))))
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::*;

    fn parse(headers: &[(&'static str, &'static str)]) -> Result<Option<RbacUser>, tonic::Code> {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        parse_headers(&map).map_err(|status| status.code())
    }

    #[test]
    fn headers_specify_one_user_and_optional_groups() {
        assert_eq!(parse(&[("accept", "x")]), Ok(None));
        let ann = parse(&[(USER, "ann"), (GROUP, "a"), (GROUP, "b")])
            .unwrap()
            .unwrap();
        assert_eq!(
            (&*ann.name, ann.groups),
            ("ann", ["a", "b", rbac::AUTHENTICATED].map(str::to_owned).to_vec())
        );
        let account = parse(&[(USER, "system:serviceaccount:shop:web")])
            .unwrap()
            .unwrap();
        assert!(account.groups.contains(&"system:serviceaccounts:shop".to_owned()));
        for wrong in [&[(GROUP, "a")][..], &[(USER, "")], &[(USER, "a"), (USER, "b")]] {
            assert_eq!(parse(wrong), Err(tonic::Code::InvalidArgument), "{wrong:?}");
        }
        let uid = parse(&[(USER, "a"), ("impersonate-uid", "1")]);
        assert_eq!(uid, Err(tonic::Code::PermissionDenied));
    }
}
