//! Reports the exhausted resources of a ResourceQuota.

use model::kinds::resource_quota::{Line, lines};
use model::{object, quantity};
use proto::v1::{Quantity, ResourceQuota};

use super::{Cause, Look, Severity, cause};

impl Look<'_> {
    pub(super) fn quota(&self, quota: &ResourceQuota) -> Vec<Cause> {
        let subject = object::display(&object::from(quota.clone()));
        let amount = |text: &str| {
            let text = text.to_owned();
            quantity::of(&Quantity { text }).unwrap_or_default()
        };
        let full = lines(quota).filter(|line| amount(line.used) >= amount(line.hard));
        let told = full.map(|Line { name, used, hard }| {
            let message = format!("{name}: {used} of {hard} are used");
            let hint = "delete objects in the namespace, or raise spec.hard";
            cause(Severity::Info, &subject, "Full", message).hint(hint)
        });
        told.collect()
    }
}
