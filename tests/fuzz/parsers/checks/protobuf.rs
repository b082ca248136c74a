//! Properties of the protobuf codec. An input is the body of a request: protobuf if it has the magic prefix, and otherwise YAML.

use model::encoding::json_size::JsonSize;
use model::{Kind, client_view};
use serde::Serialize;
use serde_json::Value;

use crate::body::parse_yaml;
use crate::protobuf::{Content, KindMessage, ValueWriter, to_json};

/// Checks that a decoded body survives encoding, and that every accepted object can be encoded. One that cannot would fail whole lists.
pub fn check(bytes: &[u8]) {
    let is_protobuf = bytes.starts_with(b"k8s\0");
    let body = if is_protobuf {
        to_json(bytes)
    } else {
        parse_yaml(bytes)
    };
    let body = match body {
        Ok(body) if JsonSize::from_value(&body).check().is_ok() => body,
        Ok(_) => return,
        Err(failure) => return assert!(failure.code().is_client_error()),
    };
    // CRDs are decoded from protobuf, but always returned as JSON.
    let mut kinds = Kind::ALL
        .into_iter()
        .filter(|kind| kind.is_kubernetes() && *kind != Kind::CustomResourceDefinition);
    let Some(kind) =
        kinds.find(|kind| body["kind"] == kind.as_str() && body["apiVersion"] == kind.api_version())
    else {
        return;
    };
    let Ok(object) = client_view::from_json(kind, &body) else {
        return;
    };
    let view = client_view::to_json(&object);
    let direct = encode_and_decode(kind, |writer: ValueWriter<'_>| {
        client_view::serialize(object, writer)
    });
    assert_eq!(
        direct,
        encode_and_decode(kind, |writer: ValueWriter<'_>| view.serialize(writer))
    );
    if is_protobuf
        && let Some(again) = encode_and_decode(kind, |writer: ValueWriter<'_>| body.serialize(writer))
    {
        assert_eq!(again, body);
    }
}

/// Returns `None` if the object exceeds the limit of a request, as its defaults can cause.
fn encode_and_decode(kind: Kind, content: impl Content) -> Option<Value> {
    let message = KindMessage::find(kind.api_version(), kind.as_str()).expect("the table has every kind");
    let mut encoded = Vec::new();
    message
        .append_object(&mut encoded, content)
        .expect("an accepted object can be encoded");
    to_json(&encoded)
        .inspect_err(|failure| assert_eq!(failure.code(), 413, "{failure:?}"))
        .ok()
}

#[test]
fn corpus_survives_encoding_and_decoding() {
    testkit::corpus::replay("protobuf", check);
}
