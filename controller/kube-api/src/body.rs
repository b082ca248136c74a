//! Reads request bodies in JSON, YAML and Kubernetes' protobuf, within the limits for their size and memory.

use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use http_body_util::BodyExt;
use model::encoding::json_size::{JsonSize, NODES_MAX};
use model::patch;
use rpc::load::{self, COST_PER_REQUEST_BYTE, LIGHT_BYTES_MAX, USER_BYTES_MAX};
use serde_json::Value;
use tonic::body::Body;

use crate::ByteCharge;
use crate::failure::{self, Failure};
use crate::{protobuf, strict};

/// Maximum size of a body, the same as that of a Raft log entry.
const BYTES_MAX: usize = 8 << 20;
/// The whole body must arrive within this time.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The estimated memory for each key and value of a body. It covers the parsed body, the manifest reader's tree with its positions, and the
/// typed object.
const COST_OF_NODE: usize = 400;
/// Memory for each byte of YAML or protobuf, whose values cannot be counted before parsing.
const COST_OF_UNSCANNED_BYTE: usize = 48;
/// The minimum reservation of an expensive patch. The size of the patched object is not known yet, and a request reserves only once.
const PATCH_BYTES_MIN: usize = USER_BYTES_MAX / 2;

#[derive(Clone, Copy)]
enum Format {
    Json,
    Yaml,
    Protobuf,
}

/// A complete body, and its charge against the user's limit for bodies in progress.
struct BufferedBody {
    /// Whether a duplicate field is an error.
    is_strict: bool,
    bytes: Vec<u8>,
    hold: ByteCharge,
}

/// A patch and its type.
pub(crate) struct Patch {
    pub(crate) patch_type: PatchType,
    pub(crate) value: Value,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum PatchType {
    Patch(patch::PatchType),
    /// Server-side apply.
    Apply,
}

impl Patch {
    pub(crate) async fn read(request: Request<Body>, hold: ByteCharge) -> Result<Self, Failure> {
        let media_type = media_type(request.headers());
        let how = match media_type.as_str() {
            "application/strategic-merge-patch+json" => PatchType::Patch(patch::PatchType::Strategic),
            "application/merge-patch+json" => PatchType::Patch(patch::PatchType::Merge),
            "application/json-patch+json" => PatchType::Patch(patch::PatchType::Json),
            "application/apply-patch+yaml" => PatchType::Apply,
            other => {
                return Err(failure::unsupported_media_type(format!(
                    "unsupported patch content type `{other}`"
                )));
            }
        };
        let (format, least) = match how {
            PatchType::Apply => (Format::Yaml, 0),
            PatchType::Patch(_) => (Format::Json, PATCH_BYTES_MIN),
        };
        let value = parse(collect(request, hold).await?, format, least).await?;
        if let (PatchType::Patch(patch::PatchType::Json), Value::Array(operations)) = (how, &value) {
            if operations.len() > patch::OPERATIONS_MAX {
                let (count, limit) = (operations.len(), patch::OPERATIONS_MAX);
                return Err(failure::too_large(format!(
                    "the JSON patch has {count} operations, the limit is {limit}"
                )));
            }
            if operations.iter().any(|operation| operation["op"] == "copy") {
                load::reserve(USER_BYTES_MAX).await?;
            }
        }
        Ok(Self {
            patch_type: how,
            value,
        })
    }
}

/// Reads a body that must contain an object.
pub(crate) async fn read(request: Request<Body>, hold: ByteCharge) -> Result<Value, Failure> {
    let value = read_optional(request, hold).await?;
    value.ok_or_else(|| failure::bad_request("the request has no body"))
}

/// Reads a body that is empty or contains an object.
pub(crate) async fn read_optional(
    request: Request<Body>,
    hold: ByteCharge,
) -> Result<Option<Value>, Failure> {
    let media_type = media_type(request.headers());
    let body = collect(request, hold).await?;
    if body.bytes.is_empty() {
        return Ok(None);
    }
    let format = match media_type.as_str() {
        // Some clients send JSON without a content type.
        "" | "application/json" | "*/*" => Format::Json,
        "application/yaml" => Format::Yaml,
        "application/vnd.kubernetes.protobuf" => Format::Protobuf,
        other => {
            return Err(failure::unsupported_media_type(format!(
                "the content type must be application/json, application/yaml or application/vnd.kubernetes.protobuf, not `{other}`"
            )));
        }
    };
    let value = parse(body, format, 0).await?;
    match value.is_object() {
        true => Ok(Some(value)),
        false => Err(failure::bad_request("the body is not an object")),
    }
}

/// Returns the content type without its parameters.
fn media_type(headers: &HeaderMap<HeaderValue>) -> String {
    let text = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let text = text.unwrap_or_default().split(';').next().unwrap_or_default();
    text.trim().to_ascii_lowercase()
}

async fn collect(request: Request<Body>, mut hold: ByteCharge) -> Result<BufferedBody, Failure> {
    let is_strict = strict::is_requested(request.uri());
    let mut body = request.into_body();
    let collecting = async {
        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame =
                frame.map_err(|cause| failure::bad_request(format!("cannot read the body: {cause}")))?;
            let Ok(more) = frame.into_data() else { continue };
            if bytes.len() + more.len() > BYTES_MAX {
                return Err(failure::too_large(format!(
                    "the body has more than {} MiB",
                    BYTES_MAX >> 20
                )));
            }
            hold(more.len())?;
            bytes.extend_from_slice(&more);
        }
        Ok(bytes)
    };
    let collected = tokio::time::timeout(TIMEOUT, collecting).await;
    let late = |_| {
        Failure::new(
            StatusCode::REQUEST_TIMEOUT,
            "Timeout",
            "timed out receiving the body",
        )
    };
    let bytes = collected.map_err(late)??;
    Ok(BufferedBody {
        is_strict,
        bytes,
        hold,
    })
}

/// Reserves the memory for the request and parses its body. `least` is the minimum reservation if the request needs one.
async fn parse(body: BufferedBody, format: Format, least: usize) -> Result<Value, Failure> {
    let BufferedBody {
        is_strict,
        bytes,
        mut hold,
    } = body;
    let copies = bytes.len() * COST_PER_REQUEST_BYTE;
    if copies > LIGHT_BYTES_MAX {
        load::leave_serving_thread().await;
    }
    let values = match format {
        Format::Json => {
            let size = JsonSize::from_text(&bytes);
            check_size(size)?;
            size.nodes * COST_OF_NODE + size.path_bytes
        }
        // A YAML alias can repeat any amount of text, so reserve the maximum.
        Format::Yaml if bytes.contains(&b'&') && bytes.contains(&b'*') => USER_BYTES_MAX,
        Format::Yaml | Format::Protobuf => bytes.len() * COST_OF_UNSCANNED_BYTE,
    };
    match copies + values {
        // The parsed body takes about a quarter of this while the request waits for a quorum.
        cost @ ..=LIGHT_BYTES_MAX => hold(cost / 4)?,
        cost => load::reserve(cost.max(least)).await?,
    }
    load::hold_until_done(hold);
    let value = match format {
        Format::Json if is_strict => {
            let value = parse_json(&bytes)?;
            return strict::check_duplicates(&bytes, &value).map(|()| value);
        }
        Format::Json => return parse_json(&bytes),
        Format::Yaml => parse_yaml(&bytes)?,
        Format::Protobuf => protobuf::to_json(&bytes)?,
    };
    check_size(JsonSize::from_value(&value))?;
    Ok(value)
}

fn check_size(size: JsonSize) -> Result<(), Failure> {
    size.check()
        .map_err(|cause| failure::too_large(format!("the body {cause}")))
}

fn parse_json(bytes: &[u8]) -> Result<Value, Failure> {
    serde_json::from_slice(bytes)
        .map_err(|cause| failure::bad_request(format!("the body is not valid JSON: {cause}")))
}

pub(crate) fn parse_yaml(bytes: &[u8]) -> Result<Value, Failure> {
    let text = std::str::from_utf8(bytes)
        .map_err(|cause| failure::bad_request(format!("the body is not valid UTF-8: {cause}")))?;
    // Both limits count the expansion of aliases too.
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_nodes: NODES_MAX,
            max_total_scalar_bytes: BYTES_MAX,
        },
    };
    let value = serde_saphyr::from_str_with_options(text, options);
    value.map_err(|cause| {
        let invalid =
            || failure::bad_request(format!("the body is not valid YAML: {}", cause.without_snippet()));
        strict::duplicate_keys(text).unwrap_or_else(invalid)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_aliases_cannot_expand_beyond_the_body_limit() {
        let aliases = |count: usize| format!("a: &a {}\nb: [{}]", "x".repeat(100 << 10), "*a,".repeat(count));
        assert!(parse_yaml(aliases(5).as_bytes()).is_ok());
        assert!(parse_yaml(aliases(90).as_bytes()).is_err());
    }
}
