//! Pod priority. It is resolved from the PriorityClass when a pod is created; later changes of the class do not affect the pod.

use model::kinds::priority_class::NEVER;
use model::{Kind, object};
use proto::Feature;
use proto::v1::{Object, PodSpec, PriorityClass};

use crate::admission::PodError;
use crate::key::ObjectKey;
use crate::record::Record;
use crate::store::State;

impl State {
    pub(crate) fn priority_class(&self, name: &str) -> Option<&PriorityClass> {
        match self.records.get(&ObjectKey::new(Kind::PriorityClass, "", name))? {
            Record::Whole(class) => object::of(class),
            Record::Pod(_) => None,
        }
    }

    /// Returns the class with `globalDefault: true`.
    fn default_priority_class(&self) -> Option<&PriorityClass> {
        let mut classes = self.entries(Kind::PriorityClass, None, None);
        classes.find_map(|(_, record)| match record {
            Record::Whole(class) => object::of::<PriorityClass>(class).filter(|class| class.global_default),
            Record::Pod(_) => None,
        })
    }

    /// Returns an error if this object would be a second default class.
    pub(crate) fn duplicate_default_error(&self, key: &ObjectKey, object: &Object) -> Option<String> {
        let is_default =
            |object: &Object| object::of::<PriorityClass>(object).is_some_and(|class| class.global_default);
        if !is_default(object) {
            return None;
        }
        let mut classes = self.entries(Kind::PriorityClass, None, None);
        let (other, _) = classes.find(|(other, record)| {
            *other != key && matches!(record, Record::Whole(object) if is_default(object))
        })?;
        Some(format!(
            "{other} has globalDefault: true already, and only one class can"
        ))
    }

    /// Resolves a new pod's class; `None` if it has none and its priority is 0. The error explains why the pod is invalid.
    pub fn resolve_priority_class(&self, spec: &PodSpec) -> Result<Option<&PriorityClass>, PodError> {
        let name = spec.priority_class_name.as_str();
        let class = match name {
            "" => self.default_priority_class(),
            name => Some(
                self.priority_class(name)
                    .ok_or_else(|| PodError(missing_class_error(name)))?,
            ),
        };
        let value = class.map_or(0, |class| class.value);
        if spec.priority != 0 && spec.priority != value {
            let whose = class.and_then(|class| class.metadata.as_ref());
            let whose = whose.map_or_else(
                || "of pods without a priority class".to_owned(),
                |meta| format!("of priority class {}", meta.name),
            );
            return Err(PodError(format!(
                "the priority {} is not {value}, the priority {whose}: remove it, the cluster sets it",
                spec.priority
            )));
        }
        let never_preempts = class.is_some_and(|class| class.preemption_policy == NEVER);
        if spec.preemption_policy == NEVER && !never_preempts {
            return Err(PodError("the preemptionPolicy Never is not that of its priority class: remove it, the cluster sets it".to_owned()));
        }
        Ok(class)
    }

    /// Sets a new pod's priority from its class.
    pub(crate) fn set_priority(&self, spec: &mut PodSpec) -> Result<(), String> {
        if let Some(class) = self.resolve_priority_class(spec)? {
            spec.priority = class.value;
            // Older members do not know this field.
            if class.preemption_policy == NEVER && self.supports(Feature::Preemption) {
                NEVER.clone_into(&mut spec.preemption_policy);
            }
            if let Some(meta) = &class.metadata {
                spec.priority_class_name.clone_from(&meta.name);
            }
        }
        Ok(())
    }
}

/// Returns the error for a missing PriorityClass.
pub(crate) fn missing_class_error(name: &str) -> String {
    format!("the priority class {name} does not exist: create it first")
}
