//! Parses a file object by object, so that each object gets its own errors, and recognizes YAML that is not a manifest.

use std::rc::Rc;

use super::budget::Budget;
use super::document::LIST_FIELDS;
use super::tree::{self, Node, Value};
use super::walk::find_entry;
use super::{
    DEPTH_MAX, Manifest, ManifestErrors, Reader, Validation, add_lookalike_hint, encoding, json,
    manifest_error,
};
use crate::Kind;
use crate::crd::Definitions;

/// The API group of kustomize's own files.
const KUSTOMIZE_GROUP: &str = "kustomize.config.k8s.io/";

/// The content of one file.
#[derive(Debug, Default)]
pub struct Survey {
    /// The objects, with lists expanded.
    pub objects: Vec<SurveyedObject>,
    /// The errors that belong to no object: those of the encoding and of the syntax.
    pub errors: ManifestErrors,
    /// The file has content that is not a Kubernetes object, such as Helm values.
    pub has_other_content: bool,
}

/// One object. Its type and name are as written, and empty if they are missing.
#[derive(Debug)]
pub struct SurveyedObject {
    /// The `apiVersion`.
    pub api_version: String,
    /// The `kind`.
    pub kind: String,
    /// The `metadata.namespace`.
    pub namespace: String,
    /// The `metadata.name`, or else the `metadata.generateName`.
    pub name: String,
    /// The line on which the object begins.
    pub line: u32,
    /// The result of parsing and validation.
    pub result: Result<Manifest, ObjectError>,
}

/// Why an object is rejected.
#[derive(Debug)]
pub enum ObjectError {
    /// Its kind is neither built in nor defined by a CRD.
    Kind(ManifestErrors),
    /// It has unknown, unsupported or invalid fields.
    Fields(ManifestErrors),
}

/// Parses a file by the rules of [`manifests_with`](super::manifests_with), except that duplicate objects are not reported.
pub fn survey(file: &str, bytes: &[u8], definitions: &Definitions) -> Survey {
    let mut survey = Survey::default();
    let text = match encoding::decode(bytes) {
        Ok(text) => text,
        Err((at, message)) => {
            survey.errors.push(manifest_error(file, at, "", message));
            return survey;
        }
    };
    // Other tools have their own dialects, such as JSON with comments. Their syntax errors are irrelevant.
    if !["apiVersion", "metadata"].iter().any(|key| text.contains(key)) {
        survey.has_other_content = !text.trim().is_empty();
        return survey;
    }
    let mut reader = Reader::new(file, Validation::Full, Some(definitions));
    let mut budget = Budget::default();
    for (origin, part) in json::split_values(&text) {
        let mut report = |at, message| survey.errors.push(manifest_error(file, at, "", message));
        for root in tree::parse_documents(part, origin, &mut budget, &mut report) {
            if let Some((items, of)) = list_items(&root) {
                let objects = items.iter().map(|item| reader.survey_object(item, of));
                survey.objects.extend(objects);
            } else if is_object(&root) {
                survey.objects.push(reader.survey_object(&root, None));
            } else {
                survey.has_other_content = true;
            }
        }
        if budget.is_exhausted() {
            break; // already reported
        }
    }
    let rejected = survey
        .objects
        .iter_mut()
        .filter_map(|object| match &mut object.result {
            Err(ObjectError::Kind(errors) | ObjectError::Fields(errors)) => Some(errors),
            Ok(_) => None,
        });
    let errors = rejected.chain([&mut survey.errors]);
    // Each hint scans the text, so their number is limited.
    for error in errors
        .flat_map(|errors| &mut errors.errors)
        .take(super::ERRORS_MAX)
    {
        add_lookalike_hint(error, &text);
    }
    survey
}

/// The `apiVersion` and the `kind` of the items of a typed list.
type ItemType<'a> = Option<(&'a str, &'a str)>;

impl Reader<'_> {
    fn survey_object(&mut self, root: &Rc<Node>, of: ItemType<'_>) -> SurveyedObject {
        self.skipped = Some(ManifestErrors::default());
        self.read_item(root, DEPTH_MAX, of);
        let mut errors = std::mem::take(&mut self.errors);
        errors.errors.sort_by_key(|error| (error.line, error.column));
        let unsupported = self.skipped.take().filter(|skipped| !skipped.is_empty());
        let result = match (
            unsupported,
            <[Manifest; 1]>::try_from(std::mem::take(&mut self.manifests)),
        ) {
            (Some(unsupported), _) => Err(ObjectError::Kind(unsupported)),
            (None, Ok([manifest])) if errors.is_empty() => Ok(manifest),
            (None, _) => {
                if errors.is_empty() {
                    let message = "is not checked: it is a nested list";
                    errors.push(manifest_error(self.file, root.position, "", message.to_owned()));
                }
                Err(ObjectError::Fields(errors))
            }
        };
        let meta = |key| scalar(&find_entry(root, "metadata")?.value, key);
        let owned = |text: Option<&str>| text.unwrap_or_default().to_owned();
        SurveyedObject {
            api_version: owned(scalar(root, "apiVersion").or(of.map(|(version, _)| version))),
            kind: owned(scalar(root, "kind").or(of.map(|(_, kind)| kind))),
            namespace: owned(meta("namespace")),
            name: owned(meta("name").or_else(|| meta("generateName"))),
            line: root.position.line,
            result,
        }
    }
}

/// Returns the items of a well-formed list. The reader reports any other list as one rejected object.
fn list_items(root: &Rc<Node>) -> Option<(&[Rc<Node>], ItemType<'_>)> {
    let Value::Map(entries) = &root.value else {
        return None;
    };
    let api_version = scalar(root, "apiVersion")?;
    let of = match scalar(root, "kind")?.strip_suffix("List")? {
        "" => None,
        kind => Some((api_version, Kind::from_manifest(api_version, kind).ok()?.as_str())),
    };
    let items = &find_entry(root, "items")?.value;
    match &items.value {
        _ if !entries
            .iter()
            .all(|entry| LIST_FIELDS.contains(&entry.key.as_str())) =>
        {
            None
        }
        Value::List(items) => Some((items, of)),
        Value::Scalar { .. } | Value::Map(_) => items.is_null().then_some((&[], of)),
    }
}

/// Whether a document is meant to be a Kubernetes object, even if one of its three header fields is missing. Chart.yaml has only an
/// `apiVersion`, and a kubeconfig has no metadata.
fn is_object(root: &Rc<Node>) -> bool {
    let has = |key| find_entry(root, key).is_some();
    match (scalar(root, "apiVersion"), scalar(root, "kind")) {
        (Some(version), _) if version.starts_with(KUSTOMIZE_GROUP) => false,
        (None, None) => has("metadata") && has("spec"),
        _ if has("metadata") => true,
        (Some(_), Some(kind)) => Kind::from_name(kind).is_some() || has("items"),
        (Some(_), None) | (None, Some(_)) => false,
    }
}

fn scalar<'a>(node: &'a Rc<Node>, key: &str) -> Option<&'a str> {
    match &find_entry(node, key)?.value.value {
        Value::Scalar { text, .. } => Some(text),
        Value::List(_) | Value::Map(_) => None,
    }
}
