//! Access reviews, rules reviews and token reviews.

use rpc::v1::{
    ReviewAccessRequest, ReviewAccessResponse, ReviewRulesRequest, ReviewRulesResponse, ReviewTokenRequest,
    ReviewTokenResponse,
};
use state::rbac::{self, Access, Who};
use tonic::{Request, Status};

use super::admit::{Asker, Call};
use super::auth::seconds_since_1970;
use super::{Service, bearer};
use crate::admission::access;
use crate::admission::refusal::{Reason, refused_one};
use crate::security::identity::Identity;
use crate::security::unix_now;

impl Service {
    pub(super) async fn answer_review(
        &self,
        request: Request<ReviewAccessRequest>,
    ) -> Result<ReviewAccessResponse, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let who = asker.who.clone();
        let admitted = self
            .admit(Call::reads("ReviewAccess"), asker, |state| {
                let about = (&*request.user, &*request.groups);
                Ok(access::review(state, &who, about, &request.namespace))
            })
            .await?;
        let answer = self.do_review(&admitted.who, request).await;
        admitted.done(answer).await
    }

    async fn do_review(
        &self,
        asker: &Who,
        request: ReviewAccessRequest,
    ) -> Result<ReviewAccessResponse, Status> {
        for (field, text) in [("verb", &request.verb), ("resource", &request.resource)] {
            if text.is_empty() {
                return Err(refused_one(Reason::Invalid, format!("{field} is required")));
            }
        }
        let who = meant(asker, &request.user, &request.groups);
        let access = Access {
            verb: request.verb,
            group: request.group,
            resource: request.resource,
            namespace: request.namespace,
            name: request.name,
        };
        let state = self.state().await?;
        let grant = rbac::allows(&state, &who, &access);
        Ok(ReviewAccessResponse {
            allowed: grant.is_some(),
            reason: grant.map_or_else(|| "no role allows it".to_owned(), |grant| grant.to_string()),
        })
    }

    pub(super) async fn answer_rules(
        &self,
        request: Request<ReviewRulesRequest>,
    ) -> Result<ReviewRulesResponse, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let who = asker.who.clone();
        let admitted = self
            .admit(Call::reads("ReviewRules"), asker, |state| {
                let about = (&*request.user, &*request.groups);
                Ok(access::review(state, &who, about, &request.namespace))
            })
            .await?;
        let who = meant(&admitted.who, &request.user, &request.groups);
        let state = self.state().await;
        let answer = state.map(|state| ReviewRulesResponse {
            rules: rbac::held(&state, &who, &request.namespace),
        });
        admitted.done(answer).await
    }

    pub(super) async fn answer_token(
        &self,
        request: Request<ReviewTokenRequest>,
    ) -> Result<ReviewTokenResponse, Status> {
        let asker = Asker::of(request.extensions())?;
        let ReviewTokenRequest { token, audiences } = request.into_inner();
        let needs = access::review_token();
        let admitted = self
            .admit(Call::reads("ReviewToken"), asker, |_| Ok(needs))
            .await?;
        let answer = self.do_review_token(token.as_bytes(), audiences).await;
        admitted.done(answer).await
    }

    /// An invalid token is a normal response, not an error.
    async fn do_review_token(
        &self,
        token: &[u8],
        mut audiences: Vec<String>,
    ) -> Result<ReviewTokenResponse, Status> {
        let state = self.state().await?;
        let opened = self.authorities.open_token(token).and_then(|(claims, ca)| {
            let first = audiences
                .iter()
                .find(|name| claims.is_for(&state, name))
                .or(audiences.first());
            bearer::check_for(first.map_or("", String::as_str), &claims, &ca, &state, unix_now())?;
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
        let who = Who::authenticated(name, &groups);
        audiences.retain(|name| claims.is_for(&state, name));
        Ok(ReviewTokenResponse {
            audiences,
            refused: String::new(),
            name: who.name,
            uid: claims.account_uid().to_owned(),
            groups: who.groups,
            expires: Some(seconds_since_1970(claims.expires())),
        })
    }
}

/// Returns the subject of a review: the named user, or else the caller.
fn meant(asker: &Who, user: &str, groups: &[String]) -> Who {
    match (user, groups) {
        ("", []) => asker.clone(),
        (user, groups) => acting(user, groups),
    }
}

/// Returns an impersonated user. A ServiceAccount gets the groups of its token unless groups are given.
pub(super) fn acting(user: &str, groups: &[String]) -> Who {
    match rbac::account_of(user) {
        Some((namespace, _)) if groups.is_empty() => {
            Who::authenticated(user, &rbac::account_groups(namespace))
        }
        _ => Who::authenticated(user, groups),
    }
}
