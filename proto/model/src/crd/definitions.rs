//! The index of a cluster's CRDs.

use std::collections::BTreeMap;
use std::sync::Arc;

use proto::v1::object::Object as Any;
use proto::v1::{Condition, CustomResourceDefinitionNames, Object};

use super::{Definition, ESTABLISHED, list_kind, singular, split_plural_and_group};
use crate::{default, object};

/// All CRDs of a cluster, by name. Clones share the map until one of them is modified.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Definitions(Arc<BTreeMap<String, Arc<Definition>>>);

impl Definitions {
    /// Inserts a CRD, or removes it if `definition` is `None`.
    pub fn put(&mut self, name: &str, definition: Option<Definition>) {
        let all = Arc::make_mut(&mut self.0);
        match definition {
            Some(definition) => drop(all.insert(name.to_owned(), Arc::new(definition))),
            None => drop(all.remove(name)),
        }
    }

    /// Adds a CRD that is about to be written, and treats it as established. Ignores objects of other kinds.
    pub fn insert_pending(&mut self, mut object: Object) {
        default::apply_defaults(&mut object);
        let name = object::meta(&object).name.clone();
        let Some(Any::CustomResourceDefinition(definition)) = &mut object.object else {
            return;
        };
        let status = definition.status.get_or_insert_default();
        status.stored_versions = self
            .get(&name)
            .map_or_else(Vec::new, |it| it.stored_versions().to_vec());
        status.conditions = vec![Condition {
            r#type: ESTABLISHED.to_owned(),
            status: "True".to_owned(),
            ..Condition::default()
        }];
        self.put(&name, Definition::new(Arc::new(object)));
    }

    /// Returns the CRD with this name.
    pub fn get(&self, name: &str) -> Option<&Arc<Definition>> {
        self.0.get(name)
    }

    /// Returns the CRDs that the API serves.
    pub fn established(&self) -> impl Iterator<Item = &Arc<Definition>> {
        self.0.values().filter(|definition| definition.is_established())
    }

    /// Returns the established CRD for a group and kind.
    pub fn find_by_kind(&self, group: &str, kind: &str) -> Option<&Arc<Definition>> {
        self.established()
            .find(|definition| definition.group() == group && definition.names().kind == kind)
    }

    /// Resolves a resource name from the command line, ignoring case: `widget`, `widgets`, `wd`, `widgets.example.com` or
    /// `widgets.v1.example.com`.
    pub fn resolve_name(&self, text: &str) -> Option<&Arc<Definition>> {
        let lower = text.to_ascii_lowercase();
        let (word, group) = split_plural_and_group(&lower);
        self.established().find(|definition| {
            let names = definition.names();
            let is_named = [&names.plural, &names.singular]
                .into_iter()
                .chain(&names.short_names)
                .any(|name| name == word)
                || names.kind.eq_ignore_ascii_case(word);
            let own = definition.group();
            let is_group = group.is_empty()
                || group == own
                || group
                    .split_once('.')
                    .is_some_and(|(version, rest)| rest == own && definition.version(version).is_some());
            is_named && is_group
        })
    }

    /// Whether there are no CRDs.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Describes the conflict if another established CRD of the group already uses one of these names.
    pub fn name_conflict(
        &self,
        name: &str,
        group: &str,
        names: &CustomResourceDefinitionNames,
    ) -> Option<String> {
        let others = self
            .established()
            .filter(|other| other.name() != name && other.group() == group);
        for other in others {
            let theirs = other.names();
            let words = |names: &CustomResourceDefinitionNames| {
                let mut words = vec![names.plural.clone(), singular(names)];
                words.extend(names.short_names.iter().cloned());
                words
            };
            let taken = words(theirs);
            if let Some(word) = words(names).into_iter().find(|word| taken.contains(word)) {
                return Some(format!("{word} is in use by {}", other.name()));
            }
            if [&names.kind, &list_kind(names)].contains(&&theirs.kind) || list_kind(theirs) == names.kind {
                return Some(format!("{} is in use by {}", names.kind, other.name()));
            }
        }
        None
    }
}
