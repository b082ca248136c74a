//! Custom resources: their paths and their JSON representation. The gRPC API validates them.

mod discovery;
mod subresource;
mod table;

use std::sync::Arc;

use model::crd::{self, Definition, Definitions, SEPARATOR, Version};
use model::{object, read, write};
use proto::v1::Object;
use rpc::v1::Warning;
use serde_json::{Value, json};

use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::path::{Route, Target};
use crate::query::percent_decode;
use crate::response::{self, IncludeObject, META_API_VERSION, ResponseFormat};
use crate::subresource as parts;
use crate::write::{WARNINGS_MAX, normalize_body};

pub(crate) use discovery::{add_crd_groups, serve_discovery};
pub(crate) use subresource::{read_scale, strategic_merge_unsupported, write_scale, write_status};

/// A CRD in the version that the client requested.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct CrdVersion {
    definition: Arc<Definition>,
    version: String,
}

/// A request extension that passes the version in the path of a custom resource to the gRPC API, which calls the conversion webhook.
#[derive(Clone, Debug)]
pub struct RequestedVersion(pub String);

/// Resolves the path of a custom resource.
pub(crate) fn resolve_path(definitions: &Definitions, path: &str) -> Option<Route> {
    let segments: Vec<String> = path.trim_matches('/').split('/').map(percent_decode).collect();
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    let ["apis", group, version, rest @ ..] = segments.as_slice() else {
        return None;
    };
    let (namespace, rest) = match rest {
        ["namespaces", namespace, rest @ ..] if !rest.is_empty() => (*namespace, rest),
        rest => ("", rest),
    };
    let (resource, rest) = rest.split_first()?;
    let definition = definitions.get(&format!("{resource}.{group}"))?;
    let found = definition
        .version(version)
        .filter(|_| definition.is_established())?;
    let (name, part) = match rest {
        [] => ("", None),
        [name] => (*name, None),
        ["", _] => return None,
        [name, "status"] if found.has_status() => (*name, parts::find_by_name("status")),
        [name, "scale"] if found.scale().is_some() => (*name, parts::find_by_name("scale")),
        _ => return None,
    };
    let kind = definition.kind();
    let is_right = match kind.namespaced() {
        true => !namespace.is_empty() || name.is_empty(),
        false => namespace.is_empty(),
    };
    is_right.then(|| {
        Route::Objects(Target {
            kind,
            crd: Some(Arc::new(CrdVersion {
                definition: definition.clone(),
                version: (*version).to_owned(),
            })),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            subresource: part,
            is_older_version: false,
        })
    })
}

impl CrdVersion {
    pub(crate) fn version(&self) -> Version<'_> {
        let version = self.definition.version(&self.version);
        version.expect("the version was found in this definition when the path was resolved")
    }

    pub(crate) fn requested_version(&self) -> RequestedVersion {
        RequestedVersion(self.version.clone())
    }

    pub(crate) fn kind(&self) -> &str {
        &self.definition.names().kind
    }

    pub(crate) fn plural(&self) -> &str {
        &self.definition.names().plural
    }

    pub(crate) fn group(&self) -> &str {
        self.definition.group()
    }

    pub(crate) fn api_version(&self) -> String {
        self.definition.api_version(&self.version)
    }

    /// Returns the stored name of an object. For an empty name, it returns the prefix that all objects of the CRD share.
    pub(crate) fn stored_name(&self, own: &str) -> String {
        crd::name(self.definition.name(), own)
    }

    /// Translates a field selector for the gRPC API. The result always selects this CRD.
    pub(crate) fn translate_field_selector(&self, text: &str) -> Result<String, Failure> {
        let mut terms = Vec::new();
        let mut is_named = false;
        for term in text.split(',').map(str::trim).filter(|term| !term.is_empty()) {
            let end = term.find(['!', '=']).unwrap_or(term.len());
            let (path, rest) = term.split_at(end);
            let value = rest.trim_start_matches(['!', '=']);
            let sign = &rest[..rest.len() - value.len()];
            terms.push(match path {
                "metadata.name" => {
                    is_named |= !sign.starts_with('!');
                    format!("{path}{sign}{}", self.stored_name(value))
                }
                "metadata.namespace" => term.to_owned(),
                path if self.version().is_selectable(path) => match path.strip_prefix("status.") {
                    Some(rest) if self.version().has_status() => format!("status.value.{rest}{sign}{value}"),
                    _ => format!("spec.{path}{sign}{value}"),
                },
                path => {
                    return Err(failure::bad_request(format!(
                        "field label not supported: {path}: the CustomResourceDefinition does not have it among its selectableFields"
                    )));
                }
            });
        }
        if !is_named {
            terms.insert(0, format!("metadata.name={}", self.stored_name("")));
        }
        Ok(terms.join(","))
    }

    /// Parses an object from a client and returns it with its warnings. Unknown fields are pruned, or rejected with
    /// `fieldValidation=Strict`.
    pub(crate) fn parse_object(
        &self,
        call: &RequestContext,
        target: &Target,
        body: Value,
    ) -> Result<(Object, Vec<Warning>), Failure> {
        let mut body = normalize_body(target, body)?;
        let mut unknown = read::prune_metadata(&mut body["metadata"]);
        let metadata = write::value_json(&body["metadata"].take());
        let metadata = read::metadata("body", metadata.as_bytes());
        let metadata = metadata.map_err(|refusals| target.subject().translate_parse_errors(&refusals))?;
        unknown.extend(self.version().prune(&mut body));
        unknown.truncate(WARNINGS_MAX);
        let named = |path: &String| format!("unknown field \"{path}\"");
        let unknown = match call.query.text("fieldValidation") {
            "Ignore" => Vec::new(),
            "Strict" if !unknown.is_empty() => {
                let all: Vec<String> = unknown.iter().map(named).collect();
                return Err(failure::bad_request(format!(
                    "strict decoding error: {}",
                    all.join(", ")
                )));
            }
            _ => unknown,
        };
        let mut warnings: Vec<Warning> = unknown
            .iter()
            .map(|path| Warning {
                message: named(path),
                ..Warning::default()
            })
            .collect();
        warnings.extend(self.version().deprecation().map(|message| Warning {
            message,
            ..Warning::default()
        }));
        Ok((self.version().to_stored(metadata, body), warnings))
    }

    /// Formats a single object.
    pub(crate) fn format_object(&self, form: ResponseFormat, object: &Object, now: i64) -> Value {
        match form {
            ResponseFormat::Full | ResponseFormat::OlderVersion => self.version().to_client_json(object),
            ResponseFormat::Metadata => {
                response::partial_object_metadata(&self.version().to_client_json(object))
            }
            ResponseFormat::Table(_) => json!({
                "kind": "Table", "apiVersion": META_API_VERSION,
                "metadata": { "resourceVersion": object::meta(object).resource_version },
                "columnDefinitions": table::columns(&self.version()), "rows": [self.format_item(form, object, now)],
            }),
        }
    }

    /// Formats an item of a list.
    pub(crate) fn format_item(&self, form: ResponseFormat, object: &Object, now: i64) -> Value {
        let ResponseFormat::Table(included) = form else {
            return self.format_object(form, object, now);
        };
        let whole = self.version().to_client_json(object);
        let cells = table::cells(&self.version(), &whole, now);
        let object = match included {
            IncludeObject::Nothing => Value::Null,
            IncludeObject::Labels | IncludeObject::Metadata => response::partial_object_metadata(&whole),
            IncludeObject::Object => whole,
        };
        json!({ "cells": cells, "object": object })
    }

    /// Returns the text before the items of a list, like [`ResponseFormat::list_prefix`].
    pub(crate) fn list_prefix(&self, form: ResponseFormat, mut metadata: Value) -> String {
        // kube-apiserver serializes this list without a Go type, so it does not omit an empty token.
        if form == ResponseFormat::Full && metadata["continue"].is_null() {
            metadata["continue"] = "".into();
        }
        let names = self.definition.names();
        let kind = (crd::list_kind(names), self.api_version());
        form.list_prefix_for(kind, metadata, || table::columns(&self.version()))
    }

    /// Formats a watch bookmark.
    pub(crate) fn bookmark(&self, form: ResponseFormat, revision: u64, ends_initial_events: bool) -> Value {
        let mark = form.bookmark_object(self.kind(), &self.api_version(), revision, ends_initial_events);
        match form {
            ResponseFormat::Full | ResponseFormat::OlderVersion => mark,
            ResponseFormat::Metadata => response::partial_object_metadata(&mark),
            ResponseFormat::Table(_) => json!({
                "kind": "Table", "apiVersion": META_API_VERSION, "metadata": { "resourceVersion": revision.to_string() },
                "columnDefinitions": table::columns(&self.version()),
                "rows": [{ "cells": table::cells(&self.version(), &mark, 0), "object": response::partial_object_metadata(&mark) }],
            }),
        }
    }
}

/// Strips the CRD's name from a stored name.
pub(crate) fn strip_crd_prefix(name: &str) -> &str {
    name.split_once(SEPARATOR).map_or(name, |(_, own)| own)
}
