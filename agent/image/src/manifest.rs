//! Parses image manifests and indexes, and selects the image for this platform.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::platform::{Platform, PlatformMatcher};
use super::{Digest, ImageError, parse_document};

/// Limits on the nesting depth of indexes, and on the number of manifests examined to find an image.
pub(super) const INDEX_DEPTH_MAX: u32 = 4;
pub(super) const MANIFESTS_MAX: usize = 16;

/// The document that an image reference resolves to.
#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // only one short-lived value exists
pub(super) enum Manifest {
    Index(Vec<Descriptor>),
    Image(Image),
}

/// An image manifest: the descriptors of the configuration and the layers.
#[derive(Debug)]
pub(super) struct Image {
    pub config: Descriptor,
    pub layers: Vec<Descriptor>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Descriptor {
    pub digest: Digest,
    #[serde(default)]
    pub media_type: String,
    #[serde(default)]
    pub size: i64,
    pub annotations: Option<BTreeMap<String, String>>,
    /// Download URLs of a foreign layer, which the registry does not store (descriptor.md, `urls`).
    pub urls: Option<Vec<String>>,
    pub platform: Option<Platform>,
}

/// The union of the fields of all manifest formats.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawManifest {
    #[serde(default)]
    media_type: String,
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    fs_layers: Option<IgnoredAny>,
}

impl Manifest {
    /// Parses a document that was served as `media_type` (empty if unknown).
    ///
    /// Rejects a document that is both an index and a manifest, because clients could resolve one digest to different images
    /// (CVE-2021-41190). Also rejects a document whose media type contradicts its content (OCI image specification 1.1,
    /// manifest.md and image-index.md, `mediaType`; distribution specification 1.1, "Pulling manifests").
    pub(super) fn parse(
        bytes: &[u8],
        media_type: &str,
        what: impl Fn() -> String,
    ) -> Result<Self, ImageError> {
        let read: RawManifest = parse_document(bytes, &what)?;
        let refused = |reason: &str| {
            Err(ImageError::Invalid {
                what: what(),
                reason: reason.to_owned(),
            })
        };
        let is_index = read.manifests.is_some();
        let declared = [&*read.media_type, media_type].map(is_index_type);
        if declared.contains(&Some(!is_index)) {
            return refused(
                "its media type and its content disagree on whether it is an index or an image manifest",
            );
        }
        match (read.manifests, read.config, read.layers, read.fs_layers) {
            (Some(_), Some(_), ..) | (Some(_), _, Some(_), _) | (Some(_), .., Some(_)) => {
                refused("it is both an index and an image manifest")
            }
            (Some(manifests), ..) => Ok(Self::Index(manifests)),
            (None, Some(config), Some(mut layers), _) => {
                // If no entry has a standard layer media type, every entry is treated as a layer.
                if layers.iter().any(|layer| is_layer_type(&layer.media_type)) {
                    layers.retain(|layer| is_layer_type(&layer.media_type));
                }
                Ok(Self::Image(Image { config, layers }))
            }
            (None, .., Some(_)) => {
                refused("Docker schema 1 is not supported; push the image again with a current tool")
            }
            _ => refused("it is not an image manifest: it needs `config` and `layers`, or `manifests`"),
        }
    }
}

/// Whether an entry of `layers` is part of the root file system. containerd skips the rest, such as attestations (core/unpack).
fn is_layer_type(media_type: &str) -> bool {
    media_type.is_empty()
        || media_type.starts_with("application/vnd.oci.image.layer.")
        || media_type.starts_with("application/vnd.docker.image.rootfs.")
}

/// Returns true for an index media type, false for a manifest media type, and `None` for any other.
fn is_index_type(media_type: &str) -> Option<bool> {
    match media_type.split(';').next().unwrap_or_default().trim() {
        "application/vnd.oci.image.index.v1+json"
        | "application/vnd.docker.distribution.manifest.list.v2+json" => Some(true),
        "application/vnd.oci.image.manifest.v1+json"
        | "application/vnd.docker.distribution.manifest.v2+json" => Some(false),
        _ => None,
    }
}

/// Returns the index entries that can run on the node, best first. Entries without a platform come last; their configuration decides
/// (containerd, `images/image.go`, `Manifest`).
pub(super) fn compatible_entries(index: Vec<Descriptor>, matcher: &mut PlatformMatcher) -> Vec<Descriptor> {
    let mut fitting: Vec<(u32, Descriptor)> = index
        .into_iter()
        // image-index.md, `manifests`: a media type that is not known "MUST be ignored".
        .filter(|entry| entry.media_type.is_empty() || is_index_type(&entry.media_type).is_some())
        .filter_map(|entry| match &entry.platform {
            Some(platform) => Some((matcher.rank(platform)?, entry)),
            None => Some((u32::MAX, entry)),
        })
        .collect();
    fitting.sort_by_key(|(rank, _)| *rank);
    fitting.into_iter().map(|(_, entry)| entry).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const INDEX: &str = "application/vnd.oci.image.index.v1+json";
    const IMAGE: &str = "application/vnd.oci.image.manifest.v1+json";

    fn digest(number: usize) -> String {
        format!("sha256:{number:064}")
    }

    fn selected_entries(platforms: &[serde_json::Value]) -> Vec<usize> {
        let entries: Vec<_> = platforms
            .iter()
            .enumerate()
            .map(|(number, platform)| json!({"mediaType": IMAGE, "digest": digest(number), "platform": platform}))
            .collect();
        let bytes = json!({"schemaVersion": 2, "manifests": entries}).to_string();
        let Ok(Manifest::Index(index)) = Manifest::parse(bytes.as_bytes(), INDEX, String::new) else {
            panic!("{bytes} is an index");
        };
        let all = compatible_entries(index, &mut PlatformMatcher::new("amd64"));
        all.iter()
            .map(|entry| entry.digest.hex().parse().unwrap())
            .collect()
    }

    #[test]
    fn compatible_platforms_are_selected_best_first() {
        let linux = |architecture: &str, variant: &str| json!({"os": "linux", "architecture": architecture, "variant": variant});
        let own = json!({"os": "linux", "architecture": "amd64"});
        for (platforms, expected) in [
            (vec![linux("amd64", "v3"), own.clone()], vec![1]),
            (
                vec![linux("amd64", "v4"), linux("amd64", "v1"), linux("amd64", "v2")],
                vec![1],
            ),
            (
                vec![linux("386", ""), linux("arm64", "v8"), own.clone()],
                vec![2, 0],
            ),
            (vec![json!(null), own.clone()], vec![1, 0]),
            (
                vec![
                    json!({"os": "unknown", "architecture": "unknown"}),
                    linux("x86_64", ""),
                ],
                vec![1],
            ),
            (
                vec![
                    json!({"os": "windows", "architecture": "amd64"}),
                    linux("amd64", "v3"),
                ],
                vec![],
            ),
            (vec![own.clone(), own.clone()], vec![0, 1]),
        ] {
            assert_eq!(selected_entries(&platforms), expected, "{platforms:?}");
        }
    }

    #[test]
    fn entry_with_unknown_media_type_is_ignored() {
        let entry = |media_type: &str| json!({"mediaType": media_type, "digest": digest(1)});
        let index = [entry("application/x"), entry(INDEX), entry("")];
        let index = index.map(|entry| serde_json::from_value(entry).unwrap());
        assert_eq!(
            compatible_entries(index.into(), &mut PlatformMatcher::new("amd64")).len(),
            2
        );
    }

    #[test]
    fn an_attestation_among_the_layers_is_skipped() {
        let entry = |media_type: &str| json!({"mediaType": media_type, "digest": digest(1)});
        let layers = [
            "application/vnd.oci.image.layer.v1.tar",
            "application/vnd.in-toto+json",
        ];
        let document = json!({"config": entry(""), "layers": layers.map(entry)}).to_string();
        let manifest = Manifest::parse(document.as_bytes(), IMAGE, String::new).unwrap();
        assert!(matches!(manifest, Manifest::Image(image) if image.layers.len() == 1));
    }

    #[test]
    fn ambiguous_or_mislabelled_manifest_is_rejected() {
        let entry = json!({"digest": digest(1), "size": 1});
        let (config, layers) = (entry.clone(), json!([entry]));
        let image = json!({"config": config, "layers": layers});
        let named = |media_type: &str| json!({"mediaType": media_type, "config": config, "layers": layers});
        for (document, media_type, is_accepted) in [
            (image.clone(), "", true),
            (image.clone(), "text/plain; charset=utf-8", true),
            (image.clone(), &*format!("{IMAGE}; charset=utf-8"), true),
            (image, INDEX, false),
            (named(IMAGE), IMAGE, true),
            (named(INDEX), "", false),
            (json!({"manifests": layers}), INDEX, true),
            (json!({"manifests": layers}), IMAGE, false),
            (json!({"manifests": layers, "config": null}), "", true),
            (
                json!({"manifests": layers, "config": config, "layers": layers}),
                "",
                false,
            ),
            (json!({"manifests": layers, "config": config}), INDEX, false),
            (
                json!({"manifests": [], "layers": layers, "config": config}),
                IMAGE,
                false,
            ),
            (json!({"schemaVersion": 1, "fsLayers": []}), "", false),
            (json!({"config": config}), "", false),
            (json!({}), "", false),
        ] {
            let read = Manifest::parse(document.to_string().as_bytes(), media_type, String::new);
            assert_eq!(read.is_ok(), is_accepted, "{document} as {media_type}: {read:?}");
        }
    }
}
