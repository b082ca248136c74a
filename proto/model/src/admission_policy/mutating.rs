//! Evaluates MutatingAdmissionPolicies (Kubernetes, plugin/policy/mutating/dispatcher.go and patch/json_patch.go).

use std::collections::BTreeSet;

use serde_json::Value as Json;

use super::evaluation::{Activation, Evaluator, POLICY_STEPS_MAX};
use super::program::Purpose;
use super::selection::{Selection, select};
use super::{Cluster, Denial, Policies, apply_configuration, json};
use crate::admission::Attributes;
use crate::patch::{self, PatchType};

/// The end of the error message of a JSON patch whose `test` operation fails.
const TEST_FAILED: &str = "the value did not match";

/// Carries the first pass of the mutating policies over to the second. The caller runs the second pass if a policy or a webhook changed the
/// object.
#[derive(Clone, Debug, Default)]
pub struct Reinvocation {
    /// The first pass is complete.
    is_second_pass: bool,
    /// The binding and the parameter object's uid of each evaluation with the `reinvocationPolicy` IfNeeded.
    reinvocable: BTreeSet<(String, String)>,
}

impl Policies {
    /// Applies the mutating policies that match a request to its object. Returns whether the object changed.
    pub fn mutate(
        &self,
        cluster: &dyn Cluster,
        request: &mut Attributes,
        reinvocation: &mut Reinvocation,
    ) -> Result<bool, Denial> {
        let mut evaluator = Evaluator::new(cluster);
        let mut has_changed = false;
        for selection in select(&self.mutating, cluster, request) {
            let all_params = selection.params(cluster, request);
            let all_params =
                all_params.or_else(|cause| fail(&selection, "Forbidden", &cause).map(|()| Vec::new()))?;
            for params in &all_params {
                let uid = params["metadata"]["uid"].as_str().unwrap_or_default();
                let key = (selection.binding.name.clone(), uid.to_owned());
                if reinvocation.is_second_pass && !reinvocation.reinvocable.contains(&key) {
                    continue;
                }
                match apply_policy(&mut evaluator, &selection, request, params) {
                    Ok(None) => {}
                    Ok(Some(object)) => {
                        has_changed |= object != request.object;
                        request.object = object;
                        if selection.policy.programs().is_reinvocable {
                            reinvocation.reinvocable.insert(key);
                        }
                    }
                    Err(cause) => fail(&selection, "Invalid", &cause)?,
                }
            }
        }
        reinvocation.is_second_pass = true;
        Ok(has_changed)
    }
}

/// Applies the `failurePolicy` to an error.
fn fail(selection: &Selection<'_>, reason: &'static str, cause: &str) -> Result<(), Denial> {
    if selection.policy.ignores_failure {
        return Ok(());
    }
    let (policy, binding) = (selection.policy.name(), &selection.binding.name);
    Err(Denial {
        message: format!("policy '{policy}' with binding '{binding}' denied request: {cause}"),
        reason,
        code: 403,
    })
}

/// Returns the object after all mutations of a policy, or `None` if the policy does not apply to it.
fn apply_policy(
    evaluator: &mut Evaluator<'_>,
    selection: &Selection<'_>,
    request: &Attributes,
    params: &Json,
) -> Result<Option<Json>, String> {
    if request.object.is_null() {
        return Ok(None);
    }
    let programs = selection.policy.programs();
    let params = evaluator.load(params)?;
    let mut inputs = evaluator.inputs(request, &selection.version)?;
    if !evaluator.match_conditions(&programs.conditions, &inputs, &params)? {
        return Ok(None);
    }
    let original = evaluator.in_version(request, &request.object, &selection.version)?;
    let mut object = original.clone();
    for (purpose, program) in &programs.mutations {
        evaluator.start_budget(POLICY_STEPS_MAX);
        let mut activation = Activation::new(&inputs, &params, &programs.variables);
        let patch = evaluator.evaluate(program, &mut activation).map_err(String::from);
        let mutated = patch
            .and_then(|patch| json::from_cel(&patch))
            .and_then(|patch| match purpose {
                Purpose::JsonPatch => apply_json_patch(&object, &patch),
                _ => apply_configuration::merge(evaluator.cluster.definitions(), &object, &patch),
            });
        match mutated {
            Ok(mutated) => {
                inputs.object = evaluator.load(&mutated)?;
                object = mutated;
            }
            // As in Kubernetes, the policy's other mutations still apply.
            Err(_) if selection.policy.ignores_failure => {}
            Err(cause) => return Err(cause),
        }
    }
    if object == original {
        return Ok(Some(request.object.clone()));
    }
    if request.kind_in_version(&selection.version) == request.kind {
        return Ok(Some(object));
    }
    Ok(evaluator
        .cluster
        .convert(object, &request.kind.version)
        .map(Some)?)
}

/// Applies a JSON patch. If one of its `test` operations fails, the object stays unchanged.
fn apply_json_patch(object: &Json, operations: &Json) -> Result<Json, String> {
    match patch::apply_to_json(object.clone(), None, operations, PatchType::Json) {
        Ok(patched) if patched.is_object() => Ok(patched),
        Ok(_) => Err("JSON Patch: the result is not an object".to_owned()),
        Err(error) if error.message.ends_with(TEST_FAILED) => Ok(object.clone()),
        Err(error) => Err(format!("JSON Patch: {error}")),
    }
}
