//! The object that an autoscaler scales: a built-in workload, or a custom resource with the `scale` subresource.

use model::admission::object_type::ObjectType;
use model::kinds::horizontal_pod_autoscaler::{is_custom_target, target_kind};
use model::selector::Labels;
use model::{Kind, crd, managed_fields, object};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Put, Scale};
use proto::v1::{CrossVersionObjectReference, CustomResourceSubresourceScale, Object};
use serde_json::Value;
use state::State;
use state::key::ObjectKey;
use state::record::{PodRecord, Record};

/// A resolved `scaleTargetRef`.
pub(super) struct Target<'a> {
    pub(super) key: &'a ObjectKey,
    pub(super) record: &'a Record,
    pub(super) object_type: ObjectType,
    /// The desired number of replicas.
    pub(super) replicas: i32,
    /// The selector of its pods. `None` for a custom resource that reports none.
    pub(super) selector: Option<Labels>,
    custom: Option<CustomScale<'a>>,
}

/// The place of the replica count in a custom resource.
struct CustomScale<'a> {
    api_version: String,
    /// A path such as `.spec.replicas`.
    replicas_path: &'a str,
}

impl<'a> Target<'a> {
    /// Finds the target. The error is the message of the `AbleToScale` condition.
    pub(super) fn resolve(
        state: &'a State,
        namespace: &str,
        reference: &CrossVersionObjectReference,
    ) -> Result<Self, String> {
        if is_custom_target(reference) {
            return Self::resolve_custom(state, namespace, reference);
        }
        let key = ObjectKey::new(target_kind(reference)?, namespace, &reference.name);
        let (key, record) = find_record(state, &key, reference)?;
        let of_deployment = record
            .deployment()
            .and_then(|it| it.spec.as_ref()?.selector.clone());
        let selector = of_deployment.or_else(|| Some(record.selector()?.into_owned()));
        Ok(Self {
            key,
            record,
            object_type: ObjectType::BuiltIn(key.kind),
            replicas: record.replicas().unwrap_or(1),
            selector: selector.and_then(|selector| Labels::from_selector(&selector).ok()),
            custom: None,
        })
    }

    fn resolve_custom(
        state: &'a State,
        namespace: &str,
        reference: &CrossVersionObjectReference,
    ) -> Result<Self, String> {
        let (group, _) = reference.api_version.split_once('/').unwrap_or_default();
        let definition = state.definitions().find_by_kind(group, &reference.kind);
        let definition = definition.filter(|definition| definition.kind() == Kind::CustomObject);
        let definition = definition.ok_or_else(|| {
            format!(
                "no CRD defines a namespaced kind {} in the group {group}",
                reference.kind
            )
        })?;
        let name = crd::name(definition.name(), &reference.name);
        let key = ObjectKey::new(Kind::CustomObject, namespace, &name);
        let (key, record) = find_record(state, &key, reference)?;
        let stored = record.object(key);
        // The paths must fit the stored content, whichever version the reference names.
        let version = definition.declared_version(definition.content_version(&stored));
        let Some((version, scale)) = version.and_then(|version| Some((version, version.scale()?))) else {
            return Err(format!(
                "the CRD {} has no scale subresource in the object's stored version",
                definition.name()
            ));
        };
        let (replicas, selector) = read_custom_scale(&stored, scale)?;
        Ok(Self {
            key,
            record,
            object_type: ObjectType::Custom {
                definition: definition.clone(),
                version: version.name().to_owned(),
            },
            replicas,
            selector,
            custom: Some(CustomScale {
                api_version: definition.api_version(version.name()),
                replicas_path: &scale.spec_replicas_path,
            }),
        })
    }

    /// Returns the target's active pods. Those of a built-in workload are found by their owners, which needs no scan of the namespace.
    pub(super) fn pods(&self, state: &'a State) -> Vec<(&'a ObjectKey, &'a PodRecord)> {
        let mut found = Vec::new();
        match (&self.custom, &self.selector) {
            (None, _) => {
                for (key, record) in state.owned(self.record.uid()) {
                    match key.kind {
                        Kind::ReplicaSet => found.extend(state.owned(record.uid())),
                        _ => found.push((key, record)),
                    }
                }
            }
            (Some(_), Some(selector)) => {
                let all = state.entries(Kind::Pod, Some(self.key.namespace()), None);
                found.extend(all.filter(|(key, record)| selector.matches(&record.labels(key))));
            }
            (Some(_), None) => {}
        }
        let pods = found
            .into_iter()
            .filter_map(|(key, record)| Some((key, record.pod()?.as_ref())));
        pods.filter(|(_, pod)| pod.is_active()).collect()
    }

    /// Returns the operation that sets the replica count.
    pub(super) fn scale_to(&self, replicas: i32) -> Op {
        let Some(custom) = &self.custom else {
            return Op::Scale(Scale {
                key: Some(self.key.to_proto()),
                uid: self.record.uid().to_owned(),
                replicas,
            });
        };
        let mut scaled = self.record.object(self.key);
        let mut body = crd::body(&scaled).unwrap_or_default();
        if let Some(count) = body.pointer_mut(&to_pointer(custom.replicas_path)) {
            *count = replicas.into();
        }
        crd::set_body(&mut scaled, body);
        let meta = object::meta_mut(&mut scaled);
        managed_fields::record_custom_scale(meta, &custom.api_version, custom.replicas_path);
        Op::Put(Box::new(Put { object: Some(scaled) }))
    }
}

/// Formats a reference as `deployment/web`.
pub(super) fn display(reference: &CrossVersionObjectReference) -> String {
    format!("{}/{}", reference.kind.to_ascii_lowercase(), reference.name)
}

fn find_record<'a>(
    state: &'a State,
    key: &ObjectKey,
    reference: &CrossVersionObjectReference,
) -> Result<(&'a ObjectKey, &'a Record), String> {
    let record = state
        .records()
        .get_key_value(key)
        .filter(|(_, record)| !record.is_terminating());
    record.ok_or_else(|| format!("there is no {}", display(reference)))
}

/// Returns the replica count and the pod selector of a custom resource.
fn read_custom_scale(
    stored: &Object,
    scale: &CustomResourceSubresourceScale,
) -> Result<(i32, Option<Labels>), String> {
    let content = crd::content(stored);
    let at = |path: &str| content.pointer(&to_pointer(path));
    let path = &scale.spec_replicas_path;
    let replicas = at(path)
        .and_then(Value::as_u64)
        .and_then(|count| i32::try_from(count).ok());
    let replicas =
        replicas.ok_or_else(|| format!("the target has no replica count at {path}: set it once"))?;
    let selector = at(&scale.label_selector_path).and_then(Value::as_str);
    let selector = selector.and_then(|text| Labels::parse(text).ok());
    Ok((replicas, selector.filter(|selector| !selector.is_empty())))
}

/// Converts `.spec.replicas` to a JSON pointer.
fn to_pointer(path: &str) -> String {
    path.replace('.', "/")
}
