//! Access reviews, rules reviews and token reviews.

use admission::refusal::{Reason, reject};
use authorization::access;
use host::clock::unix_now;
use identity::account_token::check_for_audience;
use identity::principal::Identity;
use rpc::v1::{
    ReviewAccessRequest, ReviewAccessResponse, ReviewRulesRequest, ReviewRulesResponse, ReviewTokenResponse,
};
use state::rbac::{self, Access, RbacUser};
use tonic::{Request, Status};

use super::credentials::unix_timestamp;
use crate::Service;
use crate::audited_call::{CallInfo, Requester};

impl Service {
    pub(crate) async fn handle_review_access(
        &self,
        request: Request<ReviewAccessRequest>,
    ) -> Result<ReviewAccessResponse, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let request = request.into_inner();
        let who = requester.who.clone();
        let authorized = self
            .authorize(CallInfo::reads("ReviewAccess"), requester, |state| {
                let about = (&*request.user, &*request.groups);
                Ok(access::for_access_review(state, &who, about, &request.namespace))
            })
            .await?;
        let response = self.do_review(&authorized.who, request).await;
        authorized.finish(response).await
    }

    async fn do_review(
        &self,
        requester: &RbacUser,
        request: ReviewAccessRequest,
    ) -> Result<ReviewAccessResponse, Status> {
        for (field, text) in [("verb", &request.verb), ("resource", &request.resource)] {
            if text.is_empty() {
                return Err(reject(Reason::Invalid, format!("{field} is required")));
            }
        }
        let who = review_subject(requester, &request.user, &request.groups);
        let access = Access {
            verb: request.verb,
            group: request.group,
            resource: request.resource,
            namespace: request.namespace,
            name: request.name,
        };
        let state = self.state().await?;
        let grant = rbac::authorize(&state, &who, &access);
        Ok(ReviewAccessResponse {
            allowed: grant.is_some(),
            reason: grant.map_or_else(|| "no role allows it".to_owned(), |grant| grant.to_string()),
        })
    }

    pub(crate) async fn handle_review_rules(
        &self,
        request: Request<ReviewRulesRequest>,
    ) -> Result<ReviewRulesResponse, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let request = request.into_inner();
        let who = requester.who.clone();
        let authorized = self
            .authorize(CallInfo::reads("ReviewRules"), requester, |state| {
                let about = (&*request.user, &*request.groups);
                Ok(access::for_access_review(state, &who, about, &request.namespace))
            })
            .await?;
        let who = review_subject(&authorized.who, &request.user, &request.groups);
        let state = self.state().await;
        let response = state.map(|state| ReviewRulesResponse {
            rules: rbac::effective_rules(&state, &who, &request.namespace),
        });
        authorized.finish(response).await
    }

    /// An invalid token is a normal response, not an error.
    pub(super) async fn do_review_token(
        &self,
        token: &[u8],
        mut audiences: Vec<String>,
    ) -> Result<ReviewTokenResponse, Status> {
        let state = self.state().await?;
        let opened = self.authorities.verify_token(token).and_then(|(claims, ca)| {
            let first = audiences
                .iter()
                .find(|name| claims.is_for(&state, name))
                .or(audiences.first());
            check_for_audience(first.map_or("", String::as_str), &claims, &ca, &state, unix_now())?;
            Ok(claims)
        });
        let claims = match opened {
            Ok(claims) => claims,
            Err(cause) => {
                return Ok(ReviewTokenResponse {
                    refused: cause.to_string(),
                    ..ReviewTokenResponse::default()
                });
            }
        };
        let Identity::User { name, groups } = claims.authenticated().identity else {
            return Err(Status::internal("the token does not identify a user"));
        };
        let who = RbacUser::authenticated(name, &groups);
        audiences.retain(|name| claims.is_for(&state, name));
        Ok(ReviewTokenResponse {
            audiences,
            extra: claims.user_extra(),
            refused: String::new(),
            name: who.name,
            uid: claims.account_uid().to_owned(),
            groups: who.groups,
            expires: Some(unix_timestamp(claims.expires())),
        })
    }
}

/// Returns the subject of a review: the named user, or else the caller.
fn review_subject(requester: &RbacUser, user: &str, groups: &[String]) -> RbacUser {
    match (user, groups) {
        ("", []) => requester.clone(),
        (user, groups) => impersonated_user(user, groups),
    }
}

/// Returns an impersonated user. A ServiceAccount gets the groups of its token unless groups are given.
pub(crate) fn impersonated_user(user: &str, groups: &[String]) -> RbacUser {
    match rbac::parse_account_user(user) {
        Some((namespace, _)) if groups.is_empty() => {
            RbacUser::authenticated(user, &rbac::account_groups(namespace))
        }
        _ => RbacUser::authenticated(user, groups),
    }
}
