//! Merges the result of an ApplyConfiguration mutation into an object (Kubernetes, plugin/policy/mutating/patch/smd.go).

use serde_json::Value;

use crate::Kind;
use crate::admission::GroupVersionKind;
use crate::crd::Definitions;
use crate::encoding::json_size::JsonSize;
use crate::managed_fields::ObjectType;

/// Returns the merged object. The configuration may not set atomic containers, because it would drop the entries that it omits.
pub(super) fn merge(
    definitions: &Definitions,
    object: &Value,
    configuration: &Value,
) -> Result<Value, String> {
    if !configuration.is_object() {
        return Err("an ApplyConfiguration expression must evaluate to an Object".to_owned());
    }
    let text = |name: &str| object[name].as_str().unwrap_or_default();
    let parsed = GroupVersionKind::new(text("apiVersion"), text("kind"));
    let object_type = match definitions.find_by_kind(&parsed.group, &parsed.kind) {
        Some(definition) => {
            let version = definition.declared_version(&parsed.version);
            version.map(|version| ObjectType::Custom(version, definition))
        }
        None => Kind::from_manifest(text("apiVersion"), text("kind"))
            .ok()
            .map(ObjectType::BuiltIn),
    };
    let object_type =
        object_type.ok_or_else(|| format!("a {} can be changed only by a JSONPatch", parsed.kind))?;
    let atomic = object_type.atomic_containers(configuration);
    if !atomic.is_empty() {
        return Err(format!(
            "error applying patch: invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}",
            atomic.join(", ")
        ));
    }
    let mut merged = object.clone();
    object_type.merge(&mut merged, configuration);
    JsonSize::from_value(&merged)
        .check()
        .map_err(|cause| format!("the result {cause}"))?;
    Ok(merged)
}
