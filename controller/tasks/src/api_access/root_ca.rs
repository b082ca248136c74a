//! Publishes the cluster's CA certificates in every namespace (Kubernetes, pkg/controller/certificates/rootcacertpublisher).

use std::collections::BTreeMap;

use model::pod_spec::token_volume::{ROOT_CA_CONFIG_MAP, ROOT_CA_KEY};
use model::{Kind, object};
use proto::v1::{ConfigMap, ObjectMeta};
use state::State;
use state::key::ObjectKey;

use super::Plan;

const DESCRIPTION_ANNOTATION: &str = "kubernetes.io/description";
const DESCRIPTION: &str = "The CA certificates that verify the API server at kubernetes.default.svc.";

/// Returns the key of a namespace's ConfigMap.
pub(super) fn key(namespace: &str) -> ObjectKey {
    ObjectKey::new(Kind::ConfigMap, namespace, ROOT_CA_CONFIG_MAP)
}

/// Creates the ConfigMap or restores its data. Labels and annotations that users have added stay.
pub(super) fn plan(state: &State, key: &ObjectKey, root_ca: &str) -> Plan {
    let namespace = state.namespace(key.namespace());
    let namespace = namespace.and_then(|namespace| namespace.metadata.as_ref());
    if namespace.is_none_or(|meta| meta.deletion_timestamp.is_some()) {
        return Plan::Idle;
    }
    let data = BTreeMap::from([(ROOT_CA_KEY.to_owned(), root_ca.to_owned())]);
    match state
        .records()
        .get(key)
        .and_then(|record| record.typed::<ConfigMap>())
    {
        Some(stored) if stored.data == data && stored.binary_data.is_empty() => Plan::Idle,
        Some(stored) => Plan::update(object::from(ConfigMap {
            data,
            binary_data: BTreeMap::new(),
            ..stored.clone()
        })),
        None => Plan::create(object::from(ConfigMap {
            metadata: Some(ObjectMeta {
                name: key.name().to_owned(),
                namespace: key.namespace().to_owned(),
                annotations: [(DESCRIPTION_ANNOTATION.to_owned(), DESCRIPTION.to_owned())].into(),
                ..ObjectMeta::default()
            }),
            data,
            ..ConfigMap::default()
        })),
    }
}
