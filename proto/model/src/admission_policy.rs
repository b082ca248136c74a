//! Admission policies, which validate and mutate requests with CEL expressions, and the match conditions of webhooks (Kubernetes,
//! apiserver/pkg/admission/plugin/policy).
//!
//! [`Policies`] indexes the policies and bindings of a cluster, and compiles each policy on first use. [`Policies::mutate`] and
//! [`Policies::validate`] evaluate them for one request. They read the rest of the cluster through [`Cluster`].

mod apply_configuration;
mod evaluation;
mod json;
mod mutating;
mod policy;
mod program;
mod selection;
mod type_warnings;
mod validating;
pub(crate) mod validation;

use std::collections::BTreeMap;
use std::sync::Arc;

use proto::v1::{MatchCondition, Object, ParamKind, ParamRef};
use serde_json::Value;

use crate::admission::Attributes;
use crate::crd::Definitions;
use crate::{InvalidValue, Kind};
use evaluation::Evaluator;
use policy::{Binding, Policy};
use program::{Program, Scope};

pub use cel::{AccessCheck, Authorizer};
pub use mutating::Reinvocation;
pub use type_warnings::type_warnings;
pub use validating::Verdict;
pub(crate) use validation::validate_match_conditions;

/// The parts of the cluster that policies read. The [`Authorizer`] checks the permissions of the request's user.
pub trait Cluster: Authorizer {
    /// Returns the CRDs.
    fn definitions(&self) -> &Definitions;
    /// Returns a Namespace as clients see it, or null if it does not exist.
    fn namespace(&self, name: &str) -> Value;
    /// Returns the parameter objects of a binding for a request in `namespace`, which is empty for a cluster-scoped resource.
    fn find_params(
        &self,
        kind: &ParamKind,
        reference: &ParamRef,
        namespace: &str,
    ) -> Result<Vec<Value>, InvalidValue>;
    /// Converts an object of the request to another version of its resource.
    fn convert(&self, object: Value, version: &str) -> Result<Value, InvalidValue>;
}

/// The rejection of a request by a policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// The complete message, in Kubernetes' wording.
    pub message: String,
    /// Invalid, Forbidden, Unauthorized or RequestEntityTooLarge.
    pub reason: &'static str,
    /// The HTTP status code.
    pub code: u16,
}

/// All policies and bindings of a cluster. Clones share them until one is modified.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Policies {
    validating: Arc<PolicySet>,
    mutating: Arc<PolicySet>,
}

/// The policies of one kind with their bindings. Both are evaluated in the order of their names.
#[derive(Clone, Debug, Default, PartialEq)]
struct PolicySet {
    policies: BTreeMap<String, Arc<Policy>>,
    /// The bindings by the name of their policy, then by their own name. No inner map is empty.
    bindings: BTreeMap<String, BTreeMap<String, Arc<Binding>>>,
}

impl Policies {
    /// Inserts a policy or a binding, or removes it if `object` is `None`. Ignores other kinds.
    pub fn put(&mut self, kind: Kind, name: &str, object: Option<&Arc<Object>>) {
        match kind {
            Kind::ValidatingAdmissionPolicy => Arc::make_mut(&mut self.validating).put_policy(name, object),
            Kind::MutatingAdmissionPolicy => Arc::make_mut(&mut self.mutating).put_policy(name, object),
            Kind::ValidatingAdmissionPolicyBinding => {
                Arc::make_mut(&mut self.validating).put_binding(name, object);
            }
            Kind::MutatingAdmissionPolicyBinding => {
                Arc::make_mut(&mut self.mutating).put_binding(name, object);
            }
            _ => {}
        }
    }

    /// Whether no policy can have an effect, because there are no bindings.
    pub fn is_empty(&self) -> bool {
        self.validating.bindings.is_empty() && self.mutating.bindings.is_empty()
    }

    /// Whether the rules of a bound policy match the request. This does not read the request's objects.
    pub fn may_match(&self, request: &Attributes) -> bool {
        let mut bound = self.validating.bound().chain(self.mutating.bound());
        bound.any(|(policy, _)| selection::matched_version(&policy.constraints, request).is_some())
    }
}

impl PolicySet {
    fn put_policy(&mut self, name: &str, object: Option<&Arc<Object>>) {
        match object.and_then(Policy::new) {
            Some(policy) => self.policies.insert(name.to_owned(), Arc::new(policy)),
            None => self.policies.remove(name),
        };
    }

    fn put_binding(&mut self, name: &str, object: Option<&Arc<Object>>) {
        self.bindings.retain(|_, bindings| {
            bindings.remove(name);
            !bindings.is_empty()
        });
        if let Some(binding) = object.and_then(|object| Binding::new(object)) {
            let siblings = self.bindings.entry(binding.policy_name.clone()).or_default();
            siblings.insert(name.to_owned(), Arc::new(binding));
        }
    }

    /// Returns the policies that have bindings, each with its bindings.
    fn bound(&self) -> impl Iterator<Item = (&Policy, impl Iterator<Item = &Binding>)> {
        self.bindings.iter().filter_map(|(name, bindings)| {
            Some((&**self.policies.get(name)?, bindings.values().map(|it| &**it)))
        })
    }
}

/// The compiled match conditions of a webhook.
#[derive(Clone, Debug, Default)]
pub struct MatchConditions(Vec<Program>);

impl MatchConditions {
    /// Compiles the conditions. A compilation error is reported when they are evaluated.
    pub fn compile(conditions: &[MatchCondition]) -> Self {
        Self(Scope::default().condition_programs(conditions))
    }

    /// Returns false if any condition is false, even if others fail. Otherwise a failed condition is an error.
    pub fn matches(&self, cluster: &dyn Cluster, request: &Attributes) -> Result<bool, InvalidValue> {
        if self.0.is_empty() {
            return Ok(true);
        }
        let mut evaluator = Evaluator::new(cluster);
        let inputs = evaluator.inputs(request, &request.resource.version)?;
        Ok(evaluator.match_conditions(&self.0, &inputs, &cel::Value::Null)?)
    }
}
