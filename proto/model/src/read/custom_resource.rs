//! Parses custom resources whose CRDs the caller provides.

use std::rc::Rc;
use std::sync::Arc;

use proto::Message;
use proto::v1::ObjectMeta;
use serde_json::{Map, Value};

use super::budget::Budget;
use super::tree::{self, Node};
use super::walk::Walker;
use super::{Manifest, ManifestErrors, Position, Reader, Validation, manifest_error, nearest_position};
use crate::crd::{Definition, Version};
use crate::schema::{METADATA, MessageInfo};
use crate::{default, validate};

/// Parses a document that contains only metadata. Error paths start with `metadata`, as in a whole object.
pub(super) fn read_metadata(file: &str, bytes: &[u8]) -> Result<ObjectMeta, ManifestErrors> {
    let mut refusals = ManifestErrors::default();
    let text = String::from_utf8_lossy(bytes);
    let start = Position { line: 1, column: 1 };
    let documents = tree::parse_documents(&text, start, &mut Budget::default(), &mut |at, message| {
        refusals.push(manifest_error(file, at, "", message));
    });
    let meta = MessageInfo::get(METADATA);
    let mut walk = Walker::new(meta, &refusals);
    let mut metadata = None;
    if let Some(document) = documents.first() {
        let length = walk.enter("metadata", document.position);
        metadata = walk
            .read_message(document, meta)
            .map(|message| decode_metadata(&message));
        walk.leave(length);
    }
    for (at, path, message) in walk.errors {
        refusals.push(manifest_error(file, at, &path, message));
    }
    match refusals.is_empty() {
        true => Ok(metadata.unwrap_or_default()),
        false => Err(refusals),
    }
}

fn decode_metadata(message: &[u8]) -> ObjectMeta {
    ObjectMeta::decode(message).expect("the types were generated from the same schema")
}

impl Reader<'_> {
    /// Returns the CRD of a kind, if it serves the given version.
    pub(super) fn find_definition(&self, api_version: &str, kind: &str) -> Option<Arc<Definition>> {
        let (group, version) = api_version.split_once('/')?;
        let definition = self.definitions?.find_by_kind(group, kind)?;
        definition.version(version)?;
        Some(definition.clone())
    }

    /// Parses and validates a custom resource.
    pub(super) fn read_custom_resource(&mut self, root: &Rc<Node>, version: &Version<'_>) {
        let tree::Value::Map(entries) = &root.value else {
            return;
        };
        let meta = MessageInfo::get(METADATA);
        let mut walk = Walker::new(meta, &self.errors);
        let (mut metadata, mut content) = (ObjectMeta::default(), Map::new());
        for entry in entries {
            let length = walk.enter(&entry.key, entry.position);
            match entry.key.as_str() {
                "apiVersion" | "kind" => {}
                "metadata" => {
                    if let Some(message) = walk.read_message(&entry.value, meta) {
                        metadata = decode_metadata(&message);
                    }
                }
                _ => {
                    let value = walk.untyped_value(&entry.value);
                    content.extend(value.map(|value| (entry.key.clone(), value)));
                }
            }
            walk.leave(length);
        }
        let (positions, parse_errors) = (walk.positions, walk.errors);
        let is_readable = parse_errors.is_empty();
        for (at, path, message) in parse_errors {
            self.errors.push(manifest_error(self.file, at, &path, message));
        }
        if !is_readable {
            return; // validation would only add follow-up errors
        }
        let mut content = Value::Object(content);
        let unknown = version.prune(&mut content).into_iter();
        let mut problems: Vec<(String, String)> =
            unknown.map(|path| (path, "unknown field".to_owned())).collect();
        let object = version.to_stored(metadata, content.clone());
        if !matches!(self.rules, Validation::None) {
            version.apply_defaults(&mut content);
            if let Some(fields) = content.as_object_mut().filter(|_| version.has_status()) {
                // Only the status subresource writes the status, so the manifest's status is ignored.
                fields.shift_remove("status");
            }
            let content = version.with_header(content, &object);
            let mut whole = object.clone();
            default::apply_defaults(&mut whole);
            let errors = version
                .validate(&content)
                .into_iter()
                .chain(validate::object(&whole));
            problems.extend(errors.map(|error| (error.path, error.message)));
        }
        for (path, message) in problems {
            let at = nearest_position(&positions, &path).unwrap_or(root.position);
            self.errors.push(manifest_error(self.file, at, &path, message));
        }
        self.manifests.push(Manifest {
            object,
            file: self.file.to_owned(),
            line: root.position.line,
            empty: Vec::new(),
            dropped: Vec::new(),
            positions,
        });
    }
}
