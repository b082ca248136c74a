//! The messages of conversion webhooks, and the versions in which custom resources are stored (apiextensions-apiserver,
//! pkg/apiserver/conversion/webhook_converter.go).

use std::collections::BTreeMap;

use proto::Message;
use proto::v1::{Object, WebhookConversion};
use serde_json::{Map, Value, json};

use super::{Definition, HEADER_FIELDS, Version, set_body, set_status, set_version, version_of};
use crate::admission::webhook::REVIEW_VERSIONS;
use crate::encoding::json_size::JsonSize;
use crate::text::excerpt;
use crate::validate::limits::OBJECT_BYTES_MAX;
use crate::{InvalidValue, object, validate};

/// A webhook's error message is truncated to this length.
const MESSAGE_BYTES_MAX: usize = 4 << 10;

impl Definition {
    /// Returns the conversion webhook, or `None` if conversion changes only the `apiVersion`.
    pub fn conversion_webhook(&self) -> Option<&WebhookConversion> {
        self.spec().conversion.as_ref()?.webhook.as_ref()
    }

    /// Returns the version with this name, even if it is not served.
    pub fn declared_version(&self, name: &str) -> Option<Version<'_>> {
        let mut versions = self.spec().versions.iter();
        self.version_at(versions.position(|version| version.name == name)?)
    }

    /// Returns the name of the storage version.
    pub fn storage_version_name(&self) -> &str {
        self.storage_version().map_or("", |version| version.name())
    }

    /// Returns the versions in which objects may be stored, oldest first.
    pub fn stored_versions(&self) -> &[String] {
        let status = self.as_crd().and_then(|definition| definition.status.as_ref());
        status.map_or(&[], |status| &status.stored_versions)
    }

    /// Returns the version of a stored object's content. Most CRDs never change their storage version, so an object in the first one need
    /// not name it.
    pub fn content_version<'a>(&'a self, object: &'a Object) -> &'a str {
        match (version_of(object), self.stored_versions().first()) {
            ("", Some(first)) => first,
            ("", None) => self.storage_version_name(),
            (name, _) => name,
        }
    }

    /// Converts a stored object to the JSON that a conversion webhook receives.
    pub fn conversion_input(&self, object: &Object) -> Result<Value, InvalidValue> {
        let name = self.content_version(object);
        let version = self.declared_version(name);
        let version =
            version.ok_or_else(|| format!("the object is stored in {name}, which the CRD no longer has"))?;
        Ok(version.to_client_json(object))
    }
}

impl Version<'_> {
    /// Returns the stored form of `original` after a webhook converted it to this version. Of the metadata, only the labels and the
    /// annotations change.
    pub fn with_converted_content(
        &self,
        original: &Object,
        mut converted: Value,
    ) -> Result<Object, InvalidValue> {
        let mut object = original.clone();
        let meta = object::meta_mut(&mut object);
        meta.labels = string_map(&converted, "labels")?;
        meta.annotations = string_map(&converted, "annotations")?;
        self.prune(&mut converted);
        let mut fields = match converted {
            Value::Object(fields) => fields,
            _ => Map::new(),
        };
        fields.retain(|name, _| !HEADER_FIELDS.contains(&name.as_str()));
        let status = self.has_status().then(|| fields.remove("status")).flatten();
        set_status(&mut object, status.filter(|status| !status.is_null()));
        set_body(&mut object, Value::Object(fields));
        set_version(&mut object, self.name());
        let (old, new) = (object::meta(original), object::meta(&object));
        let has_same_metadata = old.labels == new.labels && old.annotations == new.annotations;
        if has_same_metadata && object.encoded_len() <= OBJECT_BYTES_MAX {
            return Ok(object);
        }
        match validate::new_errors(original, &object).first() {
            Some(error) => Err(InvalidValue(format!("returned invalid object: {error}"))),
            None => Ok(object),
        }
    }
}

/// Whether a write replaces the status of a stored custom resource, because it converts the resource to another version.
pub fn converts_status(written: &Object, stored: &Object) -> bool {
    super::body_and_status(written).1.is_some() && version_of(written) != version_of(stored)
}

/// One call of a conversion webhook.
#[derive(Debug)]
pub struct ConversionReview {
    /// The version of the ConversionReview.
    review_version: &'static str,
    uid: String,
    desired_api_version: String,
    objects: Vec<Value>,
}

impl ConversionReview {
    /// Prepares the conversion of `objects` to `desired_api_version`.
    pub fn new(
        webhook: &WebhookConversion,
        uid: String,
        desired_api_version: String,
        objects: Vec<Value>,
    ) -> Self {
        let mut accepted = webhook.conversion_review_versions.iter();
        let shared = accepted.find_map(|version| REVIEW_VERSIONS.into_iter().find(|known| known == version));
        Self {
            review_version: shared.unwrap_or(REVIEW_VERSIONS[0]),
            uid,
            desired_api_version,
            objects,
        }
    }

    /// Returns the body of the request.
    pub fn request_body(&self) -> Vec<u8> {
        let review = json!({
            "kind": "ConversionReview", "apiVersion": self.api_version(),
            "request": { "uid": self.uid, "desiredAPIVersion": self.desired_api_version, "objects": self.objects },
        });
        review.to_string().into_bytes()
    }

    /// Validates the body of the response, and returns the converted objects with their original metadata, except labels and annotations.
    /// An error continues the sentence `conversion webhook for KIND`.
    pub fn read_response(self, body: &[u8]) -> Result<Vec<Value>, InvalidValue> {
        let converted = self
            .converted_objects(body)
            .map_err(|cause| format!("failed: {cause}"))?;
        let (found, expected) = (converted.len(), self.objects.len());
        if found != expected {
            return Err(InvalidValue(format!(
                "returned {found} objects, expected {expected}"
            )));
        }
        let pairs = self.objects.into_iter().zip(converted).enumerate();
        pairs
            .map(|(index, (original, converted))| {
                restore_metadata(original, converted, &self.desired_api_version).map_err(|cause| {
                    format!("returned invalid converted object at index {index}: {cause}").into()
                })
            })
            .collect()
    }

    fn api_version(&self) -> String {
        format!("apiextensions.k8s.io/{}", self.review_version)
    }

    fn converted_objects(&self, body: &[u8]) -> Result<Vec<Value>, String> {
        JsonSize::from_text(body)
            .check()
            .map_err(|cause| format!("the response {cause}"))?;
        let mut review: Value =
            serde_json::from_slice(body).map_err(|cause| format!("the response is not JSON: {cause}"))?;
        // Kubernetes checks the type and the uid only in v1.
        let is_strict = self.review_version == "v1";
        if is_strict && (review["apiVersion"] != self.api_version() || review["kind"] != "ConversionReview") {
            let (api_version, kind) = (text(&review["apiVersion"]), text(&review["kind"]));
            return Err(format!(
                "expected webhook response of {}, Kind=ConversionReview, got {api_version}, Kind={kind}",
                self.api_version()
            ));
        }
        let Some(response) = review.get_mut("response").filter(|response| response.is_object()) else {
            return Err("no response provided".to_owned());
        };
        if is_strict && response["uid"] != self.uid {
            let found = text(&response["uid"]);
            return Err(format!("expected response.uid={:?}, got {found:?}", self.uid));
        }
        let result = &response["result"];
        if result["status"] != "Success" {
            return Err(match result["message"].as_str().unwrap_or_default() {
                "" => format!(
                    "response.result.status was '{}', not 'Success'",
                    text(&result["status"])
                ),
                message => message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned(),
            });
        }
        Ok(match response["convertedObjects"].take() {
            Value::Array(objects) => objects,
            _ => Vec::new(),
        })
    }
}

fn restore_metadata(mut original: Value, mut converted: Value, api_version: &str) -> Result<Value, String> {
    if converted["apiVersion"] != api_version {
        let found = text(&converted["apiVersion"]);
        return Err(format!(
            "invalid groupVersion (expected {api_version}, received {found})"
        ));
    }
    if !converted["metadata"].is_object() {
        return Err("missing metadata in converted object".to_owned());
    }
    for (what, pointer) in [
        ("kind", "/kind"),
        ("name", "/metadata/name"),
        ("namespace", "/metadata/namespace"),
        ("UID", "/metadata/uid"),
    ] {
        let [old, new] =
            [&original, &converted].map(|it| it.pointer(pointer).and_then(Value::as_str).unwrap_or_default());
        if old != new {
            return Err(format!("must have the same {what}: {old} != {}", excerpt(new)));
        }
    }
    let mut metadata = match original.get_mut("metadata").map(Value::take) {
        Some(Value::Object(metadata)) => metadata,
        _ => Map::new(),
    };
    for field in ["labels", "annotations"] {
        match string_map(&converted, field)?.is_empty() {
            true => metadata.remove(field),
            false => metadata.insert(field.to_owned(), converted["metadata"][field].take()),
        };
    }
    converted["metadata"] = Value::Object(metadata);
    Ok(converted)
}

/// Reads the labels or the annotations of an object.
fn string_map(object: &Value, field: &str) -> Result<BTreeMap<String, String>, String> {
    match &object["metadata"][field] {
        Value::Null => Ok(BTreeMap::new()),
        map => serde_json::from_value(map.clone())
            .map_err(|_| format!("metadata.{field} must be a map of strings")),
    }
}

/// Returns a string of the response for an error message.
fn text(value: &Value) -> String {
    excerpt(value.as_str().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn widget(version: &str) -> Value {
        json!({
            "apiVersion": format!("example.com/{version}"), "kind": "Widget",
            "metadata": { "name": "one", "uid": "1", "resourceVersion": "7", "labels": { "a": "b" } },
        })
    }

    fn read(review_version: &str, change: impl Fn(&mut Value)) -> Result<Vec<Value>, String> {
        let webhook = WebhookConversion {
            conversion_review_versions: vec!["v9".to_owned(), review_version.to_owned()],
            ..WebhookConversion::default()
        };
        let review = ConversionReview::new(
            &webhook,
            "id".to_owned(),
            "example.com/v2".to_owned(),
            vec![widget("v1")],
        );
        let mut response: Value = serde_json::from_slice(&review.request_body()).unwrap();
        response["response"] =
            json!({ "uid": "id", "result": { "status": "Success" }, "convertedObjects": [widget("v2")] });
        change(&mut response);
        Ok(review.read_response(response.to_string().as_bytes())?)
    }

    #[test]
    fn a_webhook_changes_only_labels_and_annotations_of_the_metadata() {
        let converted = read("v1", |review| {
            review["response"]["convertedObjects"][0]["metadata"] =
                json!({ "name": "one", "uid": "1", "finalizers": ["x"], "annotations": { "c": "d" } });
        });
        let expected =
            json!({ "name": "one", "uid": "1", "resourceVersion": "7", "annotations": { "c": "d" } });
        assert_eq!(converted.unwrap()[0]["metadata"], expected);
    }

    #[test]
    fn invalid_responses_are_rejected() {
        let object = "/response/convertedObjects/0";
        for (pointer, value, expected) in [
            ("/kind".to_owned(), json!("Other"), "expected webhook response of"),
            ("/response".to_owned(), json!(3), "no response provided"),
            (
                "/response/uid".to_owned(),
                json!("other"),
                "expected response.uid",
            ),
            (
                "/response/result".to_owned(),
                json!({ "message": "no" }),
                "failed: no",
            ),
            ("/response/result".to_owned(), json!([]), "not 'Success'"),
            (
                "/response/convertedObjects".to_owned(),
                json!([]),
                "returned 0 objects, expected 1",
            ),
            (object.to_owned(), json!("text"), "invalid groupVersion"),
            (format!("{object}/kind"), json!("Other"), "the same kind"),
            (format!("{object}/metadata"), json!(null), "missing metadata"),
            (
                format!("{object}/metadata/name"),
                json!("two"),
                "the same name: one != two",
            ),
            (format!("{object}/metadata/uid"), json!("2"), "the same UID"),
            (
                format!("{object}/metadata/labels"),
                json!({ "a": 1 }),
                "map of strings",
            ),
        ] {
            let error = read("v1", |review| {
                *review.pointer_mut(&pointer).unwrap() = value.clone()
            })
            .unwrap_err();
            assert!(error.contains(expected), "{pointer}: {error}");
        }
    }

    #[test]
    fn v1beta1_responses_need_no_uid() {
        read("v1beta1", |review| review["response"]["uid"] = Value::Null).unwrap();
    }
}
