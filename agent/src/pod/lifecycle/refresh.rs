//! Updates the volumes of a running pod after a change of a ConfigMap, a Secret, a token, a claim's size or the pod itself.
//!
//! A refresh repeats no part of the setup. It does not rewrite /etc/hosts, check a hostPath or apply `fsGroup`, because the pod may have
//! changed those files. A volume that cannot be updated keeps its contents, and has a back-off that delays no other step.

use std::sync::Arc;

use base::error_chain;

use super::backoff::Backoff;
use super::execute::{FAILED_MOUNT, blocking, step_error};
use crate::pod::actor::{Actor, StepError, now};
use crate::pod::oci::container;
use crate::pod::token::TokenRenewer;
use crate::pod::volume::driver::VolumeDriver;
use crate::pod::volume::{self, PodVolumes, PrepareError};

/// Kubernetes' event reason for a claim that was not expanded.
const RESIZE_FAILED: &str = "FileSystemResizeFailed";

/// The pending refresh of a pod's volumes.
#[derive(Debug, Default)]
pub(crate) struct VolumeRefresh {
    /// `None` while the volumes are up to date.
    pending: Option<Backoff>,
    /// The next refresh also applies the sizes of the pod's claims.
    pub(crate) expands_claims: bool,
}

impl VolumeRefresh {
    /// Requests an immediate refresh.
    pub(crate) fn request(&mut self) {
        self.pending.get_or_insert_default().retry_at_ms = 0;
    }

    /// The time of the next refresh, as input for `plan`.
    pub(crate) fn due_at(&self, now_ms: i64) -> Option<i64> {
        Some(self.pending?.waits_until(now_ms).unwrap_or(now_ms))
    }
}

impl Actor {
    pub(super) async fn refresh_volumes(&mut self) {
        let failures = self.update_volumes().await;
        self.finish_refresh(failures.unwrap_or_else(|failure| vec![failure.message]));
    }

    /// Reports the volumes that are still outdated, and schedules their retry.
    pub(super) fn finish_refresh(&mut self, failures: Vec<String>) {
        self.refresh.expands_claims = false;
        match failures.is_empty() {
            true => self.refresh.pending = None,
            false => self.refresh.pending.get_or_insert_default().record_failure(now()),
        }
        for message in failures {
            tracing::warn!(
                uid = self.uid,
                cause = message,
                "a volume keeps its previous contents"
            );
            self.record_event("Warning", FAILED_MOUNT, message);
        }
    }

    /// Applies the requested size to a volume, and reports a failure as an event.
    pub(super) async fn expand_volume(&self, name: &str, driver: &dyn VolumeDriver) {
        if let Err(error) = driver.expand(&self.node).await {
            let (claim, cause) = (driver.managed_claim().unwrap_or(name), error_chain(&error));
            let message =
                format!("pvc/{claim} was not expanded; the next pod that mounts it retries: {cause}");
            self.record_event("Warning", RESIZE_FAILED, message);
        }
    }

    /// Returns a message for each volume that could not be updated.
    async fn update_volumes(&self) -> Result<Vec<String>, StepError> {
        let (pod, slot) = (self.pod()?, self.slot.unwrap_or_default());
        let (paths, configs) = (self.paths.clone(), Arc::clone(&self.configs));
        if self.refresh.expands_claims {
            for (name, driver) in volume::drivers(&pod) {
                self.expand_volume(name, &*driver).await;
            }
        }
        let tokens = self.token_renewer.as_ref().and_then(TokenRenewer::cached_tokens);
        let tokens = tokens.unwrap_or_else(|| Err("the pod has no token".to_owned()));
        blocking(move || {
            let Some(spec) = &pod.spec else {
                return Ok(Vec::new());
            };
            let owner = container::owner(spec, &slot)
                .map_err(step_error(FAILED_MOUNT, "MountVolume.SetUp failed"))?;
            let volumes = PodVolumes::new(&pod, spec, &configs, &paths, &owner, &slot);
            Ok(messages(&volumes.refresh(&tokens)))
        })
        .await?
    }
}

pub(super) fn messages(failures: &[PrepareError]) -> Vec<String> {
    failures.iter().map(error_chain).collect()
}
