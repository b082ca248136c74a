//! Chooses between JSON and protobuf for the objects of a response.
//!
//! Protobuf is used for whole objects of built-in kinds. Everything else is JSON, which every client accepts as its second choice: tables,
//! metadata, custom resources and their definitions, other API versions of a kind, and errors.

use http::header::ACCEPT;
use http::{HeaderMap, Response, StatusCode};
use model::Kind;
use proto::v1::Object;
use serde::Serialize;
use serde_json::Value;
use tonic::Status;
use tonic::body::Body;

use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::path::Target;
use crate::protobuf::{self, KindMessage, ValueWriter};
use crate::response::{self, ResponseFormat};

/// The encoding of one response.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Encoding {
    Json,
    Protobuf(KindMessage),
}

impl Encoding {
    pub(crate) fn select(call: &RequestContext, target: &Target) -> Self {
        let kind = target.kind;
        let is_supported = call.format == ResponseFormat::Full
            && !kind.is_custom()
            && kind != Kind::CustomResourceDefinition;
        if !is_supported || !prefers_protobuf(call.headers()) {
            return Self::Json;
        }
        KindMessage::find(kind.api_version(), kind.as_str()).map_or(Self::Json, Self::Protobuf)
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
        message.append_object(&mut encoded, |writer: ValueWriter<'_>| {
            model::client_view::serialize(object, writer)
        })?;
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

/// Whether the first media type in `Accept` is protobuf for whole objects.
fn prefers_protobuf(headers: &HeaderMap) -> bool {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    let first = accept
        .and_then(|accept| accept.split(',').next())
        .unwrap_or_default();
    let mut parts = first.split(';').map(str::trim);
    parts.next() == Some(protobuf::MEDIA_TYPE) && parts.all(|parameter| parameter == "stream=watch")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protobuf_is_used_only_as_the_first_choice_for_whole_objects() {
        for (accept, expected) in [
            ("application/vnd.kubernetes.protobuf, */*", true),
            (
                "application/vnd.kubernetes.protobuf;stream=watch,application/json",
                true,
            ),
            ("application/json, application/vnd.kubernetes.protobuf", false),
            (
                "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1",
                false,
            ),
            ("", false),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT, accept.parse().unwrap())]);
            assert_eq!(prefers_protobuf(&headers), expected, "{accept}");
        }
    }
}
