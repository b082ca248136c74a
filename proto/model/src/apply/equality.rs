//! Semantic equality: `1000m` equals `1`, and `resources: {}` equals an unset field. A different spelling of the same value must not count
//! as a change, which would restart pods.

use std::collections::BTreeSet;

use prost_reflect::{DynamicMessage, FieldDescriptor, ReflectMessage, Value};
use proto::v1::object::Object as Any;
use proto::v1::{Object, PodTemplateSpec};

use crate::apply::merge::{field_if_set, with_keys};
use crate::pod_spec::template_hash;
use crate::schema::{QUANTITY, is_atomic};
use crate::{Kind, default, object, quantity, schema};

/// Messages that are equivalent to an unset field when they are empty.
const EMPTY_MEANS_UNSET: [&str; 5] = [
    "bulkhead.v1.Capabilities",
    "bulkhead.v1.ObjectMeta",
    "bulkhead.v1.ResourceRequirements",
    "bulkhead.v1.RollingUpdateStatefulSetStrategy",
    "bulkhead.v1.SELinuxOptions",
];

/// Fields where `false` is equivalent to unset. This excludes fields that inherit a value when unset, such as a container's `runAsNonRoot`.
const FALSE_MEANS_UNSET: [&str; 9] = [
    "bulkhead.v1.ConfigMapEnvSource.optional",
    "bulkhead.v1.ConfigMapKeySelector.optional",
    "bulkhead.v1.ConfigMapVolumeSource.optional",
    "bulkhead.v1.PodSpec.shareProcessNamespace",
    "bulkhead.v1.SecretEnvSource.optional",
    "bulkhead.v1.SecretKeySelector.optional",
    "bulkhead.v1.SecretVolumeSource.optional",
    "bulkhead.v1.SecurityContext.privileged",
    "bulkhead.v1.SecurityContext.readOnlyRootFilesystem",
];

/// Capability lists, which ignore the order and the `CAP_` prefix.
const CAPABILITIES: [&str; 2] = ["bulkhead.v1.Capabilities.add", "bulkhead.v1.Capabilities.drop"];

/// Replaces each value in `new` that is semantically equal to its counterpart in `live` with the live spelling.
pub fn keep_live_spelling(new: &mut Object, live: &Object) {
    let immutable = |new: &mut Option<bool>, live: Option<bool>| {
        if *new == Some(true) || live == Some(true) {
            return;
        }
        *new = live;
    };
    match (&mut new.object, &live.object) {
        (Some(Any::ConfigMap(new)), Some(Any::ConfigMap(live))) => {
            immutable(&mut new.immutable, live.immutable)
        }
        (Some(Any::Secret(new)), Some(Any::Secret(live))) => immutable(&mut new.immutable, live.immutable),
        _ => {}
    }
    match object::try_kind(new).filter(|kind| Some(*kind) == object::try_kind(live)) {
        // These kinds have quantities but no status, so `spec_equal` compares nothing.
        Some(kind @ (Kind::LimitRange | Kind::ResourceSlice)) => keep_field_spelling(new, live, kind, "spec"),
        Some(kind @ Kind::RuntimeClass) => keep_field_spelling(new, live, kind, "overhead"),
        Some(kind @ Kind::CsiStorageCapacity) => {
            keep_field_spelling(new, live, kind, "capacity");
            keep_field_spelling(new, live, kind, "maximumVolumeSize");
        }
        Some(kind @ Kind::PodTemplate) => keep_field_spelling(new, live, kind, "template"),
        Some(kind) if !object::spec_equal(new, live) => keep_field_spelling(new, live, kind, "spec"),
        _ => {}
    }
}

fn keep_field_spelling(new: &mut Object, live: &Object, kind: Kind, name: &str) {
    let message = schema::message_descriptor(&kind.message_name());
    let Some(field) = message.and_then(|message| message.get_field_by_name(name)) else {
        return;
    };
    let (Some(mut wanted), Some(there)) = (schema::object_to_dynamic(new), schema::object_to_dynamic(live))
    else {
        return;
    };
    if let Some(there) = field_if_set(&there, &field)
        && wanted.has_field(&field)
    {
        keep_value_spelling(&field, wanted.get_field_mut(&field), there);
        *new = schema::object_from_dynamic(wanted, kind);
    }
}

/// Whether two templates produce the same pods, ignoring the `pod-template-hash` label and the spellings.
pub fn templates_equal(one: &PodTemplateSpec, other: &PodTemplateSpec) -> bool {
    let images = |template: &PodTemplateSpec| -> Vec<String> {
        let spec = template.spec.iter();
        spec.flat_map(|spec| spec.init_containers.iter().chain(&spec.containers))
            .map(|container| container.image.clone())
            .collect()
    };
    // Templates usually differ in their images, which are cheap to compare.
    if images(one) != images(other) {
        return false;
    }
    let message =
        schema::message_descriptor("bulkhead.v1.PodTemplateSpec").expect("the schema has PodTemplateSpec");
    let dynamic = |template: &PodTemplateSpec| {
        let mut template = template.clone();
        if let Some(meta) = &mut template.metadata {
            meta.labels.remove(template_hash::LABEL);
        }
        schema::to_dynamic(message.clone(), &template)
    };
    messages_equal(&dynamic(one), &dynamic(other))
}

/// Whether two values of a field are semantically equal.
pub(crate) fn values_equal(field: &FieldDescriptor, one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Message(one), Value::Message(other)) => messages_equal(one, other),
        (Value::Map(one), Value::Map(other)) => {
            let same = |(key, value)| {
                other
                    .get(key)
                    .is_some_and(|other| values_equal(field, value, other))
            };
            one.len() == other.len() && one.iter().all(same)
        }
        (Value::List(one), Value::List(other)) if CAPABILITIES.contains(&field.full_name()) => {
            capabilities(one) == capabilities(other)
        }
        (Value::List(one), Value::List(other)) => {
            let mut pairs = one.iter().zip(other);
            one.len() == other.len() && pairs.all(|(one, other)| values_equal(field, one, other))
        }
        (one, other) => one == other,
    }
}

fn messages_equal(one: &DynamicMessage, other: &DynamicMessage) -> bool {
    if one == other {
        return true;
    }
    if one.descriptor().full_name() == QUANTITY {
        return matches!((amount(one), amount(other)), (Some(one), Some(other)) if one == other);
    }
    let message = one.descriptor();
    let mut fields = message.fields();
    fields.all(|field| optional_values_equal(&field, field_if_set(one, &field), field_if_set(other, &field)))
}

fn amount(quantity: &DynamicMessage) -> Option<quantity::Amount> {
    let text = quantity.get_field_by_name("text")?;
    quantity::parse(text.as_str()?).ok()
}

fn capabilities(names: &[Value]) -> BTreeSet<&str> {
    let names = names.iter().filter_map(Value::as_str);
    names
        .map(|name| name.strip_prefix("CAP_").unwrap_or(name))
        .collect()
}

fn optional_values_equal(field: &FieldDescriptor, one: Option<&Value>, other: Option<&Value>) -> bool {
    match (one, other) {
        _ if field.name() == "spellings" => true,
        (Some(one), Some(other)) => values_equal(field, one, other),
        (Some(value), None) | (None, Some(value)) => is_same_as_unset(field, value),
        (None, None) => true,
    }
}

fn is_same_as_unset(field: &FieldDescriptor, value: &Value) -> bool {
    match value {
        Value::Bool(false) => FALSE_MEANS_UNSET.contains(&field.full_name()),
        // This default is applied only to pods, so a template may or may not contain it.
        Value::String(name) => {
            field.full_name() == "bulkhead.v1.PodSpec.serviceAccountName" && name == default::SERVICE_ACCOUNT
        }
        // Kubernetes serializes an unset divisor as `"0"`.
        Value::Message(divisor) if field.full_name() == "bulkhead.v1.ResourceFieldSelector.divisor" => {
            amount(divisor).is_some_and(quantity::Amount::is_zero)
        }
        Value::Message(message) => {
            let mut fields = message.fields();
            EMPTY_MEANS_UNSET.contains(&message.descriptor().full_name())
                && fields.all(|(field, value)| is_same_as_unset(&field, value))
        }
        _ => false,
    }
}

fn keep_value_spelling(field: &FieldDescriptor, new: &mut Value, live: &Value) {
    if values_equal(field, new, live) {
        new.clone_from(live);
        return;
    }
    match (new, live) {
        (Value::Message(new), Value::Message(live)) if !is_atomic(field) => {
            for field in live.descriptor().fields() {
                let there = field_if_set(live, &field);
                if !optional_values_equal(&field, field_if_set(new, &field), there) {
                    if let Some(there) = there.filter(|_| new.has_field(&field)) {
                        keep_value_spelling(&field, new.get_field_mut(&field), there);
                    }
                } else if let Some(there) = there {
                    new.set_field(&field, there.clone());
                } else {
                    new.clear_field(&field);
                }
            }
        }
        (Value::Map(new), Value::Map(live)) => {
            for (key, value) in new {
                if let Some(live) = live.get(key) {
                    keep_value_spelling(field, value, live);
                }
            }
        }
        (Value::List(new), Value::List(live)) => {
            let (Some(wanted), Some(there)) = (with_keys(field, new), with_keys(field, live)) else {
                return;
            };
            let there = crate::apply::merge::positions(&there);
            let places = Vec::from_iter(wanted.iter().map(|(key, _)| there.get(key.as_str()).copied()));
            for (new, place) in new.iter_mut().zip(places) {
                if let Some(live) = place.and_then(|place| live.get(place)) {
                    keep_value_spelling(field, new, live);
                }
            }
        }
        _ => {}
    }
}
