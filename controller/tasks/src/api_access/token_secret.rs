//! Fills in the Secrets of the type `kubernetes.io/service-account-token` (Kubernetes, pkg/controller/serviceaccount,
//! `TokensController`).

use identity::account_token::SecretClaims;
use identity::authorities::{self, Authorities};
use model::kinds::secret::{ACCOUNT_UID_ANNOTATION, TOKEN_KEY, TOKEN_TYPE, token_account};
use model::pod_spec::token_volume::ROOT_CA_KEY;
use model::{Kind, object};
use proto::v1::{Object, Secret};
use state::State;
use state::key::ObjectKey;

use super::Plan;

/// Whether an object is a token Secret.
pub(super) fn is_token_secret(object: &Object) -> bool {
    object::of::<Secret>(object).is_some_and(|secret| secret.r#type == TOKEN_TYPE)
}

/// Returns the keys of the token Secrets in one namespace, or in all.
pub(super) fn keys(state: &State, namespace: Option<&str>) -> Vec<ObjectKey> {
    let secrets = state.entries(Kind::Secret, namespace, None);
    let tokens = secrets.filter(|(_, record)| record.typed().and_then(token_account).is_some());
    tokens.map(|(key, _)| key.clone()).collect()
}

/// Deletes a Secret whose ServiceAccount does not exist. Otherwise writes the CA certificates, the namespace and a valid token. A token
/// that was revoked, or signed by a CA that no longer signs, is replaced.
pub(super) fn plan(state: &State, key: &ObjectKey, authorities: &Authorities, now: u64) -> Plan {
    let record = state.records().get(key).filter(|record| !record.is_terminating());
    let Some(stored) = record.and_then(|record| record.typed::<Secret>()) else {
        return Plan::Idle;
    };
    let (Some(account), Some(meta)) = (token_account(stored), &stored.metadata) else {
        return Plan::Idle;
    };
    let recorded_uid = meta.annotations.get(ACCOUNT_UID_ANNOTATION);
    let recorded_uid = recorded_uid.filter(|uid| !uid.is_empty());
    let claims = SecretClaims::new(state, key.namespace(), account, key.name(), now);
    let Some(claims) = claims.filter(|claims| recorded_uid.is_none_or(|uid| uid == claims.account_uid()))
    else {
        return Plan::delete(object::from(stored.clone()));
    };
    let issuing = authorities.issuing(state.ca_rotation());
    let is_current = |token: &Vec<u8>| {
        authorities.verify_token(token).is_ok_and(|(verified, ca)| {
            ca == authorities::id(&issuing) && claims.is_equivalent_to(&verified, state)
        })
    };
    let mut wanted = stored.clone();
    if !stored.data.get(TOKEN_KEY).is_some_and(is_current) {
        let token = issuing.signing_key().sign(&claims);
        wanted.data.insert(TOKEN_KEY.to_owned(), token.into_bytes());
    }
    wanted.data.extend([
        (ROOT_CA_KEY.to_owned(), authorities.certificates().into_bytes()),
        ("namespace".to_owned(), key.namespace().as_bytes().to_vec()),
    ]);
    let annotations = &mut wanted.metadata.get_or_insert_default().annotations;
    annotations.insert(ACCOUNT_UID_ANNOTATION.to_owned(), claims.account_uid().to_owned());
    match wanted == *stored {
        true => Plan::Idle,
        false => Plan::update(object::from(wanted)),
    }
}
