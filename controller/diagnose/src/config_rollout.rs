//! Explains why the pods of a workload do not have the values of its ConfigMaps and Secrets.

use model::config_rollout::{self, Workload};
use model::object;
use proto::v1::Object;

use crate::{Cause, Severity, cause};

/// Reports a failure to copy the configuration, each blocked rotation, and each pinned source.
pub(crate) fn causes(object: &Object) -> Vec<Cause> {
    let Some(status) = Workload::from_object(object).and_then(|workload| workload.status) else {
        return Vec::new();
    };
    let subject = object::display(object);
    let failure = Some(&status.message).filter(|message| !message.is_empty());
    let failure = failure.map(|message| cause(Severity::Error, &subject, "FailedConfigCopy", message));
    let pins = config_rollout::pin_notices(object).into_iter().map(|notice| {
        let hint = format!("`ctl rollout history {subject}` lists the revisions and their changes");
        cause(Severity::Info, &subject, "ConfigPinned", notice).hint(hint)
    });
    let blocked = Workload::from_object(object)
        .into_iter()
        .flat_map(|it| it.blocked_rotations());
    let blocked = blocked.map(|notice| {
        cause(
            Severity::Error,
            &subject,
            config_rollout::ROTATION_BLOCKED,
            notice,
        )
    });
    failure.into_iter().chain(blocked).chain(pins).collect()
}
