//! The objects that the leader creates so that pods can reach and trust the API: the `kubernetes` Service, and each namespace's ConfigMap
//! with the CA certificates.
//!
//! Nodes route the Service from the cluster's settings and members. The stored object is only for clients to read.

use model::kinds::service_cidr;
use model::pod_spec::token_volume::ROOT_CA_CONFIG_MAP;
use model::{Kind, default};
use proto::Feature;
use proto::state::v1::ClusterSettings;
use proto::v1::{ObjectMeta, ServiceSpec};

use crate::key::ObjectKey;
use crate::kinds::namespaces::system_namespaces;
use crate::kinds::services::{KUBERNETES, kubernetes_address};

/// Whether this is the key of the `kubernetes` Service.
pub fn is_api_service(key: &ObjectKey) -> bool {
    key.kind == Kind::Service && key.name() == KUBERNETES && key.namespace() == default::NAMESPACE
}

/// Whether this is the metadata of the `kubernetes` Service.
pub(crate) fn names_api_service(meta: &ObjectMeta) -> bool {
    meta.name == KUBERNETES && meta.namespace == default::NAMESPACE
}

/// Whether a spec describes the `kubernetes` Service as the nodes route it.
pub(crate) fn is_api_service_spec(settings: &ClusterSettings, spec: &ServiceSpec) -> bool {
    let has_address =
        kubernetes_address(settings).is_some_and(|address| spec.cluster_ip == address.to_string());
    let has_port = matches!(spec.ports.as_slice(), [port] if port.port == 443 && port.protocol == "TCP");
    has_address
        && has_port
        && spec.r#type == "ClusterIP"
        && spec.selector.is_empty()
        && spec.external_i_ps.is_empty()
}

/// Whether the leader creates this object in a new cluster at this schema level.
pub(crate) fn exists_in_new_cluster(level: u32, key: &ObjectKey) -> bool {
    let is_root_ca = key.kind == Kind::ConfigMap
        && key.name() == ROOT_CA_CONFIG_MAP
        && system_namespaces(level).contains(&key.namespace());
    let is_service_cidr = key.kind == Kind::ServiceCidr && key.name() == service_cidr::DEFAULT_NAME;
    Feature::ApiAccessObjects.is_in(level) && (is_root_ca || is_service_cidr || is_api_service(key))
}
