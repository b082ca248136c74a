//! Evaluates compiled expressions within the cost budgets (Kubernetes, plugin/cel/activation.go and webhook/matchconditions).

use std::collections::BTreeSet;
use std::sync::Arc;

use cel::{AccessCheck, AuthorizationStep, CostMeter, Error, Value};
use serde_json::Value as Json;

use super::Cluster;
use super::json::to_cel;
use super::program::Program;
use crate::admission::Attributes;
use crate::encoding::json_size::JsonSize;

/// The budget of one policy with one binding and one parameter object (Kubernetes, `RuntimeCELCostBudget`).
pub(super) const POLICY_STEPS_MAX: usize = 10_000_000;
/// The budget of one list of match conditions (Kubernetes, `RuntimeCELCostBudgetMatchConditions`).
const MATCH_STEPS_MAX: usize = 2_500_000;
/// The budget of all policies for one object in one phase of admission. Kubernetes relies on the request's timeout instead.
const TOTAL_STEPS_MAX: usize = 5 * POLICY_STEPS_MAX;
const OUT_OF_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

/// The reason why an expression has no value.
pub(super) enum Failure {
    /// Only this expression failed.
    Expression(String),
    /// The budget is exhausted, so the remaining expressions are not evaluated.
    Budget,
}

impl From<Failure> for String {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Expression(message) => message,
            Failure::Budget => OUT_OF_BUDGET.to_owned(),
        }
    }
}

/// The values of the predefined variables, except `params`.
pub(super) struct Inputs {
    pub(super) object: Value,
    old_object: Value,
    request: Value,
    namespace: Value,
    /// `authorizer.requestResource`.
    request_resource: Value,
}

/// The variables of one evaluation of a policy.
pub(super) struct Activation<'a> {
    /// The values of [`super::program::PREDEFINED`].
    predefined: [Value; 7],
    programs: &'a [Program],
    /// The result of each of `programs`, once an expression has needed it.
    results: Vec<Option<Result<Value, Error>>>,
}

impl<'a> Activation<'a> {
    pub(super) fn new(inputs: &Inputs, params: &Value, variables: &'a [Program]) -> Self {
        let subject = AuthorizationStep::Subject(AccessCheck::default());
        Self {
            predefined: [
                inputs.object.clone(),
                inputs.old_object.clone(),
                inputs.request.clone(),
                inputs.namespace.clone(),
                params.clone(),
                Value::Authorization(Arc::new(subject)),
                inputs.request_resource.clone(),
            ],
            programs: variables,
            results: vec![None; variables.len()],
        }
    }

    /// Returns the variables that a program needs, directly or through other variables, and that have no result yet.
    fn missing_variables(&self, program: &Program) -> BTreeSet<usize> {
        let mut missing = BTreeSet::new();
        let mut pending: Vec<usize> = program.used_variables.iter().copied().collect();
        while let Some(index) = pending.pop() {
            if self.results[index].is_none() && missing.insert(index) {
                pending.extend(&self.programs[index].used_variables);
            }
        }
        missing
    }
}

/// Evaluates the expressions for one request.
pub(super) struct Evaluator<'a> {
    pub(super) cluster: &'a dyn Cluster,
    /// Has the current budget, and caches regular expressions.
    meter: CostMeter,
    /// The part of [`TOTAL_STEPS_MAX`] that is neither spent nor in the current budget.
    reserve: usize,
}

impl<'a> Evaluator<'a> {
    pub(super) fn new(cluster: &'a dyn Cluster) -> Self {
        let mut meter = CostMeter::default();
        meter.set_remaining_steps(0);
        Self {
            cluster,
            meter,
            reserve: TOTAL_STEPS_MAX,
        }
    }

    /// Replaces the current budget. Its unspent steps return to the reserve.
    pub(super) fn start_budget(&mut self, steps: usize) {
        self.reserve += self.meter.remaining_steps();
        let steps = steps.min(self.reserve);
        self.reserve -= steps;
        self.meter.set_remaining_steps(steps);
    }

    /// Converts a document, and charges its size to the total budget.
    pub(super) fn load(&mut self, json: &Json) -> Result<Value, String> {
        self.start_budget(0);
        let nodes = JsonSize::from_value(json).nodes;
        self.reserve = self.reserve.checked_sub(nodes).ok_or(Failure::Budget)?;
        Ok(to_cel(json))
    }

    /// Returns an object of the request as a rule for `version` of the resource sees it.
    pub(super) fn in_version(
        &self,
        request: &Attributes,
        object: &Json,
        version: &str,
    ) -> Result<Json, String> {
        if object.is_null() || request.kind_in_version(version) == request.kind {
            return Ok(object.clone());
        }
        let converted = self.cluster.convert(object.clone(), version);
        converted.map_err(|cause| format!("failed to convert object version: {cause}"))
    }

    /// Prepares the variables for a rule that matched `version` of the resource.
    pub(super) fn inputs(&mut self, request: &Attributes, version: &str) -> Result<Inputs, String> {
        let namespace = match request.is_for_namespace() {
            true => Json::Null,
            false => self.cluster.namespace(&request.namespace),
        };
        let target = AccessCheck {
            group: request.resource.group.as_str().into(),
            resource: request.resource.resource.as_str().into(),
            subresource: request.subresource.as_str().into(),
            namespace: request.namespace.as_str().into(),
            name: request.name.as_str().into(),
            ..AccessCheck::default()
        };
        let object = self.in_version(request, &request.object, version)?;
        let old_object = self.in_version(request, &request.old_object, version)?;
        Ok(Inputs {
            object: self.load(&object)?,
            old_object: self.load(&old_object)?,
            request: self.load(&request.request_json(version))?,
            namespace: self.load(&namespace)?,
            request_resource: Value::Authorization(Arc::new(AuthorizationStep::Target(target))),
        })
    }

    /// Returns false if any condition is false, even if others fail. Otherwise a failed condition is an error.
    pub(super) fn match_conditions(
        &mut self,
        conditions: &[Program],
        inputs: &Inputs,
        params: &Value,
    ) -> Result<bool, String> {
        self.start_budget(MATCH_STEPS_MAX);
        let mut activation = Activation::new(inputs, params, &[]);
        let mut errors = Vec::new();
        for condition in conditions {
            match self.evaluate_bool(condition, &mut activation) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(Failure::Expression(message)) => errors.push(message),
                Err(budget @ Failure::Budget) => return Err(budget.into()),
            }
        }
        match errors.len() {
            0 => Ok(true),
            1 => Err(errors.concat()),
            _ => Err(format!("[{}]", errors.join(", "))),
        }
    }

    pub(super) fn evaluate_bool(
        &mut self,
        program: &Program,
        activation: &mut Activation<'_>,
    ) -> Result<bool, Failure> {
        match self.evaluate(program, activation)? {
            Value::Bool(truth) => Ok(truth),
            other => Err(expression_failure(
                program,
                &format!("must evaluate to bool but got {}", other.type_of().name()),
            )),
        }
    }

    /// Evaluates an expression after the variables that it refers to. Evaluating those in a loop, rather than on first use, bounds the depth
    /// of the stack. The error of a variable still takes effect only where the variable is used.
    pub(super) fn evaluate(
        &mut self,
        program: &Program,
        activation: &mut Activation<'_>,
    ) -> Result<Value, Failure> {
        for index in activation.missing_variables(program) {
            let result = match self.run(&activation.programs[index], activation) {
                Err(Error::RequestCostExceeded) => return Err(Failure::Budget),
                result => result,
            };
            activation.results[index] = Some(result);
        }
        self.run(program, activation).map_err(|error| match error {
            Error::RequestCostExceeded => Failure::Budget,
            Error::RuleCostExceeded => {
                expression_failure(program, "operation cancelled: actual cost limit exceeded")
            }
            Error::Runtime(cause) => expression_failure(program, &cause),
        })
    }

    fn run(&mut self, program: &Program, activation: &Activation<'_>) -> Result<Value, Error> {
        let expression = program.expression.as_ref();
        let expression = expression.map_err(|cause| Error::Runtime(format!("compilation error: {cause}")))?;
        // A variable without a result is one that the expression does not use.
        let own = activation.results[..program.scope_len].iter();
        let own = own.map(|result| result.clone().unwrap_or(Ok(Value::Null)));
        let variables = activation.predefined.iter().cloned().map(Ok).chain(own).collect();
        cel::evaluate_with_authorizer(expression, variables, self.cluster, &mut self.meter)
    }
}

fn expression_failure(program: &Program, cause: &str) -> Failure {
    Failure::Expression(format!(
        "expression '{}' resulted in error: {cause}",
        program.source
    ))
}
