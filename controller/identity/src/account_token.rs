//! ServiceAccount tokens: signing, parsing, and validation against the state. Pure.
//!
//! A token is a JWT (RFC 7519) with Kubernetes' claims. Each call looks up the token's ServiceAccount, and its pod or Secret, so a token
//! becomes invalid with them.
//!
//! From the schema level `Feature::SignedTokens` on, tokens have a public-key signature (`signing`). Below it they have a MAC whose key is derived
//! from the CA's key, because older members verify only that. Both forms are accepted at every level.

mod encoding;
mod error;
mod secret;
mod signing;

pub(crate) use encoding::AccountKey;
pub use encoding::{Claims, NO_EXPIRY, SecretClaims};
pub use error::AccountTokenError;
pub use signing::ALGORITHM;
pub(crate) use signing::SigningKey;

use std::collections::BTreeMap;
use std::sync::Arc;

use host::new_uuid;
use model::pod_spec::audience;
use model::{Kind, object};
use proto::Feature;
use proto::state::v1::CaRotation;
use proto::v1::{ObjectMeta, Pod};
use state::rotation::FINISHED;
use state::{State, rbac};

use self::encoding::{KubernetesClaims, NameAndUid};
use crate::principal::{Authenticated, Identity};
use crate::revocations;

/// The default lifetime, as in Kubernetes.
pub const LIFE_SECONDS: u32 = 60 * 60;
/// The shortest lifetime, as in Kubernetes.
pub const LIFETIME_SECONDS_MIN: u32 = 10 * 60;
/// The longest lifetime; a client that needs more requests another token.
pub const LIFETIME_SECONDS_MAX: u32 = 24 * 60 * 60;
/// The allowed clock skew between members, as in Kubernetes.
const LEEWAY_SECONDS: u64 = 60;

/// The issuer of tokens with a MAC.
const MAC_ISSUER: &str = "bulkhead";

/// Why a token cannot be issued.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IssueError {
    /// The cluster has no settings yet.
    #[error("the cluster is still being set up")]
    Unready,
    /// The ServiceAccount does not exist or is terminating.
    #[error("serviceaccount \"{name}\" not found in namespace {namespace}")]
    NoAccount {
        /// Its namespace.
        namespace: String,
        /// Its name.
        name: String,
    },
    /// The pod uses another ServiceAccount.
    #[error("pod {pod} runs as the service account {runs_as}, not as {name}")]
    AccountMismatch {
        /// The pod's name.
        pod: String,
        /// The pod's ServiceAccount.
        runs_as: String,
        /// The requested ServiceAccount.
        name: String,
    },
    /// The pod has terminated.
    #[error("pod {pod} has ended")]
    PodTerminated {
        /// The pod's name.
        pod: String,
    },
}

/// Returns the fully qualified name of the `kubernetes` Service; `None` until the cluster has settings with a valid domain.
pub fn issuer_host(state: &State) -> Option<String> {
    let domain = match state.settings()?.cluster_domain.trim_end_matches('.') {
        "" => "cluster.local",
        domain => domain,
    };
    let host = format!("kubernetes.default.svc.{}", domain.to_ascii_lowercase());
    // The name is in the API's certificate, which an invalid cluster domain must not break.
    model::name::validate_dns1123_subdomain(&host)
        .is_ok()
        .then_some(host)
}

/// Returns the issuer of tokens with a public-key signature; `None` while the cluster issues none.
pub fn issuer_url(state: &State) -> Option<String> {
    let host = issuer_host(state).filter(|_| state.supports(Feature::SignedTokens))?;
    Some(format!("https://{host}"))
}

impl Claims {
    /// Creates the claims for a ServiceAccount, optionally bound to one of its pods.
    pub fn new(
        state: &State,
        namespace: &str,
        name: &str,
        pod: Option<&Pod>,
        life_seconds: u32,
        now: u64,
    ) -> Result<Self, IssueError> {
        let settings = state.settings().ok_or(IssueError::Unready)?;
        let (issuer, audience) = match issuer_url(state) {
            Some(url) => (url.clone(), url),
            None => (MAC_ISSUER.to_owned(), settings.cluster_id.clone()),
        };
        let account = account(state, namespace, name).ok_or_else(|| IssueError::NoAccount {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })?;
        let mut about = KubernetesClaims {
            namespace: namespace.to_owned(),
            serviceaccount: name_and_uid(&account),
            pod: None,
            node: None,
        };
        if let Some(pod) = pod {
            let meta = pod.metadata.clone().unwrap_or_default();
            if has_terminated(pod, now) {
                return Err(IssueError::PodTerminated { pod: meta.name });
            }
            let spec = pod.spec.clone().unwrap_or_default();
            if spec.service_account_name != name {
                return Err(IssueError::AccountMismatch {
                    pod: meta.name,
                    runs_as: spec.service_account_name,
                    name: name.to_owned(),
                });
            }
            about.pod = Some(name_and_uid(&meta));
            let node = state.get(&object::make_key(Kind::Node, "", &spec.node_name));
            about.node = node.map(|node| name_and_uid(object::meta(&node)));
        }
        let sub = rbac::account_user(namespace, name);
        Ok(Self {
            iss: issuer,
            aud: vec![audience],
            exp: now + u64::from(life_seconds),
            // The issue time must be after any revocation. `nbf` still makes the token valid immediately.
            iat: revocations::issuing_time(state, &sub, now),
            nbf: now,
            jti: new_uuid(),
            sub,
            about,
            secret: None,
        })
    }

    /// Whether the token needs a MAC instead of a public-key signature.
    pub(crate) fn needs_mac(&self) -> bool {
        self.iss == MAC_ISSUER
    }

    /// Replaces the default audience with `audiences`, unless that list is empty.
    pub fn with_audiences(mut self, audiences: &[impl AsRef<str>]) -> Self {
        if !audiences.is_empty() {
            let (cluster, needs_mac) = (self.aud.pop().unwrap_or_default(), self.needs_mac());
            let named = |name: &str| {
                if name.is_empty() || (needs_mac && audience::is_cluster_audience(name)) {
                    cluster.clone()
                } else {
                    name.to_owned()
                }
            };
            self.aud = audiences.iter().map(AsRef::as_ref).map(named).collect();
        }
        self
    }

    /// Whether the token is for the audience `name`.
    pub fn is_for(&self, state: &State, name: &str) -> bool {
        let is_cluster = |name: &str| {
            audience::is_cluster_audience(name)
                || state
                    .settings()
                    .is_some_and(|settings| settings.cluster_id == name)
                || issuer_url(state).is_some_and(|url| url == name)
        };
        match is_cluster(name) {
            // The token in a Secret has no audience claim, and is only for this cluster.
            true => self.secret.is_some() || self.aud.iter().any(|audience| is_cluster(audience)),
            false => self.aud.iter().any(|audience| audience == name),
        }
    }

    fn has_known_issuer(&self, state: &State) -> bool {
        self.needs_mac() || self.secret.is_some() || issuer_url(state).is_some_and(|url| url == self.iss)
    }

    /// The expiry time in seconds since 1970, or [`NO_EXPIRY`].
    pub fn expires(&self) -> u64 {
        self.exp
    }

    /// The uid of the service account.
    pub fn account_uid(&self) -> &str {
        &self.about.serviceaccount.uid
    }

    /// Returns the `user.extra` of a TokenReview (k8s.io/apiserver, pkg/authentication/serviceaccount, `UserInfo`).
    pub fn user_extra(&self) -> BTreeMap<String, String> {
        let key = |name: &str| format!("authentication.kubernetes.io/{name}");
        let mut extra = BTreeMap::new();
        if !self.jti.is_empty() {
            extra.insert(key("credential-id"), format!("JTI={}", self.jti));
        }
        for (kind, bound) in [("pod", &self.about.pod), ("node", &self.about.node)] {
            if let Some(bound) = bound {
                extra.insert(key(&format!("{kind}-name")), bound.name.clone());
                extra.insert(key(&format!("{kind}-uid")), bound.uid.clone());
            }
        }
        extra
    }

    /// Validates the claims for this cluster's own audience.
    #[cfg(test)]
    pub(crate) fn check(&self, state: &State, now: u64) -> Result<(), AccountTokenError> {
        self.check_for("", state, now)
    }

    /// Validates the claims for an audience against the current state.
    pub fn check_for(&self, audience: &str, state: &State, now: u64) -> Result<(), AccountTokenError> {
        let KubernetesClaims {
            namespace,
            serviceaccount: its,
            pod: bound,
            ..
        } = &self.about;
        if !self.has_known_issuer(state) || !self.is_for(state, audience) {
            return Err(AccountTokenError::Audience);
        }
        if self.sub != rbac::account_user(namespace, &its.name) {
            return Err(AccountTokenError::Foreign);
        }
        if now + LEEWAY_SECONDS < self.nbf {
            return Err(AccountTokenError::Early);
        }
        let name = self.sub.clone();
        if now >= self.exp {
            return Err(AccountTokenError::Expired { name });
        }
        if revocations::is_revoked(state.revocations(), &self.sub, self.iat) {
            return Err(AccountTokenError::Revoked { name });
        }
        if account(state, namespace, &its.name).is_none_or(|account| account.uid != its.uid) {
            return Err(AccountTokenError::Account { name });
        }
        if let Some(secret) = self.secret.as_ref().filter(|it| !it.is_valid(state, namespace)) {
            let secret = secret.name.clone();
            return Err(AccountTokenError::Secret { name, secret });
        }
        let Some(bound) = bound else { return Ok(()) };
        let pod = state.get(&object::make_key(Kind::Pod, namespace, &bound.name));
        let pod = pod.and_then(object::into::<Pod>);
        let same = |pod: &Pod| pod.metadata.as_ref().is_some_and(|meta| meta.uid == bound.uid);
        if pod.is_none_or(|pod| !same(&pod) || has_terminated(&pod, now)) {
            let pod = bound.name.clone();
            return Err(AccountTokenError::Pod { name, pod });
        }
        Ok(())
    }

    /// Returns the bearer's identity.
    pub fn authenticated(&self) -> Authenticated {
        Authenticated {
            identity: Identity::User {
                name: self.sub.clone(),
                groups: rbac::account_groups(&self.about.namespace),
            },
            not_after: self.exp,
            issued: self.iat,
            ..Authenticated::anonymous()
        }
    }
}

fn name_and_uid(meta: &ObjectMeta) -> NameAndUid {
    NameAndUid {
        name: meta.name.clone(),
        uid: meta.uid.clone(),
    }
}

fn account(state: &State, namespace: &str, name: &str) -> Option<ObjectMeta> {
    let found = state.get(&object::make_key(Kind::ServiceAccount, namespace, name))?;
    let meta = object::meta(&found);
    meta.deletion_timestamp.is_none().then(|| meta.clone())
}

/// Whether a pod has terminated. A deleted pod can use its token during its grace period.
fn has_terminated(pod: &Pod, now: u64) -> bool {
    let phase = pod.status.as_ref().map_or("", |status| &status.phase);
    if ["Succeeded", "Failed"].contains(&phase) {
        return true;
    }
    let meta = pod.metadata.as_ref();
    let deleted = meta.and_then(|meta| Some((meta.deletion_timestamp?, meta.deletion_grace_period_seconds)));
    deleted.is_some_and(|(since, grace)| {
        let end = since.seconds.saturating_add(i64::from(grace.unwrap_or(0).max(0)));
        u64::try_from(end).unwrap_or(0) + LEEWAY_SECONDS < now
    })
}

/// Checks that a token signed by this CA is currently valid for an audience. An empty audience is this cluster's API.
pub fn check_for_audience(
    audience: &str,
    claims: &Claims,
    ca: &str,
    state: &State,
    now: u64,
) -> Result<(), AccountTokenError> {
    let retired = |rotation: &Arc<CaRotation>| rotation.phase == FINISHED && rotation.ca != ca;
    match state.ca_rotation().is_some_and(retired) {
        true => Err(AccountTokenError::Retired),
        false => claims.check_for(audience, state, now),
    }
}

#[cfg(test)]
pub(crate) fn sign_raw(key: &AccountKey, header: &str, claims: &serde_json::Value) -> String {
    key.encode_and_sign(header.as_bytes(), claims.to_string().as_bytes())
}

#[cfg(test)]
mod tests;

#[cfg(test)]
#[path = "../../../tests/fuzz/parsers/checks/token.rs"]
mod fuzz;
