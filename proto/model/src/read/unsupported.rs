//! Fields of Kubernetes that we do not have yet: which of them ask for nothing, and what to do about the others. Here are those of
//! pods and of all kinds; those of one kind stand behind its messages in the schema, as `(nothing)`.

use super::Position;
use super::scalar::{self, Plain};
use super::tree::{Entry, Node, Value};
use crate::schema;
use crate::text::shown;

/// Fields that we do not have yet and that are lists in Kubernetes: an empty one says nothing. Elsewhere it is a mistake.
const LISTS: [&str; 10] = [
    "claims",
    "finalizers",
    "managedFields",
    "podCIDRs",
    "readinessGates",
    "resourceClaims",
    "resourceClaimStatuses",
    "restartPolicyRules",
    "schedulingGates",
    "volumeDevices",
];

/// The same of those that are mappings: `overhead: {}` is what templates make of a value that nobody set.
const MAPS: [&str; 2] = ["overhead", "resources"];

/// Fields that we do not have yet, with the values that ask for what happens anyway: Kubernetes and its tools write their
/// defaults out. An empty text is no value where Kubernetes has a plain text.
const DEFAULTS: [(&str, &[&str]); 4] = [
    ("collisionCount", &["0"]),
    ("finalizers", &["kubernetes"]),
    ("schedulerName", &["", "default-scheduler"]),
    ("terminatingReplicas", &["0"]),
];

/// What to do about a field that we do not have yet, where that is not to remove it.
const INSTEAD: [(&str, &str); 4] = [
    ("resources", "write them in each container"),
    (
        "restartPolicy",
        "write it beside containers, where it is for all of them",
    ),
    ("serviceAccount", "write serviceAccountName"),
    (
        "tcpSocket",
        "write exec, httpGet or sleep; Kubernetes takes it in a hook and never carries it out",
    ),
];

/// A field and the words that it may have; no words: any text or number.
type Field = (&'static str, &'static [&'static str]);

/// Fields that we do not have yet and whose objects may ask for nothing: what stands in them. What is misspelled there is told
/// as such, since without it the object would be taken.
const PARTS: [(&str, &[Field]); 1] = [("os", &[("name", &["linux", "windows"])])];

/// Shorter words are too near to each other for a hint.
const HINT_MIN: usize = 4;

/// Most items of a list that asks for nothing. No pod has more, and each alias of the list would be looked through again.
const ITEMS_MAX: usize = 256;

/// Where such a field stands.
pub(super) struct Place<'a> {
    /// It and the fields beside it.
    pub(super) entries: &'a [Entry],
    /// Name of the message that they are fields of.
    pub(super) message: &'a str,
    /// Path of that message.
    pub(super) path: &'a str,
    /// That of the pod.
    pub(super) restart_policy: &'a str,
}

impl Place<'_> {
    fn is_status(&self) -> bool {
        self.path == "status" || self.path.starts_with("status.")
    }
}

/// Returns the field that an entry sets. `serviceAccount` is a deprecated alias that applies only if `serviceAccountName` is empty
/// (Kubernetes, pkg/apis/core/v1/conversion.go). The entry that does not apply gets the alias' name, which is no field.
pub(super) fn present_name<'n>(entry: &'n Entry, entries: &[Entry], message: &str) -> &'n str {
    let has = |key: &str| entries.iter().any(|entry| entry.key == key);
    let is_empty = |key| text(entries, key).is_none_or(str::is_empty);
    let alias_applies =
        || !has("serviceAccountName") || is_empty("serviceAccountName") && !is_empty("serviceAccount");
    match (message, entry.key.as_str()) {
        ("PodSpec", "serviceAccount") if alias_applies() => "serviceAccountName",
        ("PodSpec", "serviceAccountName") if alias_applies() => "serviceAccount",
        (_, key) => key,
    }
}

/// Whether a path leads to an init container.
pub(super) fn is_init_container(path: &str) -> bool {
    let step = path.rsplit('.').next();
    step.is_some_and(|step| step.starts_with("initContainers["))
}

/// A reason against a field or something in it.
pub(super) struct Reason {
    pub(super) at: Position,
    /// The way there from the message.
    pub(super) step: String,
    pub(super) message: String,
}

/// Why a field that we do not have is refused; none where it asks for nothing.
pub(super) fn refusals(entry: &Entry, place: &Place) -> Vec<Reason> {
    let mut reasons = match place.is_status() {
        true => Vec::new(),
        false => misspelled(entry),
    };
    if !says_nothing(entry, place) {
        reasons.push(Reason {
            at: entry.at,
            step: entry.key.clone(),
            message: instead(entry, place),
        });
    }
    reasons
}

/// What to do about a field that is refused.
fn instead(entry: &Entry, place: &Place) -> String {
    let instead = INSTEAD.iter().find(|(name, _)| *name == entry.key);
    let what = match instead {
        Some((_, what)) => *what,
        // Without its source it would be an empty directory.
        None if place.message == "Volume" => "remove the volume and its mounts",
        None => "remove it",
    };
    let word = text(place.entries, &entry.key).filter(|word| word.len() >= HINT_MIN);
    let near = word.and_then(|word| schema::nearest(word, defaults(place.message, &entry.key)));
    format!("not supported yet: {what}{}", schema::hint(near.as_deref()))
}

/// The values of a field that ask for what happens anyway.
fn defaults(message: &str, field: &str) -> impl Iterator<Item = &'static str> + use<> {
    let shared = DEFAULTS.iter().find(|(name, _)| *name == field);
    let own = schema::nothing(message, field).map_or(&[][..], |own| own.values);
    let shared = shared.map_or(&[][..], |(_, values)| *values);
    shared.iter().copied().chain(own.iter().copied())
}

fn is_list(message: &str, field: &str) -> bool {
    LISTS.contains(&field) || schema::nothing(message, field).is_some_and(|own| own.is_list)
}

/// What is misspelled in an object that may ask for nothing.
fn misspelled(entry: &Entry) -> Vec<Reason> {
    let Some((key, fields)) = PARTS.iter().find(|(name, _)| *name == entry.key) else {
        return Vec::new();
    };
    misspelled_in(&entry.value, key, fields)
}

fn misspelled_in(node: &Node, path: &str, fields: &[Field]) -> Vec<Reason> {
    let Value::Map(entries) = &node.value else {
        return Vec::new();
    };
    let wrong = entries.iter().filter_map(|entry| {
        let Some((name, words)) = fields.iter().find(|(name, _)| *name == entry.key) else {
            let near = schema::nearest(&entry.key, fields.iter().map(|(name, _)| *name));
            return Some(Reason {
                at: entry.at,
                step: format!("{path}.{}", shown(&entry.key)),
                message: format!("unknown field{}", schema::hint(near.as_deref())),
            });
        };
        let word = text(entries, name).filter(|_| !words.is_empty())?;
        Some(Reason {
            at: entry.value.at,
            step: format!("{path}.{name}"),
            message: schema::one_of(word, words).err()?,
        })
    });
    wrong.take(fields.len()).collect()
}

/// Templates write `readinessGates: []` and `overhead: null`, Kubernetes its defaults; and some fields speak of what is not here.
fn says_nothing(entry: &Entry, place: &Place) -> bool {
    let key = entry.key.as_str();
    let is_default = |node: &Node| match &node.value {
        // A text may have quotes, a number or a boolean may not.
        Value::Scalar { text, plain } if *plain || text.is_empty() || scalar::plain(text) == Plain::Text => {
            defaults(place.message, key).any(|value| value == text)
        }
        _ => false,
    };
    match &entry.value.value {
        _ if entry.value.is_null() => true,
        // Kubernetes' own notes about the object that was read from it.
        _ if matches!(key, "managedFields" | "selfLink") => true,
        // What was observed elsewhere asks for nothing.
        _ if place.is_status() => true,
        // Kubernetes writes the address in both.
        Value::List(items) if key == "clusterIPs" => {
            let address = text(place.entries, "clusterIP");
            items.len() <= ITEMS_MAX
                && items
                    .iter()
                    .all(|item| single(item).is_some_and(|text| Some(text) == address))
        }
        Value::List(items) => {
            is_list(place.message, key)
                && items.len() <= ITEMS_MAX
                && items.iter().all(|item| is_default(item))
        }
        Value::Map(fields) if fields.is_empty() => MAPS.contains(&key),
        // Up to which size a volume is taken or made: here it is as large as was asked for.
        Value::Map(fields) if key == "limits" && place.message == "VolumeResources" => {
            fields.len() == 1 && fields[0].key == "storage"
        }
        Value::Map(_) if is_misspelled(&entry.value, key) => true,
        // All nodes are.
        Value::Map(fields) if key == "os" => fields.len() == 1 && text(fields, "name") == Some("linux"),
        // `present_name` has chosen the other entry of this pair.
        Value::Scalar { .. } if matches!(key, "serviceAccount" | "serviceAccountName") => true,
        Value::Scalar { text: policy, .. } if key == "restartPolicy" => policy == place.restart_policy,
        _ => !is_list(place.message, key) && is_default(&entry.value),
    }
}

fn is_misspelled(node: &Node, key: &str) -> bool {
    let part = PARTS.iter().find(|(name, _)| *name == key);
    part.is_some_and(|(_, fields)| !misspelled_in(node, "", fields).is_empty())
}

/// The single value of a field, if it has one.
pub(super) fn text<'n>(entries: &'n [Entry], key: &str) -> Option<&'n str> {
    let entry = entries.iter().find(|entry| entry.key == key)?;
    single(&entry.value)
}

fn single(node: &Node) -> Option<&str> {
    match &node.value {
        Value::Scalar { text, .. } if !node.is_null() => Some(text.as_str()),
        _ => None,
    }
}
