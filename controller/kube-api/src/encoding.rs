//! Chooses between JSON and protobuf for the objects of a response.
//!
//! Protobuf is used for whole objects of built-in kinds, and for the metadata of any kind. Everything else is JSON, which every client
//! accepts as its second choice: tables, custom resources and their definitions, other API versions of a kind, and errors.

use http::header::ACCEPT;
use http::{HeaderMap, Response, StatusCode};
use model::Kind;
use proto::v1::Object;
use serde::{Serialize, Serializer};
use serde_json::Value;
use tonic::Status;
use tonic::body::Body;

use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::path::Target;
use crate::protobuf::{self, Content, KindMessage, ValueWriter};
use crate::response::{self, META_API_VERSION, ResponseFormat};

/// The encoding of one response.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Encoding {
    Json,
    Protobuf(KindMessage),
}

impl Encoding {
    pub(crate) fn select(call: &RequestContext, target: &Target) -> Self {
        let kind = target.kind;
        let is_built_in = !kind.is_custom() && kind != Kind::CustomResourceDefinition;
        let message = match call.format {
            format if preferred_protobuf(call.headers()) != Some(format) => None,
            ResponseFormat::Metadata => KindMessage::find(META_API_VERSION, "PartialObjectMetadata"),
            _ => KindMessage::find(kind.api_version(), kind.as_str()).filter(|_| is_built_in),
        };
        message.map_or(Self::Json, Self::Protobuf)
    }

    pub(crate) fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Protobuf(_) => protobuf::MEDIA_TYPE,
        }
    }

    /// Serializes a single object.
    pub(crate) fn serialize(
        self,
        call: &RequestContext,
        target: &Target,
        object: Object,
    ) -> Result<Vec<u8>, Status> {
        let Self::Protobuf(message) = self else {
            return Ok(target.serialize(call, object));
        };
        let mut encoded = Vec::new();
        message.append_object(&mut encoded, protobuf_content(call.format, target, object))?;
        Ok(encoded)
    }

    /// Serializes an object that exists only as JSON, such as a bookmark.
    pub(crate) fn serialize_value(self, value: &Value) -> Result<Vec<u8>, Status> {
        let Self::Protobuf(message) = self else {
            return Ok(value.to_string().into_bytes());
        };
        let mut encoded = Vec::new();
        message.append_object(&mut encoded, |writer: ValueWriter<'_>| value.serialize(writer))?;
        Ok(encoded)
    }

    /// Returns the encoding of a `Status` in the same stream.
    pub(crate) fn for_status(self) -> Self {
        match self {
            Self::Json => Self::Json,
            Self::Protobuf(_) => {
                Self::Protobuf(KindMessage::find("v1", "Status").expect("the table has Status"))
            }
        }
    }
}

/// Returns the protobuf content of an object, or of only its metadata.
pub(crate) fn protobuf_content(format: ResponseFormat, target: &Target, mut object: Object) -> impl Content {
    move |writer: ValueWriter<'_>| match (format, &target.crd) {
        (ResponseFormat::Metadata, Some(custom)) => {
            custom.format_object(format, &object, 0).serialize(writer)
        }
        (ResponseFormat::Metadata, None) => {
            model::default::apply_defaults(&mut object);
            model::client_view::show_deletion_deadline(&mut object);
            writer.collect_map([("metadata", model::write::client_metadata(&object))])
        }
        _ => model::client_view::serialize(object, writer),
    }
}

/// Builds the response that consists of one object.
pub(crate) fn object_response(
    call: &RequestContext,
    target: &Target,
    object: Object,
    code: StatusCode,
) -> Result<Response<Body>, Status> {
    let encoding = Encoding::select(call, target);
    let content = encoding.serialize(call, target, object)?;
    Ok(response::with_content(code, encoding.media_type(), content))
}

/// Rejects a read whose `Accept` header has none of Kubernetes' media types. A client that accepts YAML gets JSON, which is valid YAML.
pub(crate) fn require_acceptable(call: &RequestContext) -> Result<(), Failure> {
    let known = [
        "",
        "*/*",
        "application/*",
        "application/json",
        "application/yaml",
        protobuf::MEDIA_TYPE,
    ];
    let values = call.headers().get_all(ACCEPT).iter();
    let listed = values.flat_map(|value| value.to_str().unwrap_or_default().split(','));
    let mut listed = listed
        .map(|one| one.split(';').next().unwrap_or_default().trim())
        .peekable();
    match listed.peek().is_none() || listed.any(|media_type| known.contains(&media_type)) {
        true => Ok(()),
        false => Err(failure::no_acceptable_media_type(format!(
            "only the following media types are accepted: application/json, application/yaml, {}",
            protobuf::MEDIA_TYPE
        ))),
    }
}

/// Returns the format of the first media type in `Accept`, if that type is protobuf.
fn preferred_protobuf(headers: &HeaderMap) -> Option<ResponseFormat> {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    let first = accept
        .and_then(|accept| accept.split(',').next())
        .unwrap_or_default();
    let mut parts = first.split(';').map(str::trim);
    parts.next().filter(|name| *name == protobuf::MEDIA_TYPE)?;
    let mut parameters = parts.filter(|parameter| *parameter != "stream=watch").peekable();
    if parameters.peek().is_none() {
        return Some(ResponseFormat::Full);
    }
    let metadata = [
        "as=PartialObjectMetadata",
        "as=PartialObjectMetadataList",
        "g=meta.k8s.io",
        "v=v1",
    ];
    parameters
        .all(|parameter| metadata.contains(&parameter))
        .then_some(ResponseFormat::Metadata)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protobuf_is_used_only_as_the_first_choice_for_objects_or_metadata() {
        for (accept, expected) in [
            ("PROTOBUF, */*", Some(ResponseFormat::Full)),
            (
                "PROTOBUF;stream=watch,application/json",
                Some(ResponseFormat::Full),
            ),
            ("application/json, PROTOBUF", None),
            (
                "PROTOBUF;as=PartialObjectMetadata;g=meta.k8s.io;v=v1",
                Some(ResponseFormat::Metadata),
            ),
            ("PROTOBUF;as=Table;g=meta.k8s.io;v=v1", None),
            ("", None),
        ] {
            let accept = accept.replace("PROTOBUF", protobuf::MEDIA_TYPE);
            let headers = HeaderMap::from_iter([(ACCEPT, accept.parse().unwrap())]);
            assert_eq!(preferred_protobuf(&headers), expected, "{accept}");
        }
    }
}
