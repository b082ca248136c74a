//! The files that hold ServiceAccount tokens, and their permissions.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use proto::v1::PodSpec;

use super::config::{self, PayloadFile};
use super::{PodVolumes, VolumeError};
use crate::pod::token;

impl PodVolumes<'_> {
    /// Writes the volume that the agent adds for `automountServiceAccountToken`.
    pub(super) fn write_token_volume(
        &self,
        path: &Path,
        account: &token::TokenResult,
        mount_points: &[PathBuf],
    ) -> Result<(), VolumeError> {
        let tokens = match account {
            Ok(tokens) => tokens,
            // Keep the existing files, as for a deleted Secret.
            Err(_) if config::has_content(path) => return Ok(()),
            Err(reason) => {
                return Err(VolumeError::Account {
                    reason: reason.clone(),
                });
            }
        };
        let group = self.fs_group();
        let files = tokens.files.iter().map(|(name, bytes)| {
            let file = match name.as_str() {
                token::TOKEN => self.token_file(&path.join(name), bytes.clone(), None),
                _ => PayloadFile::new(bytes.clone(), config::mode(None, group)),
            };
            (PathBuf::from(name), file)
        });
        Ok(config::write(
            path,
            &files.collect(),
            mount_points,
            self.owner,
            group,
        )?)
    }

    /// Builds the token file for `path`. If the spec determines the pod's user or `fsGroup`, only they can read it (Kubernetes,
    /// pkg/volume/projected, collectData).
    pub(super) fn token_file(&self, path: &Path, bytes: Vec<u8>, default_mode: Option<i32>) -> PayloadFile {
        let (user, group) = (common_user(self.spec), self.fs_group());
        let unrestricted = config::mode(default_mode, group);
        // A renewal keeps the permissions that an older agent chose, because a running process may have switched to another user.
        let is_unrestricted =
            |file: fs::Metadata| file.uid() == self.owner.root && file.mode() & 0o777 == unrestricted;
        if user.or(group).is_none() || fs::metadata(path).is_ok_and(is_unrestricted) {
            return PayloadFile::new(bytes, unrestricted);
        }
        PayloadFile {
            bytes,
            mode: config::mode(Some(0o600), group),
            uid: user.unwrap_or(0),
        }
    }
}

/// The `runAsUser` that all containers have (Kubernetes, pkg/volume/util, FsUserFrom). Ephemeral containers do not count, so that
/// debugging a pod does not change its files.
fn common_user(spec: &PodSpec) -> Option<u32> {
    let default = spec
        .security_context
        .as_ref()
        .and_then(|context| context.run_as_user);
    let mut users = spec
        .init_containers
        .iter()
        .chain(&spec.containers)
        .map(|container| {
            let context = container.security_context.as_ref();
            context.and_then(|context| context.run_as_user).or(default)
        });
    let first = users.next()??;
    users.all(|user| user == Some(first)).then_some(first)
}
