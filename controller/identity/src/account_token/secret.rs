//! The tokens in Secrets of the type `kubernetes.io/service-account-token` (Kubernetes, pkg/serviceaccount/legacy.go). Such a token has no
//! expiry time. It is valid while its Secret contains it.

use model::Kind;
use model::kinds::secret::{TOKEN_KEY, TOKEN_TYPE};
use proto::v1::Secret;
use sha2::{Digest, Sha256};
use state::key::ObjectKey;
use state::{State, rbac};

use super::account;
use super::encoding::{Claims, SecretBinding, SecretClaims};
use crate::revocations;

/// The issuer of these tokens in Kubernetes, by which clients recognize them.
const ISSUER: &str = "kubernetes/serviceaccount";

impl SecretClaims {
    /// Creates the claims for a Secret; `None` if the ServiceAccount does not exist or is terminating.
    pub fn new(state: &State, namespace: &str, name: &str, secret: &str, now: u64) -> Option<Self> {
        let account_uid = account(state, namespace, name)?.uid;
        let sub = rbac::account_user(namespace, name);
        Some(Self {
            iss: ISSUER.to_owned(),
            iat: revocations::issuing_time(state, &sub, now),
            sub,
            namespace: namespace.to_owned(),
            secret: secret.to_owned(),
            account: name.to_owned(),
            account_uid,
        })
    }

    /// The uid of the service account.
    pub fn account_uid(&self) -> &str {
        &self.account_uid
    }

    /// Whether an existing token is for the same Secret and the same ServiceAccount, and is not revoked.
    pub fn is_equivalent_to(&self, existing: &Claims, state: &State) -> bool {
        existing.secret.as_ref().is_some_and(|it| it.name == self.secret)
            && existing.sub == self.sub
            && existing.account_uid() == self.account_uid
            && !revocations::is_revoked(state.revocations(), &existing.sub, existing.iat)
    }
}

impl SecretBinding {
    /// Whether the Secret exists, is not terminating, and contains the token.
    pub(super) fn is_valid(&self, state: &State, namespace: &str) -> bool {
        let record = state
            .records()
            .get(&ObjectKey::new(Kind::Secret, namespace, &self.name));
        let record = record.filter(|record| !record.is_terminating());
        let secret = record.and_then(|record| record.typed::<Secret>());
        let secret = secret.filter(|secret| secret.r#type == TOKEN_TYPE);
        let token = secret.and_then(|secret| secret.data.get(TOKEN_KEY));
        token.is_some_and(|token| <[u8; 32]>::from(Sha256::digest(token)) == self.token_sha256)
    }
}
