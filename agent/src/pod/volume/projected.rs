//! Projected and downwardAPI volumes. All their files are updated atomically, like those of a ConfigMap volume.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use model::Kind;
use model::pod_spec::token_volume::ROOT_CA_CONFIG_MAP;
use proto::v1::downward_api_volume_file::Source as From;
use proto::v1::volume_projection::Source as Projection;
use proto::v1::{DownwardApiVolumeFile, ObjectMeta, ServiceAccountTokenProjection, Volume, volume};

use super::config::{self, Payload, PayloadFile};
use super::{PodVolumes, VolumeError};
use crate::configs::Content;
use crate::node_status::ResourceAmounts;
use crate::pod::oci::downward;
use crate::pod::token;

/// One of the sources of a volume.
enum ProjectedSource<'a> {
    /// Keys of a ConfigMap or a Secret.
    Keys(config::Source<'a>),
    /// Fields of the pod.
    Fields(&'a [DownwardApiVolumeFile]),
    /// A ServiceAccount token.
    Token(&'a ServiceAccountTokenProjection),
}

/// Returns the sources and the default file mode of a projected or downwardAPI volume, and `None` for other volumes.
fn projected_sources(volume: &Volume) -> Option<(Vec<ProjectedSource<'_>>, Option<i32>)> {
    match volume.source.as_ref()? {
        volume::Source::DownwardApi(it) => Some((vec![ProjectedSource::Fields(&it.items)], it.default_mode)),
        volume::Source::Projected(it) => {
            let sources = it.sources.iter().filter_map(|one| one.source.as_ref());
            let parts = sources.map(|source| match source {
                Projection::Secret(secret) => ProjectedSource::Keys(config::Source {
                    kind: Kind::Secret,
                    name: &secret.name,
                    items: &secret.items,
                    default_mode: it.default_mode,
                    optional: secret.optional == Some(true),
                }),
                Projection::ConfigMap(map) => ProjectedSource::Keys(config::Source {
                    kind: Kind::ConfigMap,
                    name: &map.name,
                    items: &map.items,
                    default_mode: it.default_mode,
                    optional: map.optional == Some(true),
                }),
                Projection::DownwardApi(fields) => ProjectedSource::Fields(&fields.items),
                Projection::ServiceAccountToken(token) => ProjectedSource::Token(token),
            });
            Some((parts.collect(), it.default_mode))
        }
        _ => None,
    }
}

/// ConfigMaps and Secrets in a volume.
pub(super) fn config_sources(volume: &Volume) -> impl Iterator<Item = config::Source<'_>> {
    let parts = projected_sources(volume).into_iter().flat_map(|(parts, _)| parts);
    parts.filter_map(|part| match part {
        ProjectedSource::Keys(source) => Some(source),
        ProjectedSource::Fields(_) | ProjectedSource::Token(_) => None,
    })
}

/// Paths of the pod's fields in a volume.
pub(in crate::pod) fn field_paths(volume: &Volume) -> impl Iterator<Item = &str> {
    let parts = projected_sources(volume).into_iter().flat_map(|(parts, _)| parts);
    let files = parts.flat_map(|part| match part {
        ProjectedSource::Fields(files) => files,
        ProjectedSource::Keys(_) | ProjectedSource::Token(_) => &[],
    });
    files.filter_map(|file| match &file.source {
        Some(From::FieldRef(field)) => Some(field.field_path.as_str()),
        Some(From::ResourceFieldRef(_)) | None => None,
    })
}

impl PodVolumes<'_> {
    /// Creates or updates the volume. If a source was deleted, the volume stays unchanged.
    pub(super) fn prepare_projected(
        &self,
        volume: &Volume,
        account: &token::TokenResult,
    ) -> Result<(), VolumeError> {
        let Some((parts, mode)) = projected_sources(volume) else {
            return Ok(());
        };
        let path = self.paths.volume(&volume.name);
        let is_secret = |part: &ProjectedSource| match part {
            ProjectedSource::Keys(source) => source.kind == Kind::Secret,
            ProjectedSource::Token(_) => true,
            ProjectedSource::Fields(_) => false,
        };
        if parts.iter().any(is_secret) {
            // Secrets and tokens are never written to a disk.
            self.mount_tmpfs(&path, None, 0o755, self.fs_group())?;
        }
        let payload = match self.payload(&path, parts, mode, account) {
            Err(VolumeError::NotFound { .. } | VolumeError::Account { .. }) if config::has_content(&path) => {
                return Ok(());
            }
            payload => payload?,
        };
        let places = self.mount_points_in(&volume.name);
        Ok(config::write(
            &path,
            &payload,
            &places,
            self.owner,
            self.fs_group(),
        )?)
    }

    /// Collects the files of all sources. For equal paths, the later source wins.
    fn payload(
        &self,
        directory: &Path,
        parts: Vec<ProjectedSource<'_>>,
        default_mode: Option<i32>,
        account: &token::TokenResult,
    ) -> Result<Payload, VolumeError> {
        let group = self.fs_group();
        let mut payload = Payload::new();
        for part in parts {
            match part {
                ProjectedSource::Keys(source) => {
                    let source = source.required_until_synced(self.configs);
                    // If the namespace lacks the ConfigMap with the cluster's CA, the CA that arrived with the token replaces it.
                    let given = account
                        .as_ref()
                        .ok()
                        .filter(|_| source.name == ROOT_CA_CONFIG_MAP);
                    let given = given.and_then(|tokens| tokens.files.get_key_value(token::CA));
                    let given: BTreeMap<_, _> = given
                        .map(|(key, ca)| (key.clone(), ca.clone()))
                        .into_iter()
                        .collect();
                    let made = source.content(self.namespace, self.configs);
                    match made.or((!given.is_empty()).then(|| Content::from_bytes(&given))) {
                        Some(content) => payload.extend(config::payload(&source, content, group)?),
                        None if source.optional => {}
                        None => {
                            return Err(VolumeError::NotFound {
                                kind: source.kind,
                                name: source.name.to_owned(),
                            });
                        }
                    }
                }
                ProjectedSource::Fields(files) => {
                    for file in files {
                        let text = self.downward_value(file).unwrap_or_default();
                        let mode = config::mode(file.mode.or(default_mode), group);
                        payload.insert(
                            PathBuf::from(&file.path),
                            PayloadFile::new(text.into_bytes(), mode),
                        );
                    }
                }
                ProjectedSource::Token(ServiceAccountTokenProjection { path, audience, .. }) => {
                    let tokens = account.as_ref().map_err(|reason| VolumeError::Account {
                        reason: reason.clone(),
                    })?;
                    let token =
                        tokens
                            .for_audience(audience)
                            .cloned()
                            .ok_or_else(|| VolumeError::Account {
                                reason: format!("the controller issued no token for `{audience}`"),
                            })?;
                    let file = self.token_file(&directory.join(path), token, default_mode);
                    payload.insert(PathBuf::from(path), file);
                }
            }
        }
        Ok(payload)
    }

    fn downward_value(&self, file: &DownwardApiVolumeFile) -> Option<String> {
        let none = ObjectMeta::default();
        match file.source.as_ref()? {
            From::FieldRef(field) => {
                downward::field_value(self.pod.metadata.as_ref().unwrap_or(&none), &field.field_path)
            }
            From::ResourceFieldRef(from) => downward::resource_value(
                self.spec,
                "",
                from,
                ResourceAmounts::node_allocatable().with_disk(&self.paths.data),
            ),
        }
    }
}
