//! The objects and finalizers that keep a terminating namespace, and the conditions that report them.
//!
//! Types, reasons and messages are those of Kubernetes (pkg/controller/namespace/deletion, status_condition_utils.go).

use std::collections::BTreeMap;

use model::{Kind, crd};
use proto::v1::{Condition, Object};

use crate::key::ObjectKey;
use crate::record::Record;
use crate::store::State;

/// Most resources or finalizers that one condition lists. Users choose finalizer names, and a status has a size limit.
const LISTED_MAX: usize = 32;

/// Counts of the objects in a namespace.
#[derive(Debug, Default)]
pub struct RemainingContent<'a> {
    /// Objects by resource and group.
    pub resources: BTreeMap<(&'a str, &'a str), usize>,
    /// Objects by finalizer.
    pub finalizers: BTreeMap<&'a str, usize>,
}

impl State {
    /// Counts the objects in a namespace.
    pub fn remaining_content<'a>(&'a self, namespace: &'a str) -> RemainingContent<'a> {
        let mut remaining = RemainingContent::default();
        for (key, record) in self.namespace_content(namespace) {
            let resource = match key.kind.is_custom() {
                true => crd::split_plural_and_group(crd::split_name(key.name()).0),
                false => (key.kind.plural(), key.kind.group()),
            };
            *remaining.resources.entry(resource).or_default() += 1;
            for finalizer in record.finalizers() {
                *remaining.finalizers.entry(finalizer.as_str()).or_default() += 1;
            }
        }
        remaining
    }

    /// The objects in a namespace that have a finalizer.
    pub fn objects_with_finalizers<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = Object> + 'a {
        let held = self
            .namespace_content(namespace)
            .filter(|(_, record)| !record.finalizers().is_empty());
        held.map(|(key, record)| record.object(key))
    }

    /// Returns all objects in a namespace.
    pub fn namespace_content<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Record)> + 'a {
        let kinds = Kind::ALL.into_iter().filter(|kind| kind.namespaced());
        kinds.flat_map(move |kind| self.entries(kind, Some(namespace), None))
    }
}

impl RemainingContent<'_> {
    /// Returns the five conditions of a terminating namespace. Three of them report failures that cannot occur in Bulkhead; they are
    /// included because clients wait for them.
    pub fn conditions(&self) -> Vec<Condition> {
        let resources = self.resources.iter();
        let resources = resources
            .map(|((resource, group), count)| format!("{resource}.{group} has {count} resource instances"));
        let finalizers = self.finalizers.iter();
        let finalizers = finalizers.map(|(name, count)| format!("{name} in {count} resource instances"));
        let content = match format_list(resources) {
            Some(list) => (
                "True",
                "SomeResourcesRemain",
                format!("Some resources are remaining: {list}"),
            ),
            None => (
                "False",
                "ContentRemoved",
                "All content successfully removed".to_owned(),
            ),
        };
        let finalizers = match format_list(finalizers) {
            Some(list) => (
                "True",
                "SomeFinalizersRemain",
                format!("Some content in the namespace has finalizers remaining: {list}"),
            ),
            None => (
                "False",
                "ContentHasNoFinalizers",
                "All content-preserving finalizers finished".to_owned(),
            ),
        };
        let no_failure = |reason, message: &str| ("False", reason, message.to_owned());
        let all = [
            (
                "NamespaceDeletionDiscoveryFailure",
                no_failure("ResourcesDiscovered", "All resources successfully discovered"),
            ),
            (
                "NamespaceDeletionGroupVersionParsingFailure",
                no_failure("ParsedGroupVersions", "All legacy kube types successfully parsed"),
            ),
            (
                "NamespaceDeletionContentFailure",
                no_failure(
                    "ContentDeleted",
                    "All content successfully deleted, may be waiting on finalization",
                ),
            ),
            ("NamespaceContentRemaining", content),
            ("NamespaceFinalizersRemaining", finalizers),
        ];
        Vec::from(all.map(|(name, (status, reason, message))| Condition {
            r#type: name.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message,
            ..Condition::default()
        }))
    }
}

fn format_list(entries: impl ExactSizeIterator<Item = String>) -> Option<String> {
    let more = entries.len().saturating_sub(LISTED_MAX);
    let mut shown = Vec::from_iter(entries.take(LISTED_MAX));
    shown.extend((more > 0).then(|| format!("and {more} more")));
    (!shown.is_empty()).then(|| shown.join(", "))
}
