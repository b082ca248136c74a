//! Parses custom resources whose CRDs the caller provides.

use std::rc::Rc;
use std::sync::Arc;

use proto::Message;
use proto::v1::ObjectMeta;
use serde_json::{Map, Value};

use super::tree::{self, Node};
use super::walk::Walk;
use super::{Manifest, Position, Reader, Refusals, Rules, nearest_position, refusal};
use crate::custom::{Definition, Version};
use crate::schema::{METADATA, Outline};
use crate::{default, validate};

/// Parses a document that contains only metadata. Error paths start with `metadata`, as in a whole object.
pub(super) fn metadata(file: &str, bytes: &[u8]) -> Result<ObjectMeta, Refusals> {
    let mut refusals = Refusals::default();
    let text = String::from_utf8_lossy(bytes);
    let mut nodes = 0;
    let start = Position { line: 1, column: 1 };
    let documents = tree::documents(&text, start, &mut nodes, &mut |at, message| {
        refusals.push(refusal(file, at, "", message));
    });
    let meta = Outline::of(METADATA);
    let mut walk = Walk::new(meta, &mut nodes);
    let mut metadata = None;
    if let Some(document) = documents.first() {
        let length = walk.enter("metadata", document.at);
        metadata = walk.message(document, meta).map(|message| typed(&message));
        walk.leave(length);
    }
    for (at, path, message) in walk.refusals {
        refusals.push(refusal(file, at, &path, message));
    }
    match refusals.is_empty() {
        true => Ok(metadata.unwrap_or_default()),
        false => Err(refusals),
    }
}

fn typed(message: &[u8]) -> ObjectMeta {
    ObjectMeta::decode(message).expect("the types were generated from the same schema")
}

impl Reader<'_> {
    /// Returns the CRD of a kind, if it serves the given version.
    pub(super) fn definition(&self, api_version: &str, kind: &str) -> Option<Arc<Definition>> {
        let (group, version) = api_version.split_once('/')?;
        let definition = self.definitions?.of_kind(group, kind)?;
        definition.version(version)?;
        Some(definition.clone())
    }

    /// Parses and validates a custom resource.
    pub(super) fn custom(&mut self, root: &Rc<Node>, version: &Version<'_>) {
        let tree::Value::Map(entries) = &root.value else {
            return;
        };
        let meta = Outline::of(METADATA);
        let mut walk = Walk::new(meta, &mut self.nodes);
        let (mut metadata, mut said) = (ObjectMeta::default(), Map::new());
        for entry in entries {
            let length = walk.enter(&entry.key, entry.at);
            match entry.key.as_str() {
                "apiVersion" | "kind" => {}
                "metadata" => {
                    if let Some(message) = walk.message(&entry.value, meta) {
                        metadata = typed(&message);
                    }
                }
                _ => {
                    let value = walk.anything(&entry.value);
                    said.extend(value.map(|value| (entry.key.clone(), value)));
                }
            }
            walk.leave(length);
        }
        let (positions, refused) = (walk.positions, walk.refusals);
        let is_readable = refused.is_empty();
        for (at, path, message) in refused {
            self.refusals.push(refusal(self.file, at, &path, message));
        }
        if !is_readable {
            return; // validation would only add follow-up errors
        }
        let mut said = Value::Object(said);
        let unknown = version.prune(&mut said).into_iter();
        let mut wrong: Vec<(String, String)> =
            unknown.map(|path| (path, "unknown field".to_owned())).collect();
        let object = version.written(metadata, said.clone());
        if !matches!(self.rules, Rules::None) {
            version.complete(&mut said);
            if let Some(fields) = said.as_object_mut().filter(|_| version.has_status()) {
                // Only the status subresource writes it, so the manifest's status is ignored.
                fields.shift_remove("status");
            }
            let said = version.with_header(said, &object);
            let mut whole = object.clone();
            default::object(&mut whole);
            let errors = version.check(&said).into_iter().chain(validate::object(&whole));
            wrong.extend(errors.map(|error| (error.path, error.message)));
        }
        for (path, message) in wrong {
            let at = nearest_position(&positions, &path).unwrap_or(root.at);
            self.refusals.push(refusal(self.file, at, &path, message));
        }
        self.manifests.push(Manifest {
            object,
            file: self.file.to_owned(),
            line: root.at.line,
            empty: Vec::new(),
            positions,
        });
    }
}
