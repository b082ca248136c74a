//! The Pod Security policy of a namespace. Admission applies it to pods that clients write, and the leader applies it to pods that
//! workloads create. [`State::apply`] never reads it.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::Kind;
use model::pod_security::{self, Level, Policy, SETTINGS_NAMESPACE, Standard};
use proto::v1::{ControllerRevision, PodTemplateSpec};

use crate::key::ObjectKey;
use crate::store::State;

/// Most existing pods that one request checks against new levels: the same limit as in Kubernetes.
pub const EXISTING_PODS_MAX: usize = 3000;

impl State {
    /// The level of namespaces without an `enforce` label.
    pub fn default_pod_security(&self) -> Level {
        let meta = self
            .namespace(SETTINGS_NAMESPACE)
            .and_then(|it| it.metadata.as_ref());
        meta.map_or(Level::Privileged, |meta| {
            pod_security::default_level(&meta.annotations)
        })
    }

    /// The policy of a namespace. A namespace that does not exist has the default level.
    pub fn pod_security(&self, namespace: &str) -> Policy {
        let meta = self.namespace(namespace).and_then(|it| it.metadata.as_ref());
        let no_labels = BTreeMap::new();
        let labels = meta.map_or(&no_labels, |meta| &meta.labels);
        Policy::from_labels(labels, self.default_pod_security())
    }

    /// The error that stops a workload from creating pods with this template, if any.
    pub fn pod_security_error(
        &self,
        namespace: &str,
        owner: &str,
        template: &PodTemplateSpec,
    ) -> Option<String> {
        let standard = self.pod_security(namespace).enforce;
        let violations = standard.evaluate(template.metadata.as_ref(), template.spec.as_ref()?)?;
        Some(format!("pods \"{owner}-\" is forbidden: violates {violations}"))
    }

    /// The template in a ControllerRevision. A partitioned StatefulSet creates pods from an earlier revision, so a check of its
    /// current template is not enough.
    pub fn revision_template(&self, namespace: &str, revision: &str) -> Option<&PodTemplateSpec> {
        let key = ObjectKey::new(Kind::ControllerRevision, namespace, revision);
        let revision = self.records.get(&key)?.typed::<ControllerRevision>()?;
        revision.data.as_ref()?.template.as_ref()
    }

    /// Warns about the pods of a namespace that violate a new `enforce` level, like Kubernetes' `EvaluatePodsInNamespace`.
    /// `budget` is the number of pods that may still be checked.
    pub fn existing_pod_warnings(
        &self,
        namespace: &str,
        standard: Standard,
        budget: &mut usize,
    ) -> Vec<String> {
        let records = self.entries(Kind::Pod, Some(namespace), None);
        let mut pods = records.filter_map(|(key, record)| Some((key.name(), &record.pod()?.template)));
        // Replicas share one template, which is evaluated once.
        let mut results = BTreeMap::new();
        let mut groups: BTreeMap<String, (&str, usize)> = BTreeMap::new();
        let mut checked = 0;
        for (name, template) in pods.by_ref().take(*budget) {
            checked += 1;
            let reasons = results.entry(Arc::as_ptr(template)).or_insert_with(|| {
                let violations = standard.evaluate(template.content.metadata.as_ref(), template.spec()?)?;
                Some(violations.reasons())
            });
            if let Some(reasons) = reasons {
                groups.entry(reasons.clone()).or_insert((name, 0)).1 += 1;
            }
        }
        *budget -= checked;
        let mut warnings = Vec::new();
        let total = checked + pods.count();
        if checked < total {
            warnings.push(format!(
                "new PodSecurity enforce level only checked against the first {checked} of {total} existing pods"
            ));
        }
        if !groups.is_empty() {
            warnings.push(format!(
                "existing pods in namespace \"{namespace}\" violate the new PodSecurity enforce level \"{standard}\""
            ));
        }
        let lines = groups
            .into_iter()
            .map(|(reasons, (first, count))| match count - 1 {
                0 => format!("{first}: {reasons}"),
                1 => format!("{first} (and 1 other pod): {reasons}"),
                others => format!("{first} (and {others} other pods): {reasons}"),
            });
        let mut lines = Vec::from_iter(lines);
        lines.sort();
        warnings.extend(lines);
        warnings
    }
}
