//! Serves the OpenAPI documents of built-in and custom kinds: version 2 as JSON or protobuf, and version 3 for each group version.
//!
//! kubectl reads them for `apply`, `explain` and validation, and Terraform and Argo CD for types and merge keys. Built-in definitions are
//! generated from Bulkhead's schema and have Kubernetes' names.

mod built_in;
mod cache;
mod custom;
mod document;
mod paths;
mod protobuf;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, LazyLock};

use http::header::{ACCEPT, CACHE_CONTROL, ETAG, IF_NONE_MATCH};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use model::crd::{Definition, Definitions};
use serde_json::{Map, json};
use tonic::body::Body;

pub(crate) use self::cache::Cache;
use self::document::{Document, Format};
use crate::failure::{self, Failure};
use crate::path::Route;
use crate::query::Query;
use crate::{VERSION, discovery, response};

/// The media type of OpenAPI 2 in protobuf, the only form that kubectl accepts. Clients request it with `@` in place of a dot, but old ones
/// cannot parse that spelling in a response.
const V2_PROTOBUF_TYPE: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
/// For a URL that contains the hash of its content.
const CACHE_IMMUTABLE: &str = "private, max-age=31536000, immutable";

/// The hash of everything that the built-in definitions depend on.
static SCHEMA_HASH: LazyLock<u64> = LazyLock::new(|| hash((VERSION, proto::DESCRIPTORS, proto::COMMENTS)));

/// Serves a path below `/openapi`.
pub(crate) async fn serve(
    cache: &Cache,
    route: &Route,
    query: &Query,
    headers: &HeaderMap<HeaderValue>,
    definitions: &Definitions,
) -> Result<Response<Body>, Failure> {
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let document = match route {
        Route::OpenApiV2 => Document {
            format: match header(ACCEPT).is_some_and(|accept| accept.contains("protobuf")) {
                true => Format::V2Protobuf,
                false => Format::V2Json,
            },
            api_version: None,
            crds: definitions.established().cloned().collect(),
        },
        Route::OpenApiV3(api_version) => {
            let found = group_versions(definitions).remove_entry(api_version);
            v3_document(found.ok_or_else(failure::path_not_found)?)
        }
        _ => return Ok(v3_index(definitions)),
    };
    let (hash, format) = (document_hash(&document), document.format);
    let tag = format!("\"{hash}\"");
    let mut response = match header(IF_NONE_MATCH) == Some(tag.as_str()) {
        true => response::with_content(StatusCode::NOT_MODIFIED, media_type(format), ""),
        false => {
            let packed = cache.get(&hash, move || document.to_gzip()).await?;
            cache::unpack_if_needed(headers, media_type(format), packed)
        }
    };
    let own = response.headers_mut();
    own.extend(HeaderValue::try_from(tag).ok().map(|tag| (ETAG, tag)));
    if query.text("hash") == hash {
        own.insert(CACHE_CONTROL, HeaderValue::from_static(CACHE_IMMUTABLE));
    }
    Ok(response)
}

fn media_type(format: Format) -> &'static str {
    match format {
        Format::V2Protobuf => V2_PROTOBUF_TYPE,
        Format::V2Json | Format::V3 => "application/json",
    }
}

/// Returns the CRDs of each served group version.
fn group_versions(definitions: &Definitions) -> BTreeMap<String, Vec<Arc<Definition>>> {
    let mut all = BTreeMap::from_iter(discovery::versions().map(|version| (version.to_owned(), Vec::new())));
    for crd in definitions.established() {
        for version in crd.versions() {
            let crds = all.entry(crd.api_version(version.name())).or_default();
            crds.push(crd.clone());
        }
    }
    all
}

fn v3_document((api_version, crds): (String, Vec<Arc<Definition>>)) -> Document {
    Document {
        format: Format::V3,
        api_version: Some(api_version),
        crds,
    }
}

/// Lists the OpenAPI 3 documents. Clients cache them by URL, so each URL changes with its document.
fn v3_index(definitions: &Definitions) -> Response<Body> {
    let paths = group_versions(definitions).into_iter().map(|entry| {
        let path = paths::root(&entry.0);
        let url = format!("/openapi/v3{path}?hash={}", document_hash(&v3_document(entry)));
        let name = path.trim_start_matches('/').to_owned();
        (name, json!({ "serverRelativeURL": url }))
    });
    response::json(StatusCode::OK, &json!({ "paths": Map::from_iter(paths) }))
}

/// Identifies the content of a document without building it.
fn document_hash(document: &Document) -> String {
    let crds = Vec::from_iter(document.crds.iter().map(|crd| (crd.name(), crd.revision())));
    let sum = hash((*SCHEMA_HASH, document.format, &document.api_version, crds));
    format!("{sum:016X}")
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
