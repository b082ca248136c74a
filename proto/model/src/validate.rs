//! Validates objects. It applies Kubernetes' rules to the supported fields and rejects settings that Bulkhead does not enforce.
//!
//! Objects must be defaulted first ([`crate::default::apply_defaults`]). Validation reports all errors, not only the first.

mod cause;
pub(crate) mod container;
pub(crate) mod csi;
mod dns;
mod downward;
mod lifecycle;
pub mod limits;
pub(crate) mod pod;
mod probe;
mod rejected_value;
pub(crate) mod scheduling;
mod schema_constraints;
mod security;
pub(crate) mod taint;
pub(crate) mod volume;

use std::collections::BTreeMap;

use proto::Message;
use proto::v1::object::Object as Any;
use proto::v1::{Object, ObjectMeta};

use crate::annotations::table::{self, Owner};
use crate::annotations::wellknown::{self, AppliesTo, KeyLocation};
use crate::apply::merge;
use crate::kinds::each;
use crate::rules::KindRules;
use crate::text::excerpt;
use crate::{Kind, default, name, object, schema};
pub use cause::Cause;
use limits::OBJECT_BYTES_MAX;
pub use rejected_value::rejected_value;

/// Kubernetes' size limit for the values of a ConfigMap or Secret. An object's annotations are limited to a quarter of it.
pub const CONFIG_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of finalizers of an object. Deletion waits for each of them.
const FINALIZERS_MAX: usize = 32;
/// Up to this many keys, the applied configuration of a ConfigMap or Secret always fits in the size limit.
const UNCHECKED_KEYS_MAX: usize = 3000;

/// The error message for ephemeral containers in a manifest.
pub const EPHEMERAL_CONTAINERS_MESSAGE: &str =
    "cannot be set in a manifest: `ctl debug` adds them to a running pod";

/// One validation error.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FieldError {
    /// The field path: `spec.containers[0].image`, `metadata.labels[app]`.
    pub path: String,
    /// A description of the problem and the allowed values.
    pub message: String,
    /// The type of the error, which the Kubernetes API reports to clients.
    pub cause: Cause,
}

impl FieldError {
    /// Creates an error about an invalid value.
    pub fn new(path: impl Into<String>, message: impl Into<String>) -> Self {
        Self::with_cause(Cause::Invalid, path, message)
    }

    /// Creates an error of any type.
    pub fn with_cause(cause: Cause, path: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            message: message.into(),
            cause,
        }
    }
}

impl std::fmt::Display for FieldError {
    fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
        write!(f, "{}: {}", self.path, self.message)
    }
}

/// Maximum number of errors that are collected for one object. Each invalid list item of two bytes would add a path and a message.
const ERRORS_MAX: usize = 2048;

/// Collects validation errors.
#[derive(Default)]
pub(crate) struct Errors {
    pub(crate) list: Vec<FieldError>,
}

impl Errors {
    pub(crate) fn add(&mut self, path: impl Into<String>, message: impl Into<String>) {
        self.add_as(Cause::Invalid, path, message);
    }

    pub(crate) fn add_as(&mut self, cause: Cause, path: impl Into<String>, message: impl Into<String>) {
        if self.list.len() < ERRORS_MAX {
            self.list.push(FieldError::with_cause(cause, path, message));
        }
    }

    /// Reports a required field that is not set.
    pub(crate) fn missing(&mut self, path: impl Into<String>) {
        self.add_as(Cause::Required, path, Cause::REQUIRED_MESSAGE);
    }

    /// Like [`Errors::missing`], with a hint.
    pub(crate) fn add_required(&mut self, path: impl Into<String>, message: impl Into<String>) {
        self.add_as(Cause::Required, path, message);
    }

    /// Reports a value that other fields or the stored object do not permit.
    pub(crate) fn add_forbidden(&mut self, path: impl Into<String>, message: impl Into<String>) {
        self.add_as(Cause::Forbidden, path, message);
    }

    /// Reports a value that an earlier item has too.
    pub(crate) fn add_duplicate(&mut self, path: impl Into<String>, message: impl Into<String>) {
        self.add_as(Cause::Duplicate, path, message);
    }

    /// Records the error in `result`, if any.
    pub(crate) fn check(&mut self, path: impl Into<String>, result: Result<(), impl Into<String>>) {
        if let Err(message) = result {
            self.add(path, message);
        }
    }

    /// Reports an error if `text` is empty. Returns true if it is set.
    pub(crate) fn required(&mut self, path: String, text: &str) -> bool {
        if text.is_empty() {
            self.missing(path);
        }
        !text.is_empty()
    }

    /// Reports an error if `text` is empty or if `validate` rejects it.
    pub(crate) fn check_required(
        &mut self,
        path: String,
        text: &str,
        validate: fn(&str) -> name::NameResult,
    ) {
        match text {
            "" => self.missing(path),
            text => self.check(path, validate(text)),
        }
    }

    /// Reports an error unless exactly one of the named fields is set.
    pub(crate) fn exactly_one(&mut self, path: &str, are_set: &[bool], names: &str) {
        match are_set.iter().filter(|is_set| **is_set).count() {
            0 => self.add_required(path, format!("needs one of the fields {names}")),
            1 => {}
            _ => self.add(path, format!("may have only one of the fields {names}")),
        }
    }

    /// Reports the change of an immutable field.
    pub(crate) fn immutable(&mut self, path: &str, has_changed: bool) {
        if has_changed {
            self.add(path, "field is immutable");
        }
    }

    pub(crate) fn one_of(&mut self, path: String, text: &str, allowed: &[&str]) {
        if let Err(message) = schema::one_of(text, allowed) {
            self.add_as(Cause::NotSupported, path, message);
        }
    }

    pub(crate) fn range(&mut self, path: String, number: i32, low: i32, high: i32) {
        if number < low || number > high {
            let message = match high {
                i32::MAX => format!("must be at least {low}, is {number}"),
                _ => format!("must be from {low} to {high}, is {number}"),
            };
            self.add(path, message);
        }
    }
}

/// Validates a defaulted object.
pub fn object(object: &Object) -> Vec<FieldError> {
    let mut errors = Errors::default();
    let Some(kind) = object::try_kind(object) else {
        errors.add("", "an object without a kind");
        return errors.list;
    };
    let (api_version, declared_kind) = object::type_meta(object);
    if api_version != kind.api_version() {
        errors.add("apiVersion", format!("must be {} for {kind}", kind.api_version()));
    }
    if declared_kind != kind.as_str() {
        errors.add("kind", format!("must be {kind}"));
    }
    validate_metadata(&mut errors, object::meta(object), kind);
    if let Some(any) = &object.object {
        each!(any, inner => inner.validate(&mut errors));
    }
    schema_constraints::validate_schema_constraints(&mut errors, object);
    if errors.list.is_empty() {
        validate_size(&mut errors, object);
    }
    errors.list
}

/// Returns only the errors that `before` did not have, so that an object stored under older rules can still be updated.
pub fn new_errors(before: &Object, object: &Object) -> Vec<FieldError> {
    let mut errors = self::object(object);
    if !errors.is_empty() {
        let mut before = before.clone();
        default::apply_defaults(&mut before);
        let known = self::object(&before);
        errors.retain(|error| !known.contains(error));
    }
    errors
}

/// Validates an update from `old` to `new`. Both must be defaulted and have the same key.
pub fn update(old: &Object, new: &Object) -> Vec<FieldError> {
    let mut errors = Errors::default();
    if object::key(old) != object::key(new) {
        errors.add("metadata.name", "kind, namespace and name cannot change");
        return errors.list;
    }
    if let Some(any) = &new.object {
        each!(any, new => if let Some(old) = object::downcast_like(new, old) {
            new.validate_update(old, &mut errors);
        });
    }
    errors.list
}

fn validate_size(errors: &mut Errors, object: &Object) {
    let keys = match &object.object {
        Some(Any::ConfigMap(map)) => map.data.len() + map.binary_data.len(),
        Some(Any::Secret(secret)) => secret.data.len(),
        _ => 0,
    };
    // The recorded applied configuration stores a digest for each value, which is larger than a short value.
    if keys > UNCHECKED_KEYS_MAX && merge::to_last_applied(object).encoded_len() > OBJECT_BYTES_MAX {
        let message = format!(
            "has {keys} keys, too many to record for apply: split it into objects of about {UNCHECKED_KEYS_MAX} keys"
        );
        errors.add("data", message);
    }
    if object.encoded_len() <= OBJECT_BYTES_MAX {
        return;
    }
    let mut written = object.clone();
    object::clear_status(&mut written);
    let bytes = written.encoded_len();
    if bytes > OBJECT_BYTES_MAX {
        let message =
            format!("the object has {bytes} bytes; at most {OBJECT_BYTES_MAX} are possible: split it");
        errors.add("", message);
    }
}

fn validate_metadata(errors: &mut Errors, meta: &ObjectMeta, kind: Kind) {
    let check = kind.about().validate_name;
    if !meta.name.is_empty() {
        errors.check("metadata.name", check(&meta.name));
    } else if meta.generate_name.is_empty() {
        errors.missing("metadata.name");
    }
    if !meta.generate_name.is_empty() {
        let generated = name::generate(&meta.generate_name, [0; name::SUFFIX_LEN]);
        errors.check("metadata.generateName", check(&generated));
    }
    if kind.namespaced() {
        errors.check(
            "metadata.namespace",
            name::validate_dns1123_label(&meta.namespace),
        );
    } else if !meta.namespace.is_empty() {
        errors.add(
            "metadata.namespace",
            format!("a {kind} is not namespaced: remove it"),
        );
    }
    for (index, owner) in meta.owner_references.iter().enumerate() {
        let path = format!("metadata.ownerReferences[{index}]");
        let fields = [
            ("apiVersion", &owner.api_version),
            ("kind", &owner.kind),
            ("name", &owner.name),
            ("uid", &owner.uid),
        ];
        for (field, text) in fields {
            errors.required(format!("{path}.{field}"), text);
        }
    }
    let mut controllers = meta
        .owner_references
        .iter()
        .enumerate()
        .filter(|(_, owner)| owner.controller == Some(true));
    if let (Some(_), Some((index, _))) = (controllers.next(), controllers.next()) {
        errors.add(
            format!("metadata.ownerReferences[{index}].controller"),
            "only one owner can be the controller",
        );
    }
    if let Some(seconds) = meta.deletion_grace_period_seconds {
        errors.range(
            "metadata.deletionGracePeriodSeconds".to_owned(),
            seconds,
            0,
            i32::MAX,
        );
    }
    validate_labels_and_annotations(errors, "metadata", meta);
    validate_finalizers(errors, "metadata", meta, kind);
    validate_well_known_keys(errors, "metadata", kind, meta);
    table::validate(errors, "metadata", Owner::Object(kind), meta);
}

/// Validates the user-written metadata of a template for objects of `kind`.
pub(crate) fn validate_template_metadata(errors: &mut Errors, path: &str, kind: Kind, meta: &ObjectMeta) {
    validate_labels_and_annotations(errors, path, meta);
    table::validate(errors, path, Owner::Template(kind), meta);
    validate_finalizers(errors, path, meta, Kind::Pod);
}

/// Validates labels and annotations.
fn validate_labels_and_annotations(errors: &mut Errors, path: &str, meta: &ObjectMeta) {
    validate_labels(errors, &format!("{path}.labels"), &meta.labels);
    let mut bytes = 0;
    for (key, value) in &meta.annotations {
        bytes += key.len() + value.len();
        // Kubernetes compares the keys of annotations without regard to case.
        errors.check(
            format!("{path}.annotations[{key}]"),
            name::validate_label_key(&key.to_ascii_lowercase()),
        );
    }
    if bytes > CONFIG_BYTES_MAX / 4 {
        let limit = CONFIG_BYTES_MAX / 4;
        errors.add(
            format!("{path}.annotations"),
            format!("have {bytes} bytes together, at most {limit} are allowed"),
        );
    }
}

/// Validates finalizer names. The only names without a domain are Kubernetes' own, except on custom resources, where controllers
/// may choose any name.
fn validate_finalizers(errors: &mut Errors, path: &str, meta: &ObjectMeta, kind: Kind) {
    if meta.finalizers.len() > FINALIZERS_MAX {
        errors.add(
            format!("{path}.finalizers"),
            format!(
                "are {}, at most {FINALIZERS_MAX} are allowed",
                meta.finalizers.len()
            ),
        );
        return;
    }
    for (index, finalizer) in meta.finalizers.iter().enumerate() {
        let path = format!("{path}.finalizers[{index}]");
        // Kubernetes accepts duplicates, which a JSON patch creates when it is retried.
        if finalizer.contains('/') || kind.is_custom() {
            errors.check(path, name::validate_label_key(finalizer));
        } else if finalizer != object::FOREGROUND {
            let text = excerpt(finalizer);
            errors.add(
                path,
                format!("`{text}` must have a domain prefix: example.com/{text}"),
            );
        }
    }
}

/// Validates labels, or the label map of a selector.
pub(crate) fn validate_labels(errors: &mut Errors, path: &str, labels: &BTreeMap<String, String>) {
    for (key, value) in labels {
        errors.check(format!("{path}[{key}]"), name::validate_label_key(key));
        errors.check(format!("{path}[{key}]"), name::validate_label_value(value));
    }
}

/// Validates Kubernetes' well-known labels and annotations.
pub(crate) fn validate_well_known_keys(errors: &mut Errors, path: &str, kind: Kind, meta: &ObjectMeta) {
    if kind == Kind::Ingress {
        return; // its annotations depend on its class: see `kinds::ingress::support`
    }
    for (place, field, entries) in [
        (KeyLocation::Label, "labels", &meta.labels),
        (KeyLocation::Annotation, "annotations", &meta.annotations),
    ] {
        for (key, value) in entries {
            let is_own = place == KeyLocation::Annotation && table::parser(kind, key).is_some();
            if !is_own && let Some(known) = wellknown::find(place, AppliesTo::Kind(kind), key) {
                errors.check(format!("{path}.{field}[{key}]"), known.check(value));
            }
        }
    }
}
