//! Imports an OCI image layout, a `docker save` archive or a root file system tarball. The archive may be uncompressed, gzip or
//! zstd.
//!
//! The caller spools the archive to a file, so its members can be read in place and in any order.

mod archive_index;

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::json;

use super::bounded::LimitedReader;
use super::layer::{Compression, decompress, detect_compression};
use super::layer_store::{ExpectedLayer, LayerStack, all_directory_names, check_layer_count};
use super::lower_layers::LowerLayers;
use super::manifest::{Descriptor, INDEX_DEPTH_MAX, MANIFESTS_MAX, Manifest, compatible_entries};
use super::platform::PlatformMatcher;
use super::{
    ConfigDocument, Digest, Image, ImageError, ImageRecord, Store, normalize, now_ms, parse_document, unpack,
};
use archive_index::{ArchiveFile, ArchiveIndex, blob_path, clone_and_rewind};

/// An import failed. It leaves nothing behind.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The input is not an archive, or is corrupt.
    #[error("the archive is not readable")]
    Archive {
        /// Cause.
        source: io::Error,
    },
    /// Neither the archive nor the caller names the image.
    #[error("the archive names no image; give a name: `ctl image import FILE NAME`")]
    NoName,
    /// A name from the caller or the archive is not a valid image reference.
    #[error("`{name}` is not an image name: {reason}")]
    InvalidName {
        /// The invalid name.
        name: String,
        /// The reason why it is invalid.
        reason: String,
    },
    /// The archive references a file that it does not contain.
    #[error("the archive has no {part}")]
    Missing {
        /// The missing file.
        part: String,
    },
    /// The archive lists the node's platform, but lacks its manifest.
    #[error(
        "the archive lacks the linux/{} image of {reference}; export all platforms, or select other nodes with --node",
        base::ARCHITECTURE
    )]
    PlatformNotExported {
        /// The image.
        reference: String,
    },
    /// A file of the archive could not be added to the store.
    #[error(transparent)]
    Image(#[from] ImageError),
}

/// The container defaults for an image imported from a root file system.
#[derive(Clone, Debug, Default)]
pub struct RootfsDefaults {
    /// The default command.
    pub cmd: Vec<String>,
}

impl Store {
    /// Creates a temporary file in the store for spooling an archive. Dropping it removes the file.
    pub fn spool(&self) -> Result<Spool, ImageError> {
        let path = self.temporary_path();
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(&path);
        Ok(Spool {
            file: file.map_err(ImageError::io("create", &path))?,
            path,
        })
    }

    /// Imports a spooled archive. `name` names the archive's only image. Without it, the names in the archive are used.
    pub fn import(
        &self,
        archive: &File,
        name: Option<&str>,
        defaults: &RootfsDefaults,
    ) -> Result<Vec<Image>, ImportError> {
        let failed = |source| ImportError::Archive { source };
        let plain;
        let archive = match detect_file_compression(archive).map_err(failed)? {
            Compression::None => archive,
            _ => {
                let size = archive.metadata().map_err(failed)?.len();
                plain = self.decompress_to_spool(archive, unpack::unpacked_bytes_max(size))?;
                &plain.file
            }
        };
        let parts = ArchiveIndex::read(archive)?;
        if parts.files.contains_key(Path::new("oci-layout"))
            && parts.files.contains_key(Path::new("index.json"))
        {
            return self.import_oci(&parts, name);
        }
        if parts.files.contains_key(Path::new("manifest.json")) {
            return self.import_docker(&parts, name);
        }
        Ok(vec![self.import_rootfs(
            archive,
            name.ok_or(ImportError::NoName)?,
            defaults,
        )?])
    }

    /// Decompresses an archive to a temporary file. Fails if the result exceeds `limit` bytes.
    pub(super) fn decompress_to_spool(&self, archive: &File, limit: u64) -> Result<Spool, ImportError> {
        let failed = |source| ImportError::Archive { source };
        let reader = decompress(clone_and_rewind(archive).map_err(failed)?).map_err(failed)?;
        let plain = self.spool()?;
        io::copy(&mut LimitedReader::new(reader, limit), &mut &plain.file)
            .map_err(ImageError::io("write", &plain.path))?;
        Ok(plain)
    }

    fn import_oci(&self, parts: &ArchiveIndex, name: Option<&str>) -> Result<Vec<Image>, ImportError> {
        let what = || "index.json".to_owned();
        let Manifest::Index(entries) = Manifest::parse(&parts.read_file("index.json")?, "", what)? else {
            return Err(ImageError::Invalid {
                what: what(),
                reason: "it is not an image index".to_owned(),
            }
            .into());
        };
        // Entries with the same name are platform variants of one image.
        let mut found: Vec<(Option<String>, Vec<Descriptor>)> = Vec::new();
        for entry in entries {
            let own = annotated_name(&entry);
            match found.iter_mut().find(|(name, _)| *name == own) {
                Some((_, same)) => same.push(entry),
                None => found.push((own, vec![entry])),
            }
        }
        let several = found.len() > 1;
        let mut images = Vec::new();
        for (own, entries) in found {
            let reference = match (name, own) {
                (Some(name), own) if !several || own.as_deref() == Some(name) => normalize_name(name)?,
                (Some(_), _) => continue,
                (None, Some(own)) => normalize_name(&own)?,
                (None, None) if several => continue,
                (None, None) => return Err(ImportError::NoName),
            };
            images.push(self.import_oci_image(parts, &reference, entries)?);
        }
        if images.is_empty() {
            Err(ImportError::NoName)
        } else {
            Ok(images)
        }
    }

    /// Imports the image for this platform from the entries of an index, including nested indexes.
    fn import_oci_image(
        &self,
        parts: &ArchiveIndex,
        reference: &str,
        entries: Vec<Descriptor>,
    ) -> Result<Image, ImportError> {
        let mut matcher = PlatformMatcher::new(base::ARCHITECTURE);
        // The name resolves to the top-level entry's digest, as in a registry. A single entry is accepted without a platform.
        let (entries, only) = match entries.len() {
            1 => (entries, true),
            _ => (compatible_entries(entries, &mut matcher), false),
        };
        let mut left: Vec<_> = entries
            .into_iter()
            .rev()
            .map(|entry| (entry.digest.clone(), entry, 0))
            .collect();
        for _ in 0..MANIFESTS_MAX {
            let Some((digest, entry, depth)) = left.pop() else {
                break;
            };
            // An export of one platform keeps the image's whole index, but omits the other manifests.
            if depth > 0 && entry.platform.is_some() && !parts.files.contains_key(&blob_path(&entry.digest)) {
                return Err(ImportError::PlatformNotExported {
                    reference: reference.to_owned(),
                });
            }
            let bytes = parts.read_blob(&entry)?;
            match Manifest::parse(&bytes, &entry.media_type, || format!("manifest {}", entry.digest))? {
                Manifest::Index(entries) if depth < INDEX_DEPTH_MAX => {
                    let entries = compatible_entries(entries, &mut matcher).into_iter().rev();
                    left.extend(entries.map(|entry| (digest.clone(), entry, depth + 1)));
                }
                Manifest::Index(_) => {}
                Manifest::Image(manifest) => {
                    let config = parts.read_blob(&manifest.config)?;
                    let has_platform = entry.platform.is_some() || (only && depth == 0);
                    let what = || format!("configuration of {reference}");
                    if !has_platform && !matcher.accepts(&parse_document(&config, what)?) {
                        continue;
                    }
                    let layers: Vec<ArchiveFile> = manifest
                        .layers
                        .iter()
                        .map(|layer| parts.file(&blob_path(&layer.digest)))
                        .collect::<Result<_, _>>()?;
                    let expected: Vec<Digest> =
                        manifest.layers.into_iter().map(|layer| layer.digest).collect();
                    return self.import_layers(
                        reference,
                        digest.to_string(),
                        &config,
                        &layers,
                        Some(&expected),
                    );
                }
            }
        }
        Err(matcher.into_error(reference).into())
    }

    fn import_docker(&self, parts: &ArchiveIndex, name: Option<&str>) -> Result<Vec<Image>, ImportError> {
        let manifests: Vec<DockerManifest> = parts.read_json("manifest.json")?;
        let several = manifests.len() > 1;
        let mut images = Vec::new();
        for manifest in &manifests {
            let own = manifest.repo_tags.clone().unwrap_or_default();
            let names: Vec<String> = match name {
                Some(name) if !several || own.iter().any(|own| own == name) => vec![normalize_name(name)?],
                Some(_) => continue,
                None => own
                    .iter()
                    .map(|own| normalize_name(own))
                    .collect::<Result<_, _>>()?,
            };
            let config = parts.read_file(&manifest.config)?;
            let layers: Vec<ArchiveFile> = manifest
                .layers
                .iter()
                .map(|layer| parts.file(Path::new(layer)))
                .collect::<Result<_, _>>()?;
            for reference in names {
                // The format has no manifest digest, so the configuration's digest identifies the image, like Docker's image ID.
                images.push(self.import_layers(
                    &reference,
                    Digest::sha256(&config).to_string(),
                    &config,
                    &layers,
                    None,
                )?);
            }
        }
        if images.is_empty() {
            Err(ImportError::NoName)
        } else {
            Ok(images)
        }
    }

    /// Imports a root file system as an image with one layer.
    fn import_rootfs(
        &self,
        archive: &File,
        name: &str,
        defaults: &RootfsDefaults,
    ) -> Result<Image, ImportError> {
        let reference = normalize_name(name)?;
        let failed = |source| ImportError::Archive { source };
        let size = archive.metadata().map_err(failed)?.len();
        let layer = self.add_layer(clone_and_rewind(archive).map_err(failed)?, size, None)?;
        let _hold = self.pin_layers(std::slice::from_ref(&layer.name));
        // A root file system declares no platform, and nothing reads this one. It is fixed so that the image has the same digest on
        // every node.
        let config = json!({
            "architecture": "amd64", "os": "linux",
            "config": { "Cmd": defaults.cmd, "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"] },
            "rootfs": { "type": "layers", "diff_ids": [layer.name] },
        });
        let config = config.to_string().into_bytes();
        let digest = Digest::sha256(&config);
        let record = ImageRecord {
            digest: digest.to_string(),
            config: digest,
            layers: vec![layer.name],
            size_bytes: layer.bytes,
            id_max: layer.id_max,
            created_ms: now_ms(),
        };
        self.sync_layers()?;
        Ok(self.add(&reference, record, &config)?)
    }

    /// Unpacks an image's layers from the archive and records the image.
    fn import_layers(
        &self,
        reference: &str,
        digest: String,
        config: &[u8],
        layers: &[ArchiveFile],
        expected: Option<&[Digest]>,
    ) -> Result<Image, ImportError> {
        let parsed: ConfigDocument = parse_document(config, || format!("configuration of {reference}"))?;
        let diff_ids = parsed.rootfs.diff_ids;
        check_layer_count(reference, diff_ids.len(), layers.len())?;
        let _hold = self.pin_layers(&all_directory_names(&diff_ids));
        let mut stack = LayerStack::default();
        for (number, part) in layers.iter().enumerate() {
            let blob = expected.and_then(|expected| expected.get(number));
            let upto = diff_ids.get(..=number).unwrap_or_default();
            let layer = match self.find_layer(upto)? {
                Some(layer) => layer,
                None => {
                    let reader = part.open().map_err(|source| ImportError::Archive { source })?;
                    let below = stack.names.iter().rev().map(|name| self.layer_path(name));
                    let expected = ExpectedLayer {
                        blob,
                        diff_ids: upto,
                        lower_layers: &LowerLayers::new(below.collect()),
                    };
                    self.add_layer(reader, part.size, Some(expected))?
                }
            };
            stack.push(layer);
        }
        let record = self.build_record(digest, Digest::sha256(config), stack)?;
        // An imported image cannot be fetched again, so it must be durable before the import is acknowledged.
        self.sync_layers()?;
        Ok(self.add(reference, record, config)?)
    }
}

/// A temporary file in the store.
#[derive(Debug)]
pub struct Spool {
    /// Open for reading and writing.
    pub file: File,
    path: PathBuf,
}

impl Drop for Spool {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "failed to remove a spooled archive");
        }
    }
}

/// Returns the image name from an index entry's annotations: containerd's, or the standard one (annotations.md).
fn annotated_name(entry: &Descriptor) -> Option<String> {
    let annotations = entry.annotations.as_ref()?;
    ["io.containerd.image.name", "org.opencontainers.image.ref.name"]
        .iter()
        .find_map(|key| annotations.get(*key))
        .filter(|own| normalize_name(own).is_ok())
        .cloned()
}

fn normalize_name(name: &str) -> Result<String, ImportError> {
    normalize(name).map_err(|reason| ImportError::InvalidName {
        name: name.to_owned(),
        reason: reason.into(),
    })
}

fn detect_file_compression(file: &File) -> io::Result<Compression> {
    let mut magic = Vec::new();
    clone_and_rewind(file)?.take(4).read_to_end(&mut magic)?;
    Ok(detect_compression(&magic))
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerManifest {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}
