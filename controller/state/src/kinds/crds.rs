//! CustomResourceDefinitions: their index, name conflicts and custom resources.

use model::crd::{self, Definition, Definitions, ESTABLISHED, NAMES_ACCEPTED};
use model::{Kind, object};
use proto::Timestamp;
use proto::v1::object::Object as Any;
use proto::v1::{Condition, Object};

use crate::fields::conditions;
use crate::key::ObjectKey;
use crate::record::Record;
use crate::store::State;

/// Updates the index after an object was created, changed or removed.
pub(crate) fn update_index(definitions: &mut Definitions, key: &ObjectKey, new: Option<&Record>) {
    if key.kind != Kind::CustomResourceDefinition {
        return;
    }
    let definition = match new {
        Some(Record::Whole(object)) => Definition::new(object.clone()),
        _ => None,
    };
    definitions.put(key.name(), definition);
}

/// Sets the `NamesAccepted` and `Established` conditions of a CRD that is being written.
pub(crate) fn accept_names(state: &State, object: &mut Object, time: &Timestamp) {
    let name = object::meta(object).name.clone();
    let Some(Any::CustomResourceDefinition(definition)) = &mut object.object else {
        return;
    };
    let Some(spec) = &definition.spec else { return };
    let names = spec.names.clone().unwrap_or_default();
    let conflict = state.definitions().name_conflict(&name, &spec.group, &names);
    let condition = |kind: &str, reasons: [&str; 2], message: &str| Condition {
        r#type: kind.to_owned(),
        status: if conflict.is_none() { "True" } else { "False" }.to_owned(),
        reason: reasons[usize::from(conflict.is_some())].to_owned(),
        message: conflict.clone().unwrap_or_else(|| message.to_owned()),
        ..Condition::default()
    };
    // Reasons and messages as in Kubernetes (apiextensions-apiserver, pkg/controller/{status,establish}).
    let new = [
        condition(
            NAMES_ACCEPTED,
            ["NoConflicts", "NameConflict"],
            "no conflicts found",
        ),
        condition(
            ESTABLISHED,
            ["InitialNamesAccepted", "NotAccepted"],
            "the initial names have been accepted",
        ),
    ];
    let stored = spec.versions.iter().find(|version| version.storage);
    let status = definition.status.get_or_insert_default();
    status.conditions = conditions::merge(&status.conditions, &new, time);
    if conflict.is_none() {
        status.accepted_names = Some(names);
    }
    if let Some(version) = stored.filter(|version| !status.stored_versions.contains(&version.name)) {
        status.stored_versions.push(version.name.clone());
    }
}

/// Returns the updated CRDs whose name conflicts have been resolved.
pub(crate) fn resolve_name_conflicts(state: &State, time: &Timestamp) -> Vec<(ObjectKey, Object)> {
    let all = state.entries(Kind::CustomResourceDefinition, None, None);
    let waiting = all.filter(|(key, _)| {
        let definition = state.definitions().get(key.name());
        definition.is_some_and(|definition| !definition.is_established())
    });
    let accepted = waiting.filter_map(|(key, record)| {
        let before = record.object(key);
        let mut object = before.clone();
        accept_names(state, &mut object, time);
        (object != before).then(|| (key.clone(), object))
    });
    accepted.collect()
}

impl State {
    /// Returns all CustomResourceDefinitions.
    pub fn definitions(&self) -> &Definitions {
        &self.indices.definitions
    }

    /// Returns the custom resources of a CRD.
    pub fn custom_resources_of<'a>(
        &'a self,
        definition: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Record)> + 'a {
        let kinds = Kind::ALL.into_iter().filter(|kind| kind.is_custom());
        let all = kinds.flat_map(|kind| self.entries(kind, None, None));
        all.filter(move |(key, _)| crd::split_name(key.name()).0 == definition)
    }

    /// Returns why a custom resource cannot be created, if its CRD is missing or terminating.
    pub(crate) fn missing_crd_error(&self, key: &ObjectKey) -> Option<String> {
        let name = crd::split_name(key.name()).0;
        match self.definitions().get(name) {
            Some(definition) if definition.is_terminating() => Some(format!(
                "the CustomResourceDefinition {name} is being deleted; nothing new can be created of it"
            )),
            Some(definition) if definition.is_established() && definition.kind() == key.kind => None,
            _ => Some(format!("there is no CustomResourceDefinition {name} for {key}")),
        }
    }
}
