//! API access objects: they follow a CA rotation and are recreated, and a token Secret does not outlive its ServiceAccount.

use identity::authorities::{Authorities, id};
use model::Kind;
use model::kinds::secret::TOKEN_KEY;
use model::pod_spec::token_volume::{ROOT_CA_CONFIG_MAP, ROOT_CA_KEY};
use proto::v1::{ConfigMap, Secret, Service};
use state::State;

use super::{Scenario, find, require};

pub(super) const MANIFEST: &str = "
{apiVersion: v1, kind: ServiceAccount, metadata: {name: robot}}
---
{apiVersion: v1, kind: Secret, type: kubernetes.io/service-account-token,
 metadata: {name: robot, annotations: {kubernetes.io/service-account.name: robot}}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: retired}}
---
{apiVersion: v1, kind: Secret, type: kubernetes.io/service-account-token,
 metadata: {name: retired, annotations: {kubernetes.io/service-account.name: retired}}}
";

impl Scenario {
    pub(super) async fn delete_api_access_objects(&mut self) -> Result<(), String> {
        self.delete(Kind::ConfigMap, "default", ROOT_CA_CONFIG_MAP)
            .await?;
        self.delete(Kind::ServiceAccount, "default", "retired").await
    }
}

pub(super) fn check_objects(state: &State, authorities: &Authorities) -> Result<(), String> {
    find::<Service>(state, "default", "kubernetes")?;
    let trusted = authorities.certificates();
    for (namespace, _) in state.entries(Kind::Namespace, None, None) {
        let published = &find::<ConfigMap>(state, namespace.name(), ROOT_CA_CONFIG_MAP)?.data;
        require(published.get(ROOT_CA_KEY) == Some(&trusted), || {
            format!("{namespace} has outdated CAs")
        })?;
    }
    let secret = &find::<Secret>(state, "default", "robot")?.data;
    require(secret.get(ROOT_CA_KEY) == Some(&trusted.into_bytes()), || {
        "the token Secret has outdated CAs".to_owned()
    })?;
    let verified = secret
        .get(TOKEN_KEY)
        .and_then(|token| authorities.verify_token(token).ok());
    require(
        verified.is_some_and(|(_, ca)| ca == id(&authorities.newest())),
        || "the token is not from the new CA".to_owned(),
    )
}

pub(super) fn check_orphan_is_deleted(state: &State) -> Result<(), String> {
    require(find::<Secret>(state, "default", "retired").is_err(), || {
        "a deleted ServiceAccount still has its token Secret".to_owned()
    })
}
