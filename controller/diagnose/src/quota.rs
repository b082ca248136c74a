//! Reports the exhausted resources of a ResourceQuota.

use model::kinds::resource_quota::{UsageLine, usage_lines};
use model::{object, quantity};
use proto::v1::{Quantity, ResourceQuota};

use crate::{Cause, Diagnoser, Severity, cause};

impl Diagnoser<'_> {
    pub(crate) fn diagnose_quota(&self, quota: &ResourceQuota) -> Vec<Cause> {
        let subject = object::display(&object::from(quota.clone()));
        let amount = |text: &str| {
            let text = text.to_owned();
            quantity::from_proto(&Quantity { text }).unwrap_or_default()
        };
        let full = usage_lines(quota).filter(|line| amount(line.used) >= amount(line.hard));
        let findings = full.map(|UsageLine { name, used, hard }| {
            let message = format!("{name}: {used} of {hard} are used");
            let hint = "delete objects in the namespace, or raise spec.hard";
            cause(Severity::Info, &subject, "Full", message).hint(hint)
        });
        findings.collect()
    }
}
