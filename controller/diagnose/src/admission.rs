//! Explains stored objects that have no effect because of an admission rule.

use model::kinds::ingress::support;
use proto::v1::Ingress;

use crate::workload::CAUSES_MAX;
use crate::{Cause, Diagnoser, Severity, cause};

impl Diagnoser<'_> {
    /// Reports the unsupported features for which the nodes respond to an Ingress's paths with 503. Returns `None` if there are none.
    pub(crate) fn blocked_ingress(&self, ingress: &Ingress) -> Option<Vec<Cause>> {
        let errors = support::unsupported_features(ingress);
        if errors.is_empty() || !self.state.has_built_in_class(ingress) {
            return None;
        }
        let subject = format!("ingress/{}", ingress.metadata.as_ref()?.name);
        let causes = errors.into_iter().take(CAUSES_MAX).map(|error| {
            let message = format!("its paths return 503 because of {error}");
            cause(Severity::Error, &subject, "Unsupported", message)
        });
        Some(causes.collect())
    }
}

/// Adds the next step to a workload's Pod Security error.
pub(crate) fn add_pod_security_hint(cause: &mut Cause) {
    if cause.reason == "FailedCreate" && cause.message.contains("violates PodSecurity") {
        cause.hint = format!(
            "change the pod template, or ask an administrator to lower the namespace's label {}",
            model::pod_security::ENFORCE
        );
    }
}
