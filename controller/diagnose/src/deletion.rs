//! Explains deletions that wait for other objects, or that an admission webhook or policy denies.

use model::{Kind, object};
use proto::v1::{Event, Object};
use state::record::millis;

use crate::workload::CAUSES_MAX;
use crate::{Cause, Diagnoser, Severity, cause};

const FAILED_DELETE: &str = "FailedDelete";
/// The leader retries at least every 60 s, and a call takes up to 30 s. An older event describes a deletion that is no longer planned.
const EVENT_AGE_MS_MAX: i64 = 120_000;

impl Diagnoser<'_> {
    /// Describes the objects that must be removed before a terminating object, if there are any.
    pub(crate) fn describe_dependents(&self, owner: &Object) -> Option<String> {
        let meta = object::meta(owner);
        if object::kind(owner) != Kind::CustomResourceDefinition {
            let count = self.state.owned(&meta.uid).count();
            return (count > 0).then(|| format!("{count} objects that it owns"));
        }
        let orphans =
            "the objects that its custom resources owned; a FailedDelete event reports each denied deletion";
        match self.state.custom_resources_of(&meta.name).count() {
            0 => self
                .state
                .has_uncollected_dependents(&meta.name)
                .then(|| orphans.to_owned()),
            count => Some(format!("{count} custom resources")),
        }
    }

    /// Reports the latest denied deletion of an object's controller, and those of its ReplicaSets or Jobs.
    pub(crate) fn denied_deletions(&self, owner: &Object) -> Vec<Cause> {
        let mut causes = Vec::from_iter(self.latest_denial(owner));
        if matches!(object::kind(owner), Kind::Deployment | Kind::CronJob) {
            let owned = self.state.owned_by(&object::meta(owner).uid);
            causes.extend(owned.filter_map(|it| self.latest_denial(&it)).take(CAUSES_MAX));
        }
        causes
    }

    fn latest_denial(&self, source: &Object) -> Option<Cause> {
        let events = (self.events)(&object::meta(source).uid);
        let event = events.iter().rfind(|event| self.is_current_denial(event))?;
        let message = if object::kind(source) == Kind::Namespace {
            // A user who may read a namespace may not be allowed to list its objects, and a denial can quote them.
            let denier = find_denier(&event.message).unwrap_or("a webhook or policy");
            format!("{denier} blocks the deletion of an object")
        } else {
            event.message.clone()
        };
        let denial = cause(Severity::Error, &object::display(source), FAILED_DELETE, message);
        Some(denial.hint("the deletion is retried until the webhook or policy allows it"))
    }

    fn is_current_denial(&self, event: &Event) -> bool {
        event.reason == FAILED_DELETE
            && self.now_ms.saturating_sub(millis(event.last_timestamp.as_ref())) < EVENT_AGE_MS_MAX
            && self
                .find_denied_object(&event.message)
                .is_some_and(|it| object::meta(&it).deletion_timestamp.is_none())
    }

    /// Looks up the object in a message such as `Error deleting Pod shop/web: ...`.
    fn find_denied_object(&self, message: &str) -> Option<Object> {
        let (target, _) = message.strip_prefix("Error deleting ")?.split_once(": ")?;
        let (kind, path) = target.split_once(' ')?;
        let kind = Kind::ALL.into_iter().find(|it| it.as_str() == kind)?;
        let (namespace, name) = if kind.namespaced() {
            path.split_once('/')?
        } else {
            ("", path)
        };
        self.state.get(&object::make_key(kind, namespace, name))
    }
}

/// Returns the part of a denial that names the webhook or policy.
fn find_denier(message: &str) -> Option<&str> {
    let markers = [("ValidatingAdmissionPolicy '", '\''), ("webhook \"", '"')];
    markers.into_iter().find_map(|(prefix, quote)| {
        let rest = message.get(message.find(prefix)?..)?;
        let length = rest.strip_prefix(prefix)?.find(quote)?;
        rest.get(..=prefix.len() + length)
    })
}
