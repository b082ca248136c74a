//! Reads request bodies in JSON, YAML and Kubernetes' protobuf, within the limits for their size and memory.

use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use http_body_util::BodyExt;
use model::encoding::json_size::{JsonSize, NODES_MAX};
use model::encoding::yaml_copies;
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
/// The values that the anchors, aliases and merge keys of a small YAML body may copy. They fit into the largest reservation.
const YAML_COPIES_MAX: usize = 40_000;
const _: () = assert!(YAML_COPIES_MAX * COST_OF_NODE <= USER_BYTES_MAX);
/// A large body, such as a CRD whose versions share a schema, may copy as many values as JSON of its size can contain.
const YAML_BYTES_PER_COPY: usize = 2;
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
        Format::Yaml => bytes.len() * COST_OF_UNSCANNED_BYTE + yaml_copy_cost(&bytes),
        Format::Protobuf => bytes.len() * COST_OF_UNSCANNED_BYTE,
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

/// Returns the memory for the anchors, aliases and merge keys of a body.
fn yaml_copy_cost(bytes: &[u8]) -> usize {
    match std::str::from_utf8(bytes) {
        // Counting takes time and memory too, so a larger body gets the maximum first.
        Ok(text) if text.len() * COST_OF_UNSCANNED_BYTE <= LIGHT_BYTES_MAX => {
            yaml_copies::count(text, YAML_COPIES_MAX).map_or(USER_BYTES_MAX, |copies| copies * COST_OF_NODE)
        }
        Ok(text) if yaml_copies::may_copy(text) => USER_BYTES_MAX,
        _ => 0,
    }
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
    let limit = (text.len() / YAML_BYTES_PER_COPY).clamp(YAML_COPIES_MAX, NODES_MAX);
    if yaml_copies::count(text, limit).is_none() {
        return Err(failure::bad_request(format!(
            "the body is not valid YAML: its anchors, aliases and merge keys copy more than the budget of {limit} values; expand them, or send JSON"
        )));
    }
    // Both limits count the expansion of aliases too.
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_nodes: NODES_MAX,
            max_total_scalar_bytes: BYTES_MAX,
            enforce_alias_anchor_ratio: false,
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
    fn small_yaml_body_cannot_copy_more_than_its_reservation() {
        let large = format!("{{a: [{}]}}", "0,".repeat(4000));
        let nest = |open: &str, close: &str| format!("{}{large}{}", open.repeat(20), close.repeat(20));
        for text in [
            nest("{<<: ", "}"),
            nest("{!!merge '<<': ", "}"),
            nest("&a [", "]"),
            nest("&a [", ""),
            format!("a: &a {}\nb: {{<<: *a}}", nest("[", "]")),
            format!("a: &a {large}\nb: {{<<: [{}]}}", "*a,".repeat(50)),
        ] {
            let status = parse_yaml(text.as_bytes()).unwrap_err().status().to_string();
            assert!(status.contains("copy more than"), "{}: {status}", &text[..30]);
        }
        assert!(yaml_copy_cost(format!("<<: {large}").as_bytes()) > 4000 * COST_OF_NODE);
    }

    #[test]
    fn hundreds_of_items_can_merge_their_defaults() {
        let defaults = "defaults: &d {for: 5m, labels: {team: shop, severity: page}}";
        let text = format!("{defaults}\nrules:\n{}", "- {<<: *d, for: 1m}\n".repeat(500));
        let parsed = parse_yaml(text.as_bytes()).unwrap();
        assert_eq!(parsed["rules"][499]["for"], "1m");
        assert_eq!(parsed["rules"][499]["labels"]["team"], "shop");
    }

    #[test]
    fn yaml_aliases_cannot_expand_beyond_the_body_limit() {
        let aliases = |count: usize| format!("a: &a {}\nb: [{}]", "x".repeat(100 << 10), "*a,".repeat(count));
        assert!(parse_yaml(aliases(5).as_bytes()).is_ok());
        assert!(parse_yaml(aliases(90).as_bytes()).is_err());
    }
}
