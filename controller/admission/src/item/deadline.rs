//! Checks a write that adds `activeDeadlineSeconds` to a pod. That moves the pod between ResourceQuota scopes. The state machine
//! enforces the limits, but checks only at creation that a pod specifies the resources that a quota counts.

use model::kinds::resource_quota::{NOT_TERMINATING, TERMINATING, scopes};
use model::validate::FieldError;
use model::{Kind, object};
use proto::v1::{Object, Pod, ResourceQuota};
use state::State;

/// Returns the reason for rejecting the change, if any.
pub(super) fn check_quota_scope(state: &State, live: &Object, wanted: &Object) -> Option<FieldError> {
    let deadline = |pod| object::of::<Pod>(pod)?.spec.as_ref()?.active_deadline_seconds;
    if deadline(live).is_some() || deadline(wanted).is_none() {
        return None;
    }
    let is_scoped_by_deadline = |quota: &Object| {
        let spec = object::of::<ResourceQuota>(quota).and_then(|quota| quota.spec.as_ref());
        let mut all = spec.into_iter().flat_map(scopes);
        all.any(|scope| [TERMINATING, NOT_TERMINATING].contains(&scope.scope_name.as_str()))
    };
    let mut quotas = state.list(Kind::ResourceQuota, Some(&object::meta(live).namespace), None);
    quotas.find(is_scoped_by_deadline)?;
    let spec = object::of::<Pod>(wanted)?.spec.as_ref()?;
    Some(FieldError {
        cause: model::validate::Cause::Forbidden,
        path: "spec.activeDeadlineSeconds".to_owned(),
        message: state.missing_resources_error(&object::meta(live).namespace, spec)?,
    })
}
