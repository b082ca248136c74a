//! The system namespaces. As in Kubernetes, manifests use them without creating them.

use std::collections::BTreeMap;

use model::annotations::wellknown::NAMESPACE_NAME;
use model::{default, object};
use proto::Feature;
use proto::v1::{Namespace, Object, ObjectMeta};

/// The system namespaces. Below the schema level `Feature::SystemNamespaces`, only the first exists.
const ALL: [&str; 4] = [
    default::NAMESPACE,
    "kube-system",
    "kube-public",
    "kube-node-lease",
];
/// The number of leading entries of `ALL` that cannot be deleted (`immortalNamespaces` in Kubernetes' NamespaceLifecycle admission plugin).
/// `kube-node-lease` can be deleted with its contents, and is then recreated.
const IMMORTAL_COUNT: usize = 3;

/// Returns the system namespaces of a cluster at this schema level.
pub fn system_namespaces(level: u32) -> &'static [&'static str] {
    match Feature::SystemNamespaces.is_in(level) {
        true => &ALL,
        false => &ALL[..1],
    }
}

/// Whether a request to delete this namespace is rejected.
pub fn is_immortal(level: u32, name: &str) -> bool {
    system_namespaces(level)
        .iter()
        .take(IMMORTAL_COUNT)
        .any(|one| *one == name)
}

/// Returns a namespace's labels, including Kubernetes' name label. System namespaces were stored without that label.
pub fn labels(namespace: &ObjectMeta) -> BTreeMap<String, String> {
    let mut labels = namespace.labels.clone();
    labels.insert(NAMESPACE_NAME.to_owned(), namespace.name.clone());
    labels
}

/// Builds a Namespace without a uid.
pub fn new_namespace(name: &str) -> Object {
    object::from(Namespace {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    })
}
