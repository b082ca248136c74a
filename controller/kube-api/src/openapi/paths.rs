//! The paths and operations of a resource.

use serde_json::{Map, Value, json};

use super::built_in::{LIST_META, PATCH, SCALE, STATUS, type_meta_property};
use super::document::Format;

/// The query parameters of each type of operation. kubectl leaves validation to the server only if a patch has `fieldValidation`.
const LIST_PARAMETERS: &[(&str, &str)] = &[
    ("allowWatchBookmarks", "boolean"),
    ("continue", "string"),
    ("fieldSelector", "string"),
    ("labelSelector", "string"),
    ("limit", "integer"),
    ("resourceVersion", "string"),
    ("resourceVersionMatch", "string"),
    ("sendInitialEvents", "boolean"),
    ("timeoutSeconds", "integer"),
    ("watch", "boolean"),
];
const WRITE_PARAMETERS: &[(&str, &str)] = &[
    ("dryRun", "string"),
    ("fieldManager", "string"),
    ("fieldValidation", "string"),
];
const DELETE_PARAMETERS: &[(&str, &str)] = &[
    ("dryRun", "string"),
    ("gracePeriodSeconds", "integer"),
    ("propagationPolicy", "string"),
];
const SELECTORS: &[(&str, &str)] = &[("fieldSelector", "string"), ("labelSelector", "string")];
const FORCE: &[(&str, &str)] = &[("force", "boolean")];

/// The media types of patches. Custom resources do not support the last one.
const PATCH_TYPES: [&str; 4] = [
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];
const JSON: &str = "application/json";

/// One version of a built-in or custom resource.
pub(super) struct Resource {
    pub(super) api_version: String,
    /// The prefix of its definitions, such as `io.k8s.api.apps.v1`.
    pub(super) package: String,
    pub(super) kind: String,
    pub(super) list_kind: String,
    pub(super) plural: String,
    pub(super) is_namespaced: bool,
    pub(super) is_custom: bool,
    pub(super) has_status: bool,
    pub(super) has_scale: bool,
}

impl Resource {
    pub(super) fn definition(&self) -> String {
        format!("{}.{}", self.package, self.kind)
    }

    pub(super) fn list_definition(&self) -> String {
        format!("{}.{}", self.package, self.list_kind)
    }

    pub(super) fn list_schema(&self, format: Format) -> Value {
        json!({
            "description": format!("A list of {}.", self.plural), "type": "object", "required": ["items"],
            "properties": {
                "apiVersion": type_meta_property("apiVersion"),
                "items": { "type": "array", "items": format.reference(&self.definition()) },
                "kind": type_meta_property("kind"),
                "metadata": format.reference(LIST_META),
            },
            "x-kubernetes-group-version-kind": [group_version_kind(&self.api_version, &self.list_kind)],
        })
    }
}

pub(super) fn group_version_kind(api_version: &str, kind: &str) -> Value {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    json!({ "group": group, "kind": kind, "version": version })
}

/// Returns the path of a group version.
pub(super) fn root(api_version: &str) -> String {
    match api_version.contains('/') {
        true => format!("/apis/{api_version}"),
        false => format!("/api/{api_version}"),
    }
}

/// An operation, by its `x-kubernetes-action`.
#[derive(Clone, Copy, PartialEq)]
enum Action {
    List,
    Post,
    DeleteCollection,
    Get,
    Put,
    Patch,
    Delete,
}

/// Returns the paths of a resource, each with its operations.
pub(super) fn describe(resource: &Resource, format: Format) -> Vec<(String, Value)> {
    use Action::{Delete, DeleteCollection, Get, List, Patch, Post, Put};
    let (root, plural) = (root(&resource.api_version), &resource.plural);
    let all = format!("{root}/{plural}");
    let collection = match resource.is_namespaced {
        true => format!("{root}/namespaces/{{namespace}}/{plural}"),
        false => all.clone(),
    };
    let object = format!("{collection}/{{name}}");
    let paths: [(bool, String, &[Action]); 5] = [
        (resource.is_namespaced, all, &[List]),
        (true, collection, &[List, Post, DeleteCollection]),
        (true, object.clone(), &[Get, Put, Patch, Delete]),
        (
            resource.has_status,
            format!("{object}/status"),
            &[Get, Put, Patch],
        ),
        (resource.has_scale, format!("{object}/scale"), &[Get, Put, Patch]),
    ];
    let served = paths.into_iter().filter(|(is_served, ..)| *is_served);
    let described = served.map(|(_, path, actions)| {
        let is_scale = path.ends_with("}/scale") && actions.contains(&Get);
        let operations = actions
            .iter()
            .map(|action| operation(resource, *action, is_scale, format));
        let mut item = Map::from_iter(operations);
        let variables = ["name", "namespace"].into_iter();
        let variables = variables.filter(|name| path.contains(&format!("{{{name}}}")));
        let parameters = Vec::from_iter(variables.map(|name| parameter("path", name, "string", format)));
        item.extend((!parameters.is_empty()).then(|| ("parameters".to_owned(), parameters.into())));
        (path, Value::Object(item))
    });
    described.collect()
}

/// Returns the HTTP method and the description of an operation.
fn operation(resource: &Resource, action: Action, is_scale: bool, format: Format) -> (String, Value) {
    let (object, own) = match is_scale {
        true => (SCALE.to_owned(), group_version_kind("autoscaling/v1", "Scale")),
        false => (
            resource.definition(),
            group_version_kind(&resource.api_version, &resource.kind),
        ),
    };
    let (method, name, parameters, result) = match action {
        Action::List => (
            "get",
            "list",
            LIST_PARAMETERS.to_vec(),
            resource.list_definition(),
        ),
        Action::Post => ("post", "post", WRITE_PARAMETERS.to_vec(), object.clone()),
        Action::DeleteCollection => {
            let parameters = [DELETE_PARAMETERS, SELECTORS].concat();
            ("delete", "deletecollection", parameters, STATUS.to_owned())
        }
        Action::Get => ("get", "get", Vec::new(), object.clone()),
        Action::Put => ("put", "put", WRITE_PARAMETERS.to_vec(), object.clone()),
        Action::Patch => (
            "patch",
            "patch",
            [WRITE_PARAMETERS, FORCE].concat(),
            object.clone(),
        ),
        Action::Delete => ("delete", "delete", DELETE_PARAMETERS.to_vec(), STATUS.to_owned()),
    };
    let body: Option<(&str, &[&str])> = match action {
        Action::Post | Action::Put => Some((object.as_str(), &[JSON, "application/yaml"])),
        Action::Patch if resource.is_custom => Some((PATCH, &PATCH_TYPES[..3])),
        Action::Patch => Some((PATCH, &PATCH_TYPES)),
        Action::List | Action::DeleteCollection | Action::Get | Action::Delete => None,
    };
    let parameters = parameters.into_iter();
    let mut parameters = Vec::from_iter(parameters.map(|(name, of)| parameter("query", name, of, format)));
    let mut described = json!({ "x-kubernetes-action": name, "x-kubernetes-group-version-kind": own });
    let mut response = json!({ "description": "OK" });
    if format == Format::V3 {
        response["content"] = json!({ JSON: { "schema": format.plain_reference(&result) } });
        if let Some((definition, media_types)) = body {
            let schema = json!({ "schema": format.plain_reference(definition) });
            let content = Map::from_iter(
                media_types
                    .iter()
                    .map(|name| ((*name).to_owned(), schema.clone())),
            );
            described["requestBody"] = json!({ "content": content, "required": true });
        }
    } else {
        response["schema"] = format.plain_reference(&result);
        described["produces"] = json!([JSON]);
        if let Some((definition, media_types)) = body {
            described["consumes"] = json!(media_types);
            let schema = format.plain_reference(definition);
            parameters.push(json!({ "name": "body", "in": "body", "required": true, "schema": schema }));
        }
    }
    let code = if action == Action::Post { "201" } else { "200" };
    described["responses"] = json!({ code: response });
    // Go's types omit an empty list, so a document with one would change when a client encodes it again.
    if !parameters.is_empty() {
        described["parameters"] = parameters.into();
    }
    (method.to_owned(), described)
}

fn parameter(place: &str, name: &str, value_type: &str, format: Format) -> Value {
    let mut parameter = json!({ "name": name, "in": place });
    if place == "path" {
        parameter["required"] = true.into();
    }
    match format {
        Format::V3 => parameter["schema"] = json!({ "type": value_type }),
        Format::V2Json | Format::V2Protobuf => parameter["type"] = value_type.into(),
    }
    parameter
}
