//! Serves the embedded files of `assets/`.

use std::cell::OnceCell;

use bytes::Bytes;
use http::{Request, StatusCode};
use sha2::{Digest, Sha256};

use super::guard::{self, Rejection};
use super::{Reply, reply};
use crate::gzip;

/// The URL path and the content of each file. `build.rs` generates the list.
const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/assets.rs"));
const INDEX: &str = "/assets/index.html";

const CONTENT_TYPES: &[(&str, &str)] = &[
    (".js", "text/javascript; charset=utf-8"),
    (".css", "text/css; charset=utf-8"),
    (".html", "text/html; charset=utf-8"),
    (".svg", "image/svg+xml"),
];

pub(super) struct Assets(Vec<Asset>);

struct Asset {
    path: &'static str,
    content_type: &'static str,
    content: &'static [u8],
    etag: String,
    compressed: OnceCell<Bytes>,
}

impl Assets {
    /// Files of other types, such as an editor's backups, are not served.
    pub(super) fn embedded() -> Self {
        let asset = |&(path, content): &(&'static str, &'static [u8])| {
            let (_, content_type) = CONTENT_TYPES
                .iter()
                .find(|(extension, _)| path.ends_with(extension))?;
            Some(Asset {
                path,
                content_type,
                content,
                // The tag is weak, because it is the same for both encodings.
                etag: format!("W/\"{}\"", hex::encode(&Sha256::digest(content)[..8])),
                compressed: OnceCell::new(),
            })
        };
        Self(FILES.iter().filter_map(asset).collect())
    }

    pub(super) fn respond(&self, request: &Request<()>) -> Result<Reply, Rejection> {
        let path = request.uri().path();
        let is_page = !path.starts_with("/assets/") && !path.starts_with("/api/");
        let wanted = if is_page { INDEX } else { path };
        let asset = self.0.iter().find(|asset| asset.path == wanted);
        let asset = asset.ok_or(Rejection(StatusCode::NOT_FOUND, "not found"))?;
        // Another version of `ctl` may use the same port next time, so browsers must revalidate.
        let mut headers = vec![
            ("content-type", asset.content_type),
            ("cache-control", "no-cache"),
            ("etag", asset.etag.as_str()),
            ("vary", "accept-encoding"),
        ];
        if guard::header(request, "if-none-match") == Some(asset.etag.as_str()) {
            return Ok(reply(StatusCode::NOT_MODIFIED, &headers, Bytes::new()));
        }
        let encodings = guard::header(request, "accept-encoding").unwrap_or_default();
        if !encodings.split(',').any(|encoding| encoding.trim() == "gzip") {
            return Ok(reply(StatusCode::OK, &headers, Bytes::from_static(asset.content)));
        }
        headers.push(("content-encoding", "gzip"));
        let body = asset
            .compressed
            .get_or_init(|| gzip::compress(asset.content).into());
        Ok(reply(StatusCode::OK, &headers, body.clone()))
    }
}
