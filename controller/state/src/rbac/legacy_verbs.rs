//! Marks the roles that were written when a Kubernetes request needed the same permissions as the corresponding `ctl` command.
//!
//! Adding rules to these roles would not preserve their meaning. The next apply of a role's manifest would remove the rules, and a user
//! may have `list` from one role and `delete` from another.

use model::{Kind, object};
use proto::Feature;
use proto::v1::Object;

use super::{Access, RbacUser, binding_namespace, bindings_for, rule_matches};
use crate::key::ObjectKey;
use crate::record::Record;
use crate::store::State;

/// `true` on a marked role. Setting it is no escalation, because the role's users can already do the same through `ctl`.
pub const ANNOTATION: &str = "rbac.bulkhead.io/legacy-verbs";
/// Releases below this schema level had no Kubernetes API, so their roles lose nothing.
const FIRST_AFFECTED_LEVEL: u32 = 7;

/// Whether a marked role grants this access to the user.
pub fn allows(state: &State, who: &RbacUser, access: &Access) -> bool {
    let bindings = bindings_for(state, who, binding_namespace(access));
    bindings.iter().any(|bound| {
        let key = match bound.role.kind.as_str() {
            "Role" => ObjectKey::new(Kind::Role, bound.binding.namespace(), &bound.role.name),
            _ => ObjectKey::new(Kind::ClusterRole, "", &bound.role.name),
        };
        matches!(state.records.get(&key), Some(Record::Whole(role)) if is_marked(role))
            && bound.rules.iter().any(|rule| rule_matches(rule, access))
    })
}

/// Returns the marked roles that must be stored after the schema level has risen from `before`.
pub(crate) fn migrated_roles(state: &State, before: u32) -> Vec<(ObjectKey, Object)> {
    if !(FIRST_AFFECTED_LEVEL..Feature::KubernetesVerbs.level()).contains(&before)
        || !state.supports(Feature::LegacyVerbs)
    {
        return Vec::new();
    }
    let roles = [Kind::Role, Kind::ClusterRole].into_iter();
    let roles = roles.flat_map(|kind| state.entries(kind, None, None));
    let marked = roles.filter_map(|(key, record)| {
        let Record::Whole(role) = record else { return None };
        let mut role = Object::clone(role);
        let annotations = &mut object::meta_mut(&mut role).annotations;
        annotations.insert(ANNOTATION.to_owned(), "true".to_owned());
        Some((key.clone(), role))
    });
    marked.collect()
}

fn is_marked(role: &Object) -> bool {
    let value = object::meta(role).annotations.get(ANNOTATION);
    value.is_some_and(|value| value == "true")
}
