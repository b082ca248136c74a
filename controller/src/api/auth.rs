//! Issues and revokes the certificates of users, and issues ServiceAccount tokens.

use std::time::Duration;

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
use state::rbac::{self, Who};
use tonic::{Extensions, Request, Status};

use super::admit::{Asker, Call};
use super::delete::missing;
use super::{By, Service};
use crate::admission::access;
use crate::admission::refusal::{Reason, by_state, refused, refused_one};
use crate::security::account_token::{self, Claims, NotIssued};
use crate::security::ca::{self, ADMIN_LIFE, Subject};
use crate::security::identity::{Authenticated, Identity};
use crate::security::listen::Caller;
use crate::security::{new_uuid, revoked, unix_now};

/// The default lifetime of a certificate: 30 days.
const LIFE_SECONDS: u32 = 30 * DAY;
/// The maximum lifetime.
const LIFE_SECONDS_MAX: u32 = 365 * DAY;
/// The minimum lifetime, as in Kubernetes. It allows for clock skew and leaves time to use the certificate.
const LIFE_SECONDS_MIN: u32 = 10 * 60;
const DAY: u32 = 24 * 60 * 60;
/// Maximum number of groups in a certificate, which is sent on every connection.
const GROUPS_MAX: usize = 64;

impl Service {
    /// RBAC is already checked. This function rejects requests that only an administrator may make.
    pub(super) async fn do_issue(
        &self,
        who: &Who,
        request: &IssueCertificateRequest,
    ) -> Result<IssueCertificateResponse, Status> {
        let seconds = match request.ttl_seconds {
            0 => LIFE_SECONDS,
            seconds => seconds,
        };
        if !(LIFE_SECONDS_MIN..=LIFE_SECONDS_MAX).contains(&seconds) {
            let message = format!(
                "the certificate lifetime must be from {LIFE_SECONDS_MIN} s to {LIFE_SECONDS_MAX} s (a year), is {seconds} s"
            );
            return Err(refused_one(Reason::Invalid, message));
        }
        if request.groups.len() > GROUPS_MAX {
            let message = format!(
                "the request has {} groups, the limit is {GROUPS_MAX}",
                request.groups.len()
            );
            return Err(refused_one(Reason::Invalid, message));
        }
        if request.groups.iter().any(|group| group == rbac::ADMINS) && !who.is_admin() {
            let message = format!(
                "only a member of {} may issue certificates for that group",
                rbac::ADMINS
            );
            return Err(refused_one(Reason::Forbidden, message));
        }
        let subject = Subject::User {
            name: request.name.clone(),
            groups: request.groups.clone(),
            life: Duration::from_secs(u64::from(seconds)),
        };
        let state = self.state().await?;
        let now = revoked::issuing_time(&state, &request.name, unix_now());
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
            .map_err(|cause| refused_one(Reason::Invalid, cause.to_string()))?;
        Ok(IssueCertificateResponse {
            certificate,
            ca: authority.certificate().to_owned(),
            expires: Some(seconds_since_1970(end)),
            endpoints: self
                .node
                .members()
                .into_iter()
                .map(|info| info.member.address)
                .collect(),
        })
    }

    /// Renews the caller's certificate for its original lifetime. This needs a permission, because the issuer intended the certificate to
    /// expire.
    pub(super) async fn renew(
        &self,
        request: Request<RenewCertificateRequest>,
    ) -> Result<IssueCertificateResponse, Status> {
        let asker = Asker::of(request.extensions())?;
        let shown = request
            .extensions()
            .get::<Caller>()
            .map(|caller| caller.authenticated.clone());
        let admitted = self
            .admit(Call::writes("RenewCertificate"), asker, |_| Ok(Vec::new()))
            .await?;
        let answer = self
            .do_renew(&admitted.who, shown.as_deref(), request.get_ref())
            .await;
        admitted.done(answer).await
    }

    async fn do_renew(
        &self,
        who: &Who,
        shown: Option<&Authenticated>,
        request: &RenewCertificateRequest,
    ) -> Result<IssueCertificateResponse, Status> {
        let Some(Authenticated {
            identity: Identity::User { name, groups },
            not_after,
            issued,
            ..
        }) = shown.filter(|shown| !shown.issuer.is_empty())
        else {
            let message = "renewal needs a client certificate; to get a new token, use `ctl create token`";
            return Err(refused_one(Reason::Invalid, message.to_owned()));
        };
        let state = self.state().await?;
        if let Some(shown) = shown {
            revoked::check(&state, shown)?;
        }
        let now = revoked::issuing_time(&state, name, unix_now());
        let later = rbac::allows(&state, who, &access::certificate("renew", name)).is_some();
        let end = match later {
            true => now + not_after.saturating_sub(*issued).min(u64::from(LIFE_SECONDS_MAX)),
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
    pub(super) async fn do_create_account_token(
        &self,
        request: &CreateServiceAccountTokenRequest,
    ) -> Result<CreateServiceAccountTokenResponse, Status> {
        let seconds = match request.expiration_seconds {
            0 => account_token::LIFE_SECONDS,
            seconds => seconds,
        };
        let (least, most) = (account_token::LIFE_SECONDS_MIN, account_token::LIFE_SECONDS_MAX);
        if !(least..=most).contains(&seconds) {
            let message =
                format!("the token lifetime must be from {least} s to {most} s (a day), is {seconds} s");
            return Err(refused_one(Reason::Invalid, message));
        }
        let (asked, most) = (&request.audiences, model::audience::COUNT_MAX);
        let too_many = (asked.len() > most).then(|| format!("must be at most {most}"));
        if let Some(message) =
            too_many.or_else(|| asked.iter().find_map(|name| model::audience::refusal(name)))
        {
            return Err(refused_one(Reason::Invalid, format!("audiences: {message}")));
        }
        let (_, key) = super::key(Some(&access::account_key(request)))?;
        let state = self.state().await?;
        let pod = match request.bound_pod.as_str() {
            "" if !request.bound_pod_uid.is_empty() => {
                let message = "boundPodUID needs boundPod".to_owned();
                return Err(refused_one(Reason::Invalid, message));
            }
            "" => None,
            pod => Some(bound_pod(
                &state,
                &object::key_of(Kind::Pod, &key.namespace, pod),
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
        let claims = claims.map(|claims| claims.meant_for(asked)).map_err(|cause| {
            let reason = match cause {
                NotIssued::Unready => return Status::unavailable(cause.to_string()),
                NotIssued::NoAccount { .. } => Reason::NotFound,
                NotIssued::OfAnother { .. } | NotIssued::Ended { .. } => Reason::Invalid,
            };
            refused_one(reason, cause.to_string())
        })?;
        Ok(CreateServiceAccountTokenResponse {
            token: self
                .authorities
                .issuing(state.ca_rotation())
                .account_key()
                .sign(&claims),
            expires: Some(seconds_since_1970(claims.expires())),
        })
    }

    pub(super) async fn do_revoke(
        &self,
        request: &RevokeCertificatesRequest,
        by: &By,
    ) -> Result<RevokeCertificatesResponse, Status> {
        let identity = &request.identity;
        let known = match identity.strip_prefix("system:") {
            Some(own) => match (own.strip_prefix("node:"), rbac::account_of(identity)) {
                (Some(node), _) => name::dns1123_subdomain(node).is_ok(),
                (None, Some((namespace, account))) => {
                    name::dns1123_label(namespace).is_ok() && name::dns1123_subdomain(account).is_ok()
                }
                (None, None) => false,
            },
            None => ca::user_name(identity).is_ok(),
        };
        if !known {
            let message = format!(
                "`{identity}` is neither a user nor system:node:NAME nor system:serviceaccount:NAMESPACE:NAME; to revoke a \
                 controller's certificate, use `ctl cluster remove`"
            );
            return Err(refused_one(Reason::Invalid, message));
        }
        // The caller could not request a new certificate, and there may be no other administrator to issue one.
        if *identity == by.actor {
            let message = format!("{identity} would be locked out; another administrator has to do that");
            return Err(refused_one(Reason::Forbidden, message));
        }
        let body = Body::Revocation(revoked::revocation(identity, ADMIN_LIFE, unix_now()));
        match self.propose(by, new_uuid(), body).await? {
            Ok(_) => Ok(RevokeCertificatesResponse {}),
            Err(refusal) => Err(refused(vec![by_state(0, &refusal)])),
        }
    }

    pub(super) async fn do_list_revocations(&self) -> Result<ListRevocationsResponse, Status> {
        let state = self.state().await?;
        Ok(ListRevocationsResponse {
            revocations: state
                .revocations()
                .values()
                .map(|one| one.as_ref().clone())
                .collect(),
        })
    }

    pub(super) fn do_who_am_i(who: Who, extensions: &Extensions) -> WhoAmIResponse {
        let end = extensions
            .get::<Caller>()
            .map(|caller| caller.authenticated.not_after);
        WhoAmIResponse {
            name: who.name,
            groups: who.groups,
            expires: end.map(seconds_since_1970),
        }
    }
}

/// Returns the pod that a token is bound to. A non-empty `uid` must match.
fn bound_pod(state: &State, key: &Key, uid: &str) -> Result<Pod, Status> {
    let pod = state.get(key).and_then(object::into::<Pod>);
    let pod = pod.ok_or_else(|| missing(Kind::Pod, key))?;
    let its = pod.metadata.as_ref().map_or("", |meta| &meta.uid);
    if !uid.is_empty() && its != uid {
        let message = format!("pod {} has the uid {its}, not {uid}", key.name);
        return Err(refused_one(Reason::Conflict, message));
    }
    Ok(pod)
}

pub(super) fn seconds_since_1970(seconds: u64) -> Timestamp {
    Timestamp {
        seconds: i64::try_from(seconds).unwrap_or(i64::MAX),
        nanos: 0,
    }
}
