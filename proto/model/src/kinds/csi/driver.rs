//! CSIDriver: configures how the cluster uses a CSI driver.

use std::collections::BTreeSet;

use proto::v1::{CsiDriver, CsiTokenRequest};

use super::{IMMUTABLE, kind_info};
use crate::csi::{DEFAULT_FS_GROUP_POLICY, DETACH_REVOKES_ACCESS_ANNOTATION, EPHEMERAL, PERSISTENT};
use crate::pod_spec::audience;
use crate::rules::{self, Cell, KindInfo, KindRules, cell};
use crate::validate::{Errors, limits};

/// Maximum number of `tokenRequests`. A controller signs each of them for every mount.
const TOKEN_REQUESTS_MAX: usize = 16;
/// The bounds of a token's lifetime, as in Kubernetes.
const TOKEN_SECONDS_MIN: i64 = 600;
const TOKEN_SECONDS_MAX: i64 = 1 << 32;

impl KindRules for CsiDriver {
    const INFO: KindInfo = KindInfo {
        pruned: true,
        ..kind_info("csidrivers")
    };

    fn apply_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        spec.attach_required.get_or_insert(true);
        spec.pod_info_on_mount.get_or_insert(false);
        spec.storage_capacity.get_or_insert(false);
        spec.requires_republish.get_or_insert(false);
        spec.se_linux_mount.get_or_insert(false);
        spec.fs_group_policy
            .get_or_insert_with(|| DEFAULT_FS_GROUP_POLICY.to_owned());
        if spec.volume_lifecycle_modes.is_empty() {
            spec.volume_lifecycle_modes.push(PERSISTENT.to_owned());
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        for mode in &spec.volume_lifecycle_modes {
            errors.one_of(
                "spec.volumeLifecycleModes".to_owned(),
                mode,
                &[PERSISTENT, EPHEMERAL],
            );
        }
        validate_token_requests(errors, &spec.token_requests);
        if spec
            .node_allocatable_update_period_seconds
            .is_some_and(|seconds| seconds < 10)
        {
            errors.add(
                "spec.nodeAllocatableUpdatePeriodSeconds",
                "must be greater than or equal to 10 seconds",
            );
        }
        if spec.service_account_token_in_secrets.is_some() && spec.token_requests.is_empty() {
            errors.add("spec.serviceAccountTokenInSecrets", "needs tokenRequests");
        }
        let meta = self.metadata.as_ref();
        let revokes = meta.and_then(|meta| meta.annotations.get(DETACH_REVOKES_ACCESS_ANNOTATION));
        if revokes.is_some_and(|value| value == "true") && !spec.attach_required() {
            errors.add_forbidden(
                format!("metadata.annotations[{DETACH_REVOKES_ACCESS_ANNOTATION}]"),
                "needs attachRequired: true, because the driver's volumes are otherwise never detached",
            );
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        let (Some(new), Some(old)) = (&self.spec, &before.spec) else {
            return;
        };
        if new.attach_required != old.attach_required {
            errors.add("spec.attachRequired", IMMUTABLE);
        }
        if new.volume_lifecycle_modes != old.volume_lifecycle_modes {
            errors.add("spec.volumeLifecycleModes", IMMUTABLE);
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.clone().unwrap_or_default();
        let audiences = Vec::from_iter(spec.token_requests.iter().map(|token| token.audience.as_str()));
        let audiences = match audiences.is_empty() {
            true => "<unset>".to_owned(),
            false => audiences.join(","),
        };
        vec![
            rules::name_cell(self),
            cell("ATTACHREQUIRED", spec.attach_required()),
            cell("PODINFOONMOUNT", spec.pod_info_on_mount()),
            cell("STORAGECAPACITY", spec.storage_capacity()),
            cell("TOKENREQUESTS", audiences),
            cell("REQUIRESREPUBLISH", spec.requires_republish()),
            cell("MODES", spec.volume_lifecycle_modes.join(",")),
            rules::age_cell(self, now),
        ]
    }
}

fn validate_token_requests(errors: &mut Errors, requests: &[CsiTokenRequest]) {
    let list = "spec.tokenRequests";
    if limits::report_excess(errors, list, requests.len(), TOKEN_REQUESTS_MAX, "tokens") {
        return;
    }
    let mut audiences = BTreeSet::new();
    for (index, request) in requests.iter().enumerate() {
        let path = format!("{list}[{index}].audience");
        if let Some(message) = audience::validation_error(&request.audience) {
            errors.add(path, message);
        } else if !audiences.insert(&request.audience) {
            errors.add_duplicate(path, "is the audience of another token too");
        }
        let allowed = TOKEN_SECONDS_MIN..=TOKEN_SECONDS_MAX;
        if request
            .expiration_seconds
            .is_some_and(|seconds| !allowed.contains(&seconds))
        {
            let message = format!("must be from {TOKEN_SECONDS_MIN} to {TOKEN_SECONDS_MAX}");
            errors.add(format!("{list}[{index}].expirationSeconds"), message);
        }
    }
}
