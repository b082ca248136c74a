//! The permissions that the author of an admission policy needs on its parameters.

use model::admission::GroupVersionKind;
use model::{Kind, object};
use proto::state::v1::Operation;
use proto::v1::object::Object as Any;
use proto::v1::{Object, ParamKind, ParamRef};
use state::State;
use state::rbac::Access;

use crate::access::{Requirement, require};
use crate::tenant::written_objects;

/// Returns the permissions to read the parameters of the policies and bindings that a transaction writes. Without them, a policy's messages
/// could reveal any object (Kubernetes, pkg/registry/admissionregistration/validatingadmissionpolicy{,binding}/authz.go).
pub(crate) fn param_requirements(state: &State, operations: &[Operation]) -> Vec<Requirement> {
    let written: Vec<&Object> = written_objects(operations)
        .filter(|it| param_kind(it).is_some() || param_ref(it).is_some())
        .collect();
    let needs = written.iter().filter_map(|object| {
        let live = state.get(&object::key(object));
        let Some((policy_kind, policy_name, reference)) = param_ref(object) else {
            let is_new = live.as_ref().and_then(param_kind) != param_kind(object);
            return is_new.then(|| param_access(state, param_kind(object), "get"));
        };
        if live.as_ref().and_then(param_ref) == param_ref(object) {
            return None;
        }
        let key = object::make_key(policy_kind, "", policy_name);
        let stored = state.get(&key);
        let policy = written
            .iter()
            .copied()
            .find(|it| object::key(it) == key)
            .or(stored.as_ref());
        let verb = if reference.name.is_empty() { "list" } else { "get" };
        Some(Access {
            namespace: reference.namespace.clone(),
            name: reference.name.clone(),
            ..param_access(state, policy.and_then(param_kind), verb)
        })
    });
    needs.map(|access| require(0, access)).collect()
}

/// Describes access to all objects of a `paramKind`. An unknown kind could later be any resource, so it needs the wildcard.
fn param_access(state: &State, kind: Option<&ParamKind>, verb: &str) -> Access {
    let parsed = kind.map(|kind| GroupVersionKind::new(&kind.api_version, &kind.kind));
    let resource = parsed.as_ref().and_then(|parsed| {
        let custom = state.definitions().find_by_kind(&parsed.group, &parsed.kind);
        let built_in = Kind::from_manifest(&parsed.api_version(), &parsed.kind).ok();
        custom
            .map(|it| it.names().plural.as_str())
            .or(built_in.map(Kind::plural))
    });
    Access {
        verb: verb.to_owned(),
        resource: resource.unwrap_or("*").to_owned(),
        group: parsed.map_or_else(|| "*".to_owned(), |parsed| parsed.group),
        ..Access::default()
    }
}

fn param_kind(policy: &Object) -> Option<&ParamKind> {
    match policy.object.as_ref()? {
        Any::ValidatingAdmissionPolicy(policy) => policy.spec.as_ref()?.param_kind.as_ref(),
        Any::MutatingAdmissionPolicy(policy) => policy.spec.as_ref()?.param_kind.as_ref(),
        _ => None,
    }
}

/// Returns the kind and the name of a binding's policy, and its `paramRef`.
fn param_ref(binding: &Object) -> Option<(Kind, &str, &ParamRef)> {
    match binding.object.as_ref()? {
        Any::ValidatingAdmissionPolicyBinding(binding) => {
            let spec = binding.spec.as_ref()?;
            Some((
                Kind::ValidatingAdmissionPolicy,
                &spec.policy_name,
                spec.param_ref.as_ref()?,
            ))
        }
        Any::MutatingAdmissionPolicyBinding(binding) => {
            let spec = binding.spec.as_ref()?;
            Some((
                Kind::MutatingAdmissionPolicy,
                &spec.policy_name,
                spec.param_ref.as_ref()?,
            ))
        }
        _ => None,
    }
}
