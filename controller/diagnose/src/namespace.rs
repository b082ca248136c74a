//! Terminating namespaces: the pods, objects and finalizers that delay their removal.

use model::kinds::namespace::foreign_finalizers;
use model::{Kind, object};
use proto::v1::{Namespace, Pod};

use crate::workload::CAUSES_MAX;
use crate::{Cause, Diagnoser, Severity, cause};

impl Diagnoser<'_> {
    pub(crate) fn diagnose_namespace(&self, namespace: &Namespace) -> Vec<Cause> {
        let meta = namespace.metadata.clone().unwrap_or_default();
        let Some(requested) = &meta.deletion_timestamp else {
            return Vec::new();
        };
        let (name, subject) = (meta.name.as_str(), format!("namespace/{}", meta.name));
        let remaining = self.state.remaining_content(name);
        let mut message = format!("deletion was requested {} ago", self.ago(Some(requested)));
        let counts = remaining.resources.iter();
        let counts = Vec::from_iter(counts.map(|((resource, _), count)| format!("{count} {resource}")));
        if !counts.is_empty() {
            message.push_str(&format!("; remaining: {}", counts.join(", ")));
        }
        if remaining.resources.contains_key(&(Kind::Pod.plural(), "")) {
            message.push_str("; the other objects are deleted after the last pod");
        }
        let mut causes = vec![cause(Severity::Waiting, &subject, "Terminating", message)];
        // A user who may read a namespace may not be allowed to list its objects, so only counts are shown, as in the conditions.
        // Removing this finalizer would not help: the claims wait for their pods.
        let protection = self.state.protection_finalizer(Kind::PersistentVolumeClaim);
        let finalizers = remaining
            .finalizers
            .iter()
            .filter(|(name, _)| Some(**name) != protection);
        for (finalizer, count) in finalizers.take(CAUSES_MAX) {
            let message = format!("{count} of the remaining objects have the finalizer {finalizer}");
            let hint = format!(
                "check the controller that owns it; to skip its cleanup: `ctl -n {name} patch KIND/NAME --type merge -p '{{\"metadata\":{{\"finalizers\":null}}}}'`"
            );
            causes.push(cause(Severity::Waiting, &subject, "FinalizersRemaining", message).hint(hint));
        }
        for finalizer in foreign_finalizers(namespace) {
            let message = format!("spec.finalizers contains {finalizer}");
            let hint = format!("its controller has to remove it with PUT /api/v1/namespaces/{name}/finalize");
            causes.push(cause(Severity::Waiting, &subject, "FinalizersRemaining", message).hint(hint));
        }
        let pods = self.state.list(Kind::Pod, Some(name), None).take(CAUSES_MAX);
        causes.extend(
            pods.filter_map(object::into::<Pod>)
                .flat_map(|pod| self.terminating_pod(&pod)),
        );
        causes
    }
}
