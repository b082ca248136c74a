//! The namespaces that every cluster has, as in Kubernetes: manifests put things there without making them.

use std::collections::BTreeMap;

use model::wellknown::NAMESPACE_NAME;
use model::{default, object};
use proto::v1::{Namespace, Object, ObjectMeta};

use crate::level::SYSTEM_NAMESPACES;

/// All of them; below that level there is the first alone.
const ALL: [&str; 4] = [
    default::NAMESPACE,
    "kube-system",
    "kube-public",
    "kube-node-lease",
];
/// So many of them stay whatever is asked for (Kubernetes' admission plugin NamespaceLifecycle: `immortalNamespaces`). The last
/// one goes with what is in it, and comes again.
const STAYING: usize = 3;

/// Their names, in a cluster of this level.
pub fn of_every_cluster(level: u32) -> &'static [&'static str] {
    match level >= SYSTEM_NAMESPACES {
        true => &ALL,
        false => &ALL[..1],
    }
}

/// Whether a cluster of this level never is without this namespace: a request to delete it is refused.
pub fn stays(level: u32, name: &str) -> bool {
    of_every_cluster(level)
        .iter()
        .take(STAYING)
        .any(|one| *one == name)
}

/// The labels by which a namespace is selected: with its name, which Kubernetes gives each as a label. Those that come with a cluster were
/// stored without it.
pub fn labels(namespace: &ObjectMeta) -> BTreeMap<String, String> {
    let mut labels = namespace.labels.clone();
    labels.insert(NAMESPACE_NAME.to_owned(), namespace.name.clone());
    labels
}

/// One without a uid.
pub fn namespace(name: &str) -> Object {
    object::from(Namespace {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    })
}
