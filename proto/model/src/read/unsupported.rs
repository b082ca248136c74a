//! Handles Kubernetes fields that are not supported yet: accepts values that have no effect, and explains how to replace the others.
//!
//! The tables here cover pods and fields that all kinds share. Kind-specific fields are declared in the schema with the `(nothing)` option.

use super::Position;
use super::scalar::{self, ScalarType};
use super::tree::{Entry, Node, Value};
use crate::schema;
use crate::text::excerpt;

/// The start of the error for an unsupported field.
pub(super) const NOT_SUPPORTED: &str = "not supported yet";

/// Unsupported fields that are lists in Kubernetes, where an empty list has no effect. For any other field a list is an error.
const LIST_FIELDS: [&str; 3] = ["claims", "finalizers", "resourceClaimStatuses"];

/// Unsupported fields that are mappings. Helm templates render an unset value as `resources: {}`.
const MAP_FIELDS: [&str; 1] = ["resources"];

/// Unsupported fields and their values that match Bulkhead's behaviour. They are accepted because Kubernetes and its tools write defaults
/// explicitly. An empty string counts as unset where Kubernetes' field is not a pointer.
const DEFAULTS: [(&str, &[&str]); 2] = [("collisionCount", &["0"]), ("finalizers", &["kubernetes"])];

/// The advice for unsupported fields that should be replaced instead of removed.
const REPLACEMENTS: [(&str, &str); 3] = [
    ("resources", "write them in each container"),
    ("serviceAccount", "write serviceAccountName"),
    (
        "tcpSocket",
        "write exec, httpGet or sleep; Kubernetes accepts it in a hook but never executes it",
    ),
];

/// A field and its allowed values. An empty list allows any scalar.
type Field = (&'static str, &'static [&'static str]);

/// Unsupported object fields that may have no effect, with their subfields. A misspelling in them is reported as such, because the
/// corrected object would be accepted.
const OBJECT_FIELDS: [(&str, &[Field]); 1] = [("os", &[("name", &["linux", "windows"])])];

/// Minimum length of a value that gets a suggestion. Shorter values are too similar to each other.
const HINT_MIN: usize = 4;

/// Maximum length of a list that is accepted as having no effect. No real pod has more items, and every alias of the list is scanned again.
const ITEMS_MAX: usize = 256;

/// The context of an unsupported field.
pub(super) struct FieldContext<'a> {
    /// The field's entry and its siblings.
    pub(super) entries: &'a [Entry],
    /// The name of the enclosing message.
    pub(super) message: &'a str,
    /// The path of the enclosing message.
    pub(super) path: &'a str,
}

impl FieldContext<'_> {
    fn is_status(&self) -> bool {
        self.path == "status" || self.path.starts_with("status.")
    }
}

/// Returns the name of the field that an entry sets. `serviceAccount` is a deprecated alias that applies only if `serviceAccountName` is
/// empty (Kubernetes, pkg/apis/core/v1/conversion.go). For the entry that does not apply, this returns `serviceAccount`, which is not in
/// the schema, so that entry is ignored.
pub(super) fn effective_field_name<'n>(entry: &'n Entry, entries: &[Entry], message: &str) -> &'n str {
    let has = |key: &str| entries.iter().any(|entry| entry.key == key);
    let is_empty = |key| scalar_field(entries, key).is_none_or(str::is_empty);
    let alias_applies =
        || !has("serviceAccountName") || is_empty("serviceAccountName") && !is_empty("serviceAccount");
    match (message, entry.key.as_str()) {
        ("PodSpec", "serviceAccount") if alias_applies() => "serviceAccountName",
        ("PodSpec", "serviceAccountName") if alias_applies() => "serviceAccount",
        (_, key) => key,
    }
}

/// An error in an unsupported field or one of its subfields.
pub(super) struct FieldProblem {
    pub(super) at: Position,
    /// The path relative to the enclosing message.
    pub(super) relative_path: String,
    pub(super) message: String,
}

/// Returns the errors for an unsupported field. There are none if its value has no effect.
pub(super) fn find_problems(entry: &Entry, place: &FieldContext) -> Vec<FieldProblem> {
    let mut reasons = match place.is_status() {
        true => Vec::new(),
        false => find_misspellings(entry),
    };
    if !is_no_op(entry, place) {
        reasons.push(FieldProblem {
            at: entry.position,
            relative_path: entry.key.clone(),
            message: unsupported_message(entry, place),
        });
    }
    reasons
}

/// Builds the error message, with advice, for an unsupported field.
fn unsupported_message(entry: &Entry, place: &FieldContext) -> String {
    let instead = REPLACEMENTS.iter().find(|(name, _)| *name == entry.key);
    let what = match instead {
        Some((_, what)) => *what,
        // Removing only the source would turn the volume into an `emptyDir`.
        None if place.message == "Volume" => "remove the volume and its mounts",
        None => "remove it",
    };
    let word = scalar_field(place.entries, &entry.key).filter(|word| word.len() >= HINT_MIN);
    let near = word.and_then(|word| schema::closest_name(word, no_op_values(place.message, &entry.key)));
    format!("{NOT_SUPPORTED}: {what}{}", schema::did_you_mean(near.as_deref()))
}

/// Returns the values of a field that have no effect.
fn no_op_values(message: &str, field: &str) -> impl Iterator<Item = &'static str> + use<> {
    let shared = DEFAULTS.iter().find(|(name, _)| *name == field);
    let own = schema::no_op_values(message, field).map_or(&[][..], |own| own.values);
    let shared = shared.map_or(&[][..], |(_, values)| *values);
    shared.iter().copied().chain(own.iter().copied())
}

fn is_list(message: &str, field: &str) -> bool {
    LIST_FIELDS.contains(&field) || schema::no_op_values(message, field).is_some_and(|own| own.is_list)
}

/// Finds misspellings in an unsupported object that would otherwise be accepted.
fn find_misspellings(entry: &Entry) -> Vec<FieldProblem> {
    let Some((key, fields)) = OBJECT_FIELDS.iter().find(|(name, _)| *name == entry.key) else {
        return Vec::new();
    };
    find_misspellings_in(&entry.value, key, fields)
}

fn find_misspellings_in(node: &Node, path: &str, fields: &[Field]) -> Vec<FieldProblem> {
    let Value::Map(entries) = &node.value else {
        return Vec::new();
    };
    let wrong = entries.iter().filter_map(|entry| {
        let Some((name, words)) = fields.iter().find(|(name, _)| *name == entry.key) else {
            let near = schema::closest_name(&entry.key, fields.iter().map(|(name, _)| *name));
            return Some(FieldProblem {
                at: entry.position,
                relative_path: format!("{path}.{}", excerpt(&entry.key)),
                message: format!("unknown field{}", schema::did_you_mean(near.as_deref())),
            });
        };
        let word = scalar_field(entries, name).filter(|_| !words.is_empty())?;
        Some(FieldProblem {
            at: entry.value.position,
            relative_path: format!("{path}.{name}"),
            message: schema::one_of(word, words).err()?,
        })
    });
    wrong.take(fields.len()).collect()
}

/// Whether the entry has no effect. Helm templates render `claims: []` and `resources: null`, Kubernetes writes its defaults, and
/// some fields are irrelevant to Bulkhead.
fn is_no_op(entry: &Entry, place: &FieldContext) -> bool {
    let key = entry.key.as_str();
    let is_default = |node: &Node| match &node.value {
        // A string may be quoted, but a number or boolean may not.
        Value::Scalar { text, plain }
            if *plain || text.is_empty() || scalar::resolve_type(text) == ScalarType::Text =>
        {
            no_op_values(place.message, key).any(|value| value == text)
        }
        _ => false,
    };
    match &entry.value.value {
        _ if entry.value.is_null() => true,
        // Kubernetes' bookkeeping in an exported object.
        _ if key == "selfLink" => true,
        // A status that was exported from another cluster has no effect.
        _ if place.is_status() => true,
        // Kubernetes repeats `clusterIP` and `podCIDR` in these lists.
        Value::List(items) if matches!(key, "clusterIPs" | "podCIDRs") => {
            let address = scalar_field(place.entries, key.trim_end_matches('s'));
            items.len() <= ITEMS_MAX
                && items
                    .iter()
                    .all(|item| as_scalar(item).is_some_and(|text| Some(text) == address))
        }
        Value::List(items) => {
            is_list(place.message, key)
                && items.len() <= ITEMS_MAX
                && items.iter().all(|item| is_default(item))
        }
        Value::Map(fields) if fields.is_empty() => MAP_FIELDS.contains(&key),
        // `limits.storage` is an upper bound for the volume's size. It has no effect, because Bulkhead provisions exactly the requested
        // size.
        Value::Map(fields) if key == "limits" && place.message == "VolumeResources" => {
            fields.len() == 1 && fields[0].key == "storage"
        }
        Value::Map(_) if is_misspelled(&entry.value, key) => true,
        // `effective_field_name` has chosen the other entry of this pair.
        Value::Scalar { .. } if matches!(key, "serviceAccount" | "serviceAccountName") => true,
        _ => !is_list(place.message, key) && is_default(&entry.value),
    }
}

fn is_misspelled(node: &Node, key: &str) -> bool {
    let part = OBJECT_FIELDS.iter().find(|(name, _)| *name == key);
    part.is_some_and(|(_, fields)| !find_misspellings_in(node, "", fields).is_empty())
}

/// Returns the value of a field if it is a non-null scalar.
pub(super) fn scalar_field<'n>(entries: &'n [Entry], key: &str) -> Option<&'n str> {
    let entry = entries.iter().find(|entry| entry.key == key)?;
    as_scalar(&entry.value)
}

fn as_scalar(node: &Node) -> Option<&str> {
    match &node.value {
        Value::Scalar { text, .. } if !node.is_null() => Some(text.as_str()),
        _ => None,
    }
}
