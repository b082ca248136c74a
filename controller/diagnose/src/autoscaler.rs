//! Explains why a HorizontalPodAutoscaler is inactive or limited.

use model::object;
use proto::v1::HorizontalPodAutoscaler;
use reconcile::autoscaler::PARTIAL_FAILURE;

use crate::{Cause, Diagnoser, Severity, cause, condition, non_empty_or};

impl Diagnoser<'_> {
    pub(crate) fn diagnose_autoscaler(&self, autoscaler: &HorizontalPodAutoscaler) -> Vec<Cause> {
        let subject = object::display(&object::from(autoscaler.clone()));
        let conditions = autoscaler.status.as_ref().map(|status| &status.conditions);
        let Some(conditions) = conditions.filter(|conditions| !conditions.is_empty()) else {
            let message = "the autoscaler is evaluated within 15 s";
            return vec![cause(Severity::Waiting, &subject, "NotObserved", message)];
        };
        let mut causes = Vec::new();
        for name in ["AbleToScale", "ScalingActive"] {
            let Some(failed) = condition(conditions, name).filter(|it| it.status == "False") else {
                continue;
            };
            let finding = cause(
                Severity::Error,
                &subject,
                non_empty_or(&failed.reason, name),
                failed.message.clone(),
            );
            causes.push(match failed.reason.as_str() {
                "ScalingDisabled" => finding.hint("`ctl scale` it to 1 or more to enable autoscaling"),
                "FailedGetResourceMetric" | "FailedGetContainerResourceMetric" => finding.hint(
                    "`ctl top pods` shows the measured usage; percentages are relative to resources.requests",
                ),
                "FailedGetPodsMetric" | "FailedGetObjectMetric" | "FailedGetExternalMetric" => finding.hint(
                    "an adapter such as KEDA or prometheus-adapter must serve the metric: check `ctl get apiservices` and the adapter's log",
                ),
                _ => finding,
            });
        }
        let active = condition(conditions, "ScalingActive").filter(|it| it.status == "True");
        if let Some((_, failure)) = active.and_then(|it| it.message.split_once(PARTIAL_FAILURE)) {
            let message = format!("it does not scale down: {failure}");
            causes.push(cause(Severity::Error, &subject, "FailedGetMetric", message));
        }
        if let Some(limited) = condition(conditions, "ScalingLimited").filter(|it| it.status == "True") {
            let severity = match limited.reason.as_str() {
                "TooManyReplicas" => Severity::Waiting,
                _ => Severity::Info,
            };
            let reason = non_empty_or(&limited.reason, "ScalingLimited");
            causes.push(cause(severity, &subject, reason, limited.message.clone()));
        }
        causes
    }
}
