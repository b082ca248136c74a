//! Impersonation through Kubernetes' `Impersonate-User`, `Impersonate-Group` and `Impersonate-Uid` headers. A caller with the `impersonate`
//! permission acts with the permissions of another user. Handlers behind the guard see that user as the caller, and the audit log records both.

use admission::refusal::{Reason, reject};
use authorization::access;
use http::{HeaderMap, HeaderValue};
use identity::principal::Identity;
use state::rbac::{self, RbacUser};
use tonic::Status;

use super::bearer::TokenVerifier;
use crate::handlers::review;

const USER: &str = "impersonate-user";
const GROUP: &str = "impersonate-group";
const UID: &str = "impersonate-uid";
/// The prefix of these headers, and of the unsupported ones for extra fields.
const PREFIX: &str = "impersonate-";
/// Kubernetes' name for an anonymous caller.
const ANONYMOUS: &str = "system:anonymous";
/// This call renews the presented certificate, which does not belong to the impersonated user.
const RENEW_METHOD: &str = "/RenewCertificate";
/// Maximum number of impersonated groups, the same as in a certificate.
const GROUPS_MAX: usize = 64;
/// Maximum length of a uid, which the audit log records.
const UID_BYTES_MAX: usize = 256;

/// The real caller of an impersonated call.
#[derive(Clone, Debug)]
pub(crate) struct Impersonator {
    pub(crate) user: RbacUser,
    /// The uid that the caller has given the impersonated user, or empty.
    pub(crate) impersonated_uid: String,
}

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
    if let Some(name) = names.find(|name| name.starts_with(PREFIX) && ![USER, GROUP, UID].contains(name)) {
        let message = format!("{name}: only users, groups and uids can be impersonated");
        return Err(reject(Reason::Forbidden, message));
    }
    let (Ok(users), Ok(groups), Ok(mut uids)) = (values(USER), values(GROUP), values(UID)) else {
        return refuse("impersonation headers must be ASCII".to_owned());
    };
    let uid = uids.pop().unwrap_or_default();
    if !uids.is_empty() || uid.len() > UID_BYTES_MAX {
        return refuse(format!(
            "impersonation allows one {UID} header of at most {UID_BYTES_MAX} bytes"
        ));
    }
    match users.as_slice() {
        [] if groups.is_empty() && uid.is_empty() => Ok(None),
        [user] if !user.is_empty() && groups.len() <= GROUPS_MAX => {
            let user = review::impersonated_user(user, &groups);
            Ok(Some(RbacUser { uid, ..user }))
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
        let mut needs =
            access::for_impersonation(&impersonated.name, &requested_groups.cloned().collect::<Vec<_>>());
        if !impersonated.uid.is_empty() {
            needs.push(access::for_impersonated_uid(&impersonated.uid));
        }
        authorization::check(&state, &real, &needs)?;
    }
    let RbacUser {
        name, groups, uid, ..
    } = impersonated;
    let impersonator = Impersonator {
        user: real,
        impersonated_uid: uid,
    };
    Ok((Identity::User { name, groups }, Some(impersonator)))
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
        for wrong in [
            &[(GROUP, "a")][..],
            &[(UID, "1")],
            &[(USER, "")],
            &[(USER, "a"), (USER, "b")],
        ] {
            assert_eq!(parse(wrong), Err(tonic::Code::InvalidArgument), "{wrong:?}");
        }
        assert_eq!(parse(&[(USER, "a"), (UID, "1")]).unwrap().unwrap().uid, "1");
        let extra = parse(&[(USER, "a"), ("impersonate-extra-scopes", "1")]);
        assert_eq!(extra, Err(tonic::Code::PermissionDenied));
    }
}
