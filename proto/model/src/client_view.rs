//! Built-in objects as Kubernetes clients see them: the fields that a client wrote, plus Kubernetes' own defaults.
//!
//! An object has one of two forms:
//!
//! | form | content | produced by |
//! |---|---|---|
//! | written | only what a client wrote | [`parse`], [`from_json`], [`accept`], [`to_written`] |
//! | stored | the effective values, which `ctl`, the reconcilers and the agents use | [`apply_defaults`] |
//!
//! The view of a stored object omits each value that Bulkhead would imply anyway, such as `hostUsers: false`. Every write starts from that
//! view, so an implied value is computed again and never outlives its cause. The exceptions are recorded as *spellings*
//! (`schema/spelling.proto`): a value that was written although it is implied or has no effect. Most objects have none, and objects of
//! earlier releases need no migration.
//!
//! The spellings of a pod spec are stored in that spec, so revisions and pods inherit them. They are not part of a template's identity.

mod edit;
mod implied;
mod kubernetes_defaults;
mod outdated_config;
mod record;
pub(crate) mod shape;
mod spellings;

use std::borrow::Cow;

use proto::v1::Object;
use serde::{Serialize, Serializer};
use serde_json::Value;

pub(crate) use self::edit::redo_edit;
pub use self::edit::{accept, add_empty_fields};
pub use self::kubernetes_defaults::inherit_job_labels;
pub(crate) use self::kubernetes_defaults::remove_generated_job_labels;
pub use self::record::{Spellings, apply_defaults};
pub use self::spellings::{clear, inherit_spellings, pod_spec, pod_spec_mut};
pub(crate) use self::spellings::{copy_spellings, mark_written};
use crate::kinds::controller_revision;
use crate::read::{self, Manifest, ManifestErrors};
pub use crate::read::{Parse, UnknownFields, Validation};
use crate::validate::FieldError;
use crate::write::{Audience, Document};
use crate::{Kind, object};

/// The Kubernetes version that the API and the nodes report.
pub const KUBERNETES_VERSION: &str = concat!("v1.36.0+bulkhead.", env!("CARGO_PKG_VERSION"));
/// The `containerRuntimeVersion` of nodes. Kubernetes reports values such as `containerd://2.1.0`.
pub const RUNTIME_VERSION: &str = concat!("bulkhead://", env!("CARGO_PKG_VERSION"));

/// Whether a view has the fields in which Kubernetes repeats another field: `serviceAccount`, `clusterIPs` and `podCIDRs`.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Aliases {
    Shown,
    Omitted,
}

/// Returns the JSON that kube-apiserver would return for an object in either form.
pub fn to_json(object: &Object) -> Value {
    render(object.clone(), Aliases::Shown)
}

/// Like [`to_json`], as the base of a merge. An alias would restore the field that the merge has removed.
pub fn to_json_without_aliases(object: &Object) -> Value {
    render(object.clone(), Aliases::Omitted)
}

/// Appends the text of [`to_json`], without building a tree.
pub fn append_json(object: Object, text: &mut Vec<u8>) {
    if needs_tree(&object) {
        let json = render(object, Aliases::Shown);
        return text.extend_from_slice(json.to_string().as_bytes());
    }
    document(&to_shown(object, Aliases::Shown), Aliases::Shown).append_json(text);
}

/// Serializes the content of [`to_json`], without building a tree. Embedded JSON is passed as bytes; see [`crate::write::VerbatimBytes`].
pub fn serialize<S: Serializer>(object: Object, serializer: S) -> Result<S::Ok, S::Error> {
    if needs_tree(&object) {
        return render(object, Aliases::Shown).serialize(serializer);
    }
    document(&to_shown(object, Aliases::Shown), Aliases::Shown).serialize(serializer)
}

/// Adds the grace period to a pod's `deletionTimestamp`. Bulkhead stores the time of the request, and Kubernetes shows the deadline.
pub fn show_deletion_deadline(object: &mut Object) {
    if object::try_kind(object) != Some(Kind::Pod) {
        return;
    }
    let meta = object::meta_mut(object);
    if let (Some(time), Some(grace)) = (&mut meta.deletion_timestamp, meta.deletion_grace_period_seconds) {
        time.seconds = time.seconds.saturating_add(grace.into());
    }
}

/// Returns exactly the fields of a written object, without any default.
pub fn written_json(object: &Object) -> Value {
    Document::new(object, Audience::Merge)
        .with_spellings(&object::meta(object).spellings, &[])
        .into_value()
}

/// Parses JSON into a written object. It rejects unknown fields, but does not validate the object.
pub fn from_json(kind: Kind, json: &Value) -> Result<Object, Vec<FieldError>> {
    let options = Parse {
        validation: Validation::None,
        unknown_fields: UnknownFields::Refuse,
    };
    let parsed = parse(kind, json, options).map_err(|refusals| {
        let errors = refusals.errors.into_iter();
        Vec::from_iter(errors.map(|error| FieldError::new(error.path, error.message)))
    });
    parsed.map(|manifest| manifest.object)
}

/// Parses the body of a request into a written object.
pub fn parse(kind: Kind, json: &Value, options: Parse<'_>) -> Result<Manifest, ManifestErrors> {
    let mut json = Cow::Borrowed(json);
    match kind {
        Kind::Service => restore_cluster_ip(json.to_mut()),
        Kind::ControllerRevision => controller_revision::data_from_client(json.to_mut()),
        _ => {}
    }
    read::written_object(kind, &json, options)
}

/// Converts an object that has passed [`accept`] to its written form, which a merge needs.
pub fn to_written(object: &mut Object) {
    if spellings::is_written(object) || object::try_kind(object).is_none_or(Kind::is_custom) {
        return;
    }
    // An object that cannot be parsed keeps its effective values, and validation reports its errors.
    if let Some(written) = reparse(object, to_json_without_aliases(object)) {
        *object = written;
    }
}

/// Parses a view of `original`. The metadata and the status are copied instead, because their views are lossy.
fn reparse(original: &Object, mut view: Value) -> Option<Object> {
    let fields = view.as_object_mut()?;
    fields.shift_remove("status");
    let meta = object::meta(original);
    let identity = serde_json::json!({ "name": meta.name, "uid": meta.uid });
    fields.insert("metadata".to_owned(), identity);
    let mut written = from_json(object::try_kind(original)?, &view).ok()?;
    let parsed = std::mem::replace(object::meta_mut(&mut written), meta.clone());
    object::meta_mut(&mut written).spellings = parsed.spellings;
    object::copy_status(&mut written, original);
    Some(written)
}

fn render(object: Object, aliases: Aliases) -> Value {
    let is_revision = needs_tree(&object);
    let mut json = document(&to_shown(object, aliases), aliases).into_value();
    if is_revision {
        controller_revision::data_to_client(&mut json);
    }
    json
}

/// Whether the structure of the view differs from the schema.
fn needs_tree(object: &Object) -> bool {
    object::try_kind(object) == Some(Kind::ControllerRevision)
}

/// Returns the object with the typed values of its view. Defaults are filled in whichever release stored the object, because clients
/// dereference them.
fn to_shown(mut object: Object, aliases: Aliases) -> Object {
    // Field sets are computed from the view without aliases.
    if aliases == Aliases::Shown {
        crate::managed_fields::add_creator_entry(&mut object);
        show_deletion_deadline(&mut object);
        outdated_config::show(&mut object);
    }
    apply_defaults(&mut object);
    implied::remove_implied(&mut object);
    kubernetes_defaults::add(&mut object, aliases);
    object
}

fn document(shown: &Object, aliases: Aliases) -> Document<'_> {
    let of_pod = pod_spec(shown).map_or(&[][..], |spec| &spec.spellings);
    Document::new(shown, Audience::Clients(aliases)).with_spellings(&object::meta(shown).spellings, of_pod)
}

/// Restores a Service's `clusterIP` from `clusterIPs`, unless the type is ExternalName. A client that reads a Service and writes it back
/// without `clusterIP` still sends the copy in `clusterIPs`.
fn restore_cluster_ip(service: &mut Value) {
    let Some(Value::Object(spec)) = service.get_mut("spec") else {
        return;
    };
    let has_cluster_ip = spec
        .get("clusterIP")
        .is_some_and(|value| value != "" && !value.is_null());
    let copies = spec.get("clusterIPs").and_then(Value::as_array);
    if let (false, Some([address])) = (has_cluster_ip, copies.map(Vec::as_slice)) {
        let address = address.clone();
        spec.remove("clusterIPs");
        if spec.get("type").is_none_or(|kind| kind != "ExternalName") {
            spec.insert("clusterIP".to_owned(), address);
        }
    }
}

#[cfg(test)]
mod tests;
