//! Issues and revokes the certificates of users, and issues ServiceAccount tokens.

use std::time::Duration;

use admission::refusal::{Reason, from_state_machine, reject, rejection_status};
use authorization::access;
use host::clock::unix_now;
use host::new_uuid;
use identity::account_token::{self, Claims, IssueError};
use identity::ca::{self, ADMIN_CERT_LIFETIME, GROUPS_MAX, Subject};
use identity::listen::Caller;
use identity::principal::{Authenticated, Identity};
use identity::revocations;
use model::{Kind, name, object};
use proto::Timestamp;
use proto::state::v1::Key;
use proto::state::v1::command::Kind as Body;
use proto::v1::Pod;
use rpc::v1::{
    CreateServiceAccountTokenRequest, CreateServiceAccountTokenResponse, IssueCertificateRequest,
    IssueCertificateResponse, ListRevocationsResponse, RenewCertificateRequest, RevokeCertificatesRequest,
    RevokeCertificatesResponse, WhoAmIResponse,
};
use state::State;
use state::rbac::{self, RbacUser};
use tonic::{Extensions, Request, Status};

use super::delete::not_found_status;
use crate::audited_call::{CallInfo, Requester};
use crate::{Author, Service};

/// The default lifetime of a certificate: 30 days.
const DEFAULT_LIFETIME_SECONDS: u32 = 30 * DAY;
/// The maximum lifetime.
const LIFETIME_SECONDS_MAX: u32 = 365 * DAY;
/// The minimum lifetime, as in Kubernetes. It allows for clock skew and leaves time to use the certificate.
const LIFETIME_SECONDS_MIN: u32 = 10 * 60;
const DAY: u32 = 24 * 60 * 60;

impl Service {
    /// RBAC is already checked. This function rejects requests that only an administrator may make.
    pub(crate) async fn do_issue_certificate(
        &self,
        who: &RbacUser,
        request: &IssueCertificateRequest,
    ) -> Result<IssueCertificateResponse, Status> {
        let seconds = match request.ttl_seconds {
            0 => DEFAULT_LIFETIME_SECONDS,
            seconds => seconds,
        };
        if !(LIFETIME_SECONDS_MIN..=LIFETIME_SECONDS_MAX).contains(&seconds) {
            let message = format!(
                "the certificate lifetime must be from {LIFETIME_SECONDS_MIN} s to {LIFETIME_SECONDS_MAX} s (a year), is {seconds} s"
            );
            return Err(reject(Reason::Invalid, message));
        }
        if request.groups.len() > GROUPS_MAX {
            let message = format!(
                "the request has {} groups, the limit is {GROUPS_MAX}",
                request.groups.len()
            );
            return Err(reject(Reason::Invalid, message));
        }
        if request.groups.iter().any(|group| group == rbac::ADMINS) && !who.is_admin() {
            let message = format!(
                "only a member of {} may issue certificates for that group",
                rbac::ADMINS
            );
            return Err(reject(Reason::Forbidden, message));
        }
        let subject = Subject::User {
            name: request.name.clone(),
            groups: request.groups.clone(),
            life: Duration::from_secs(u64::from(seconds)),
        };
        let state = self.state().await?;
        let now = revocations::issuing_time(&state, &request.name, unix_now());
        self.sign(&state, &request.csr, &subject, now, now + u64::from(seconds))
    }

    fn sign(
        &self,
        state: &State,
        csr: &[u8],
        subject: &Subject,
        now: u64,
        end: u64,
    ) -> Result<IssueCertificateResponse, Status> {
        let authority = self.authorities.issuing(state.ca_rotation());
        let certificate = authority
            .sign(csr, subject, now)
            .map_err(|cause| reject(Reason::Invalid, cause.to_string()))?;
        Ok(IssueCertificateResponse {
            certificate,
            ca: authority.certificate().to_owned(),
            expires: Some(unix_timestamp(end)),
            endpoints: self.node.endpoints(),
        })
    }

    /// Renews the caller's certificate for its original lifetime. This needs a permission, because the issuer intended the certificate to
    /// expire.
    pub(crate) async fn handle_renew_certificate(
        &self,
        request: Request<RenewCertificateRequest>,
    ) -> Result<IssueCertificateResponse, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let presented = request
            .extensions()
            .get::<Caller>()
            .map(|caller| caller.authenticated.clone());
        let authorized = self
            .authorize(
                CallInfo::writes("RenewCertificate"),
                requester,
                |_| Ok(Vec::new()),
            )
            .await?;
        let response = self
            .do_renew(&authorized.who, presented.as_deref(), request.get_ref())
            .await;
        authorized.finish(response).await
    }

    async fn do_renew(
        &self,
        who: &RbacUser,
        presented: Option<&Authenticated>,
        request: &RenewCertificateRequest,
    ) -> Result<IssueCertificateResponse, Status> {
        let Some(Authenticated {
            identity: Identity::User { name, groups },
            not_after,
            issued,
            ..
        }) = presented.filter(|presented| !presented.issuer.is_empty())
        else {
            let message = "renewal needs a client certificate; to get a new token, use `ctl create token`";
            return Err(reject(Reason::Invalid, message.to_owned()));
        };
        let state = self.state().await?;
        if let Some(presented) = presented {
            revocations::check(&state, presented)?;
        }
        let now = revocations::issuing_time(&state, name, unix_now());
        let may_extend = rbac::authorize(&state, who, &access::certificate_access("renew", name)).is_some();
        let end = match may_extend {
            true => {
                now + not_after
                    .saturating_sub(*issued)
                    .min(u64::from(LIFETIME_SECONDS_MAX))
            }
            false => *not_after,
        };
        let subject = Subject::User {
            name: name.clone(),
            groups: groups.clone(),
            life: Duration::from_secs(end.saturating_sub(now)),
        };
        self.sign(&state, &request.csr, &subject, now, end)
    }

    /// Issues a ServiceAccount token with the requested lifetime.
    pub(crate) async fn do_create_account_token(
        &self,
        request: &CreateServiceAccountTokenRequest,
    ) -> Result<CreateServiceAccountTokenResponse, Status> {
        let seconds = match request.expiration_seconds {
            0 => account_token::LIFE_SECONDS,
            seconds => seconds,
        };
        let (least, most) = (
            account_token::LIFETIME_SECONDS_MIN,
            account_token::LIFETIME_SECONDS_MAX,
        );
        if !(least..=most).contains(&seconds) {
            let message =
                format!("the token lifetime must be from {least} s to {most} s (a day), is {seconds} s");
            return Err(reject(Reason::Invalid, message));
        }
        let (audiences, most) = (&request.audiences, model::pod_spec::audience::COUNT_MAX);
        let too_many = (audiences.len() > most).then(|| format!("must be at most {most}"));
        if let Some(message) = too_many.or_else(|| {
            audiences
                .iter()
                .find_map(|name| model::pod_spec::audience::validation_error(name))
        }) {
            return Err(reject(Reason::Invalid, format!("audiences: {message}")));
        }
        let (_, key) = crate::parse_key(Some(&access::account_key(request)))?;
        let state = self.state().await?;
        let pod = match request.bound_pod.as_str() {
            "" if !request.bound_pod_uid.is_empty() => {
                let message = "boundPodUID needs boundPod".to_owned();
                return Err(reject(Reason::Invalid, message));
            }
            "" => None,
            pod => Some(bound_pod(
                &state,
                &object::make_key(Kind::Pod, &key.namespace, pod),
                &request.bound_pod_uid,
            )?),
        };
        let claims = Claims::new(
            &state,
            &key.namespace,
            &key.name,
            pod.as_ref(),
            seconds,
            unix_now(),
        );
        let claims = claims
            .map(|claims| claims.with_audiences(audiences))
            .map_err(|cause| {
                let reason = match cause {
                    IssueError::Unready => return Status::unavailable(cause.to_string()),
                    IssueError::NoAccount { .. } => Reason::NotFound,
                    IssueError::AccountMismatch { .. } | IssueError::PodTerminated { .. } => Reason::Invalid,
                };
                reject(reason, cause.to_string())
            })?;
        Ok(CreateServiceAccountTokenResponse {
            token: self.authorities.issuing(state.ca_rotation()).sign_token(&claims),
            expires: Some(unix_timestamp(claims.expires())),
        })
    }

    pub(crate) async fn do_revoke(
        &self,
        request: &RevokeCertificatesRequest,
        by: &Author,
    ) -> Result<RevokeCertificatesResponse, Status> {
        let identity = &request.identity;
        let is_valid = match identity.strip_prefix("system:") {
            Some(own) => match (own.strip_prefix("node:"), rbac::parse_account_user(identity)) {
                (Some(node), _) => name::validate_dns1123_subdomain(node).is_ok(),
                (None, Some((namespace, account))) => {
                    name::validate_dns1123_label(namespace).is_ok()
                        && name::validate_dns1123_subdomain(account).is_ok()
                }
                (None, None) => false,
            },
            None => ca::validate_user_name(identity).is_ok(),
        };
        if !is_valid {
            let message = format!(
                "`{identity}` is neither a user nor system:node:NAME nor system:serviceaccount:NAMESPACE:NAME; to revoke a \
                 controller's certificate, use `ctl cluster remove`"
            );
            return Err(reject(Reason::Invalid, message));
        }
        // The caller could not request a new certificate, and there may be no other administrator to issue one.
        if *identity == by.actor {
            let message = format!("{identity} would be locked out; another administrator has to do that");
            return Err(reject(Reason::Forbidden, message));
        }
        let body = Body::Revocation(revocations::revocation(identity, ADMIN_CERT_LIFETIME, unix_now()));
        match self.propose(by, new_uuid(), body).await? {
            Ok(_) => Ok(RevokeCertificatesResponse {}),
            Err(refusal) => Err(rejection_status(vec![from_state_machine(0, &refusal)])),
        }
    }

    pub(crate) async fn do_list_revocations(&self) -> Result<ListRevocationsResponse, Status> {
        let state = self.state().await?;
        Ok(ListRevocationsResponse {
            revocations: state
                .revocations()
                .values()
                .map(|one| one.as_ref().clone())
                .collect(),
        })
    }

    pub(crate) fn do_who_am_i(who: RbacUser, extensions: &Extensions) -> WhoAmIResponse {
        let end = extensions
            .get::<Caller>()
            .map(|caller| caller.authenticated.not_after);
        WhoAmIResponse {
            name: who.name,
            groups: who.groups,
            uid: who.uid,
            extra: who.extra,
            expires: end
                .filter(|end| *end != account_token::NO_EXPIRY)
                .map(unix_timestamp),
        }
    }
}

/// Returns the pod that a token is bound to. A non-empty `uid` must match.
fn bound_pod(state: &State, key: &Key, uid: &str) -> Result<Pod, Status> {
    let pod = state.get(key).and_then(object::into::<Pod>);
    let pod = pod.ok_or_else(|| not_found_status(Kind::Pod, key))?;
    let its = pod.metadata.as_ref().map_or("", |meta| &meta.uid);
    if !uid.is_empty() && its != uid {
        let message = format!("pod {} has the uid {its}, not {uid}", key.name);
        return Err(reject(Reason::Conflict, message));
    }
    Ok(pod)
}

pub(crate) fn unix_timestamp(seconds: u64) -> Timestamp {
    Timestamp {
        seconds: i64::try_from(seconds).unwrap_or(i64::MAX),
        nanos: 0,
    }
}
