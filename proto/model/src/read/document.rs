//! Reads one document: determines its kind, expands lists, and builds, defaults and validates the object.

use std::rc::Rc;

use proto::v1::Object;
use proto::v1::object::Object as Any;

use super::tree::{Entry, Node, Value};
use super::walk::{self, Walker};
use super::{
    DEPTH_MAX, ERRORS_MAX, Manifest, Position, Reader, Source, Validation, manifest_error, nearest_position,
    parent,
};
use crate::kinds::{horizontal_pod_autoscaler, job, service};
use crate::validate::FieldError;
use crate::{Kind, KindError, client_view, default, object, schema, text, validate};

/// The fields that a list document may have.
pub(super) const LIST_FIELDS: [&str; 4] = ["apiVersion", "kind", "metadata", "items"];
/// Maximum number of keys to search for a misspelled field.
const KEYS_MAX: usize = 64;

impl Reader<'_> {
    pub(super) fn read_document(&mut self, root: &Rc<Node>) {
        self.read_item(root, DEPTH_MAX, None);
    }

    fn add_error(&mut self, at: Position, path: &str, message: impl Into<String>) {
        self.errors
            .push(manifest_error(self.file, at, path, message.into()));
    }

    /// Skips or rejects an object of an unsupported kind.
    fn skip_unsupported(&mut self, at: Position, why: &str) {
        match &mut self.skipped {
            Some(left_out) => left_out.push(manifest_error(self.file, at, "kind", why.to_owned())),
            None => {
                let message = format!(
                    "{why}; take this object out to apply the rest, as `ctl apply --skip-unsupported` does"
                );
                self.add_error(at, "kind", message);
            }
        }
    }

    /// Reads an object or a list. `levels` is the remaining nesting depth for lists. `of` is the default apiVersion and kind for
    /// the items of a typed list such as `PodList`.
    pub(super) fn read_item(&mut self, root: &Rc<Node>, levels: usize, of: Option<(&str, &str)>) {
        if !matches!(root.value, Value::Map(_)) {
            let message = format!(
                "an object is a mapping with apiVersion, kind and metadata; this is {}",
                root.describe_type()
            );
            return self.add_error(root.position, "", message);
        }
        let is_absent = |name| walk::find_entry(root, name).is_none();
        let (kind, api_version) = match of.filter(|_| is_absent("kind") && is_absent("apiVersion")) {
            Some((api_version, kind)) => (
                Some((kind.to_owned(), root.position)),
                Some((api_version.to_owned(), root.position)),
            ),
            None => (self.type_field(root, "kind"), self.type_field(root, "apiVersion")),
        };
        let (Some((kind, kind_at)), Some((api_version, version_at))) = (kind, api_version) else {
            return;
        };
        // Accept `List`, and typed lists such as `PodList`, which list requests return.
        let listed = kind.strip_suffix("List").filter(|listed| {
            let mut kinds = Kind::ALL.iter();
            kinds.any(|ours| ours.as_str() == *listed && ours.api_version() == api_version)
        });
        if (kind == "List" || listed.is_some()) && levels > 0 {
            return self.read_list(root, levels - 1, listed.map(|kind| (api_version.as_str(), kind)));
        }
        let found = Kind::from_manifest(&api_version, &kind);
        let may_be_custom = found.as_ref().map_or(true, |kind| kind.is_replaceable());
        if may_be_custom && let Some(definition) = self.find_definition(&api_version, &kind) {
            let version = api_version.split_once('/').map_or("", |(_, version)| version);
            if let Some(version) = definition.version(version) {
                self.read_custom_resource(root, &version);
            }
            return;
        }
        match found {
            Ok(kind) => self.read_object(root, kind),
            Err(error @ KindError::Version { .. }) => {
                self.add_error(version_at, "apiVersion", error.to_string())
            }
            Err(KindError::Unsupported { kind }) => {
                self.skip_unsupported(kind_at, &format!("{kind} is not supported yet"));
            }
            // Probably a custom resource, as in many Helm charts. A misspelled kind would have a suggestion.
            Err(error @ KindError::Unknown { suggestion: None, .. }) => {
                self.skip_unsupported(kind_at, &error.to_string());
            }
            Err(error) => self.add_error(kind_at, "kind", error.to_string()),
        }
    }

    /// Returns `kind` or `apiVersion` with its position. Reports an error if it is missing or empty.
    fn type_field(&mut self, root: &Rc<Node>, name: &str) -> Option<(String, Position)> {
        match walk::find_entry(root, name).map(|entry| &entry.value) {
            Some(node) if !node.is_null() => match &node.value {
                Value::Scalar { text, .. } if !text.is_empty() => return Some((text.clone(), node.position)),
                _ => self.add_error(node.position, name, "must be a string"),
            },
            _ => {
                // Errors beyond the limit are only counted, so skip the search for a hint.
                let is_reported = self.errors.errors.len() < ERRORS_MAX;
                match is_reported.then(|| find_misspelled_key(root, name)).flatten() {
                    Some(entry) => {
                        let message = format!("is missing; is `{}` meant?", text::excerpt(&entry.key));
                        self.add_error(entry.position, name, message);
                    }
                    None => {
                        let kind =
                            walk::find_entry(root, "kind").and_then(|entry| match &entry.value.value {
                                Value::Scalar { text, .. } => {
                                    Kind::ALL.iter().find(|kind| kind.as_str() == text)
                                }
                                _ => None,
                            });
                        let message = match kind {
                            Some(kind) => {
                                format!("is missing; a {} has {}", kind.as_str(), kind.api_version())
                            }
                            None => "is missing".to_owned(),
                        };
                        self.add_error(root.position, name, message);
                    }
                }
            }
        }
        None
    }

    fn read_list(&mut self, root: &Rc<Node>, levels: usize, of: Option<(&str, &str)>) {
        let Value::Map(entries) = &root.value else { return };
        for entry in entries {
            if !LIST_FIELDS.contains(&entry.key.as_str()) {
                let hint = schema::did_you_mean(schema::closest_name(&entry.key, LIST_FIELDS).as_deref());
                self.add_error(entry.position, &entry.key, format!("unknown field{hint}"));
            }
        }
        match walk::find_entry(root, "items").map(|entry| &entry.value) {
            None => self.add_error(root.position, "items", "is missing"),
            Some(node) if node.is_null() => {}
            Some(node) => match &node.value {
                Value::List(items) => items.iter().for_each(|item| self.read_item(item, levels, of)),
                _ => self.add_error(
                    node.position,
                    "items",
                    format!("must be a list, is {}", node.describe_type()),
                ),
            },
        }
    }

    pub(super) fn read_object(&mut self, root: &Rc<Node>, kind: Kind) {
        let inner = schema::MessageInfo::get(&kind.message_name());
        let mut walk = Walker::new(inner, &self.errors);
        walk.source = self.source;
        let message = walk.read_message(root, inner);
        let (spellings, dropped) = (walk.spellings, walk.dropped);
        let (positions, parse_errors, empty) = (walk.positions, walk.errors, walk.empty);
        for (at, path, message) in &parse_errors {
            self.errors
                .push(manifest_error(self.file, *at, path, message.clone()));
        }
        let Some(message) = message else { return };
        if let Err(cause) = crate::encoding::precheck::check_object(&kind.message_name(), &message) {
            return self.add_error(root.position, "", cause.to_string());
        }
        let mut object = schema::decode_object(&message, kind);
        horizontal_pod_autoscaler::convert_to_v2(&mut object);
        job::remove_generated_selector(&mut object);
        client_view::remove_generated_job_labels(&mut object);
        match (self.source, self.rules) {
            (Source::Client(_), _) => remove_default_rolling_update(&mut object),
            // The text of `ctl edit` lacks this bookkeeping, and an exported manifest has that of another object.
            (Source::File, Validation::Update(before)) => {
                client_view::copy_spellings(&mut object, before);
                let managers = &object::meta(before).managed_fields;
                object::meta_mut(&mut object).managed_fields.clone_from(managers);
            }
            (Source::File, _) if !object::meta(&object).managed_fields.is_empty() => {
                object::meta_mut(&mut object).managed_fields.clear();
            }
            (Source::File, _) => {}
        }
        if !kind.namespaced() {
            // Clear the namespace of a cluster-scoped object, as Kubernetes does. Tools set it on every object, including the Namespace
            // itself.
            object::meta_mut(&mut object).namespace.clear();
        }
        for error in self.validate(&object) {
            // Suppress follow-up errors. A field that was rejected above now appears to be missing, and so does the sibling that
            // a misspelled name was meant to be.
            let around = parent(&error.path);
            let missing = error.message.contains("required");
            let is_follow_up = parse_errors.iter().take(ERRORS_MAX).any(|(_, path, _)| {
                is_at_or_below(&error.path, path)
                    || missing && !around.is_empty() && is_at_or_below(path, around)
            });
            if !is_follow_up {
                let at = nearest_position(&positions, &error.path).unwrap_or(root.position);
                self.add_error(at, &error.path, error.message);
            }
        }
        if self.source != Source::File {
            client_view::mark_written(&mut object, spellings);
        }
        self.manifests.push(Manifest {
            object,
            file: self.file.to_owned(),
            line: root.position.line,
            empty,
            dropped,
            positions,
        });
    }

    /// Validates a defaulted copy of the object, as the server will.
    fn validate(&self, object: &Object) -> Vec<FieldError> {
        let before = match self.rules {
            Validation::None => return Vec::new(),
            Validation::Full => None,
            Validation::Update(before) => Some(before),
        };
        // An edited file has the implied values of the previous object, which the server will compute again.
        let edited = before.filter(|_| self.source == Source::File);
        let redone = edited.and_then(|before| client_view::redo_edit(object, before));
        let mut defaulted = redone.unwrap_or_else(|| object.clone());
        default::apply_defaults(&mut defaulted);
        let Some(before) = before else {
            return validate::object(&defaulted);
        };
        // Carry over or clear a Service's allocated values, as the server will. Otherwise the node ports of the old type would make the new
        // type invalid.
        if let (Some(Any::Service(new)), Some(old)) = (&mut defaulted.object, object::of(before)) {
            service::carry_over_allocations(new, old);
        }
        validate::new_errors(before, &defaulted)
    }
}

/// Removes the `rollingUpdate` that the view of a StatefulSet has by default, if the client has only changed the type to OnDelete.
fn remove_default_rolling_update(object: &mut Object) {
    if let Some(Any::StatefulSet(set)) = &mut object.object
        && let Some(strategy) = set.spec.as_mut().and_then(|spec| spec.update_strategy.as_mut())
        && strategy.r#type == "OnDelete"
    {
        strategy.rolling_update.take_if(|it| *it == Default::default());
    }
}

/// Finds a key that resembles `name`. Searches only the first keys and skips long ones, since a real object has few keys and a
/// typo adds few characters.
fn find_misspelled_key<'n>(root: &'n Node, name: &str) -> Option<&'n Entry> {
    let Value::Map(entries) = &root.value else {
        return None;
    };
    let first = entries.iter().take(KEYS_MAX);
    let others: Vec<&Entry> = first
        .filter(|entry| entry.key != name && entry.key.len() < 2 * name.len())
        .collect();
    let nearest = schema::closest_name(name, others.iter().map(|entry| entry.key.as_str()))?;
    others.into_iter().find(|entry| entry.key == nearest)
}

/// Whether `path` is `ancestor` or one of its descendants.
fn is_at_or_below(path: &str, ancestor: &str) -> bool {
    path.strip_prefix(ancestor)
        .is_some_and(|rest| rest.is_empty() || ancestor.is_empty() || rest.starts_with(['.', '[']))
}
