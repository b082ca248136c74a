//! A shortcut for the most frequent write: one manager writes a whole ConfigMap. It reads only the keys, and builds no JSON tree. The result
//! equals that of the general code, which a property test checks.

use std::collections::BTreeMap;

use proto::v1::{ConfigMap, ManagedFieldsEntry, Object};

use super::entries::{Manager, Operation};
use super::field_set::{FIELD, append_key};
use super::handover::LAST_APPLIED;
use super::{BYTES_MAX, Subresource, Write};
use crate::{Kind, object};

impl Write<'_> {
    /// Returns the entries after a write that replaces the stored ConfigMap with `new`, or `None` if the shortcut does not apply.
    pub(super) fn config_map_entries(
        &self,
        new: &Object,
        operation: Operation,
    ) -> Option<Vec<ManagedFieldsEntry>> {
        let new = object::of::<ConfigMap>(new)?;
        let fields = serialize_fields(new, operation)?;
        let manager = || {
            Manager::new(
                self.manager,
                operation,
                Kind::ConfigMap.api_version(),
                Subresource::None,
            )
        };
        let Some(live) = self.live else {
            return Some(vec![manager().into_entry(Some(self.seconds()), fields)]);
        };
        let [entry] = object::meta(live).managed_fields.as_slice() else {
            return None;
        };
        let old = object::of::<ConfigMap>(live)?;
        let (before, after) = (old.metadata.as_ref()?, new.metadata.as_ref()?);
        let has_same_keys = old.data.keys().eq(new.data.keys())
            && old.binary_data.keys().eq(new.binary_data.keys())
            && before.labels.keys().eq(after.labels.keys())
            && before.annotations.keys().eq(after.annotations.keys());
        let is_sole_owner = entry.manager == self.manager
            && entry.operation == operation.as_str()
            && entry.api_version == Kind::ConfigMap.api_version()
            && entry.fields_v1.as_ref()?.text == fields;
        if !(has_same_keys && is_sole_owner && is_plain(old)) {
            return None;
        }
        let is_unchanged = (&old.data, &old.binary_data, &before.labels, &before.annotations)
            == (&new.data, &new.binary_data, &after.labels, &after.annotations);
        Some(vec![match is_unchanged || entry.time == Some(self.seconds()) {
            true => entry.clone(),
            false => manager().into_entry(Some(self.seconds()), fields),
        }])
    }
}

/// Whether the ConfigMap has only data, labels and annotations, and does not come from `kubectl apply`.
fn is_plain(map: &ConfigMap) -> bool {
    map.immutable.is_none()
        && map.metadata.as_ref().is_some_and(|meta| {
            meta.owner_references.is_empty()
                && meta.finalizers.is_empty()
                && meta.generate_name.is_empty()
                && !meta.annotations.contains_key(LAST_APPLIED)
        })
}

fn serialize_fields(map: &ConfigMap, operation: Operation) -> Option<String> {
    let meta = map.metadata.as_ref().filter(|_| is_plain(map))?;
    let mut text = String::with_capacity(64);
    text.push('{');
    append_map("binaryData", &map.binary_data, operation, &mut text);
    append_map("data", &map.data, operation, &mut text);
    if !(meta.annotations.is_empty() && meta.labels.is_empty()) {
        text.push_str(r#""f:metadata":{"#);
        append_map("annotations", &meta.annotations, operation, &mut text);
        append_map("labels", &meta.labels, operation, &mut text);
        close(&mut text);
        text.push(',');
    }
    close(&mut text);
    // The general code handles an empty set and the size limit.
    (3..BYTES_MAX / 2).contains(&text.len()).then_some(text)
}

/// Appends the keys of a map, followed by a comma. An update also owns the map itself, because it created the map.
fn append_map<V>(name: &str, map: &BTreeMap<String, V>, operation: Operation, text: &mut String) {
    if map.is_empty() {
        return;
    }
    append_key(FIELD, name, text);
    text.push_str(match operation {
        Operation::Apply => "{",
        Operation::Update => r#"{".":{},"#,
    });
    for key in map.keys() {
        append_key(FIELD, key, text);
        text.push_str("{},");
    }
    close(text);
    text.push(',');
}

/// Closes a JSON object.
fn close(text: &mut String) {
    if text.ends_with(',') {
        text.pop();
    }
    text.push('}');
}
