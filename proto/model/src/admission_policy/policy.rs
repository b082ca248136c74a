//! One representation for both kinds of policy, and one for both kinds of binding.

use std::sync::{Arc, OnceLock};

use proto::v1::object::Object as Any;
use proto::v1::{
    MatchResources, MutatingAdmissionPolicySpec, Object, ParamKind, ParamRef, ValidatingAdmissionPolicySpec,
};

use super::program::{Program, Purpose, Scope};
use crate::object;

/// A ValidatingAdmissionPolicy or a MutatingAdmissionPolicy.
#[derive(Debug)]
pub(super) struct Policy {
    object: Arc<Object>,
    pub(super) param_kind: Option<ParamKind>,
    pub(super) constraints: MatchResources,
    /// The `failurePolicy` is `Ignore`.
    pub(super) ignores_failure: bool,
    /// Compiled on first use, which keeps compilation out of Raft's apply.
    programs: OnceLock<Programs>,
}

/// The compiled expressions of a policy.
#[derive(Debug, Default)]
pub(super) struct Programs {
    pub(super) conditions: Vec<Program>,
    pub(super) variables: Vec<Program>,
    pub(super) validations: Vec<CompiledValidation>,
    /// Each audit annotation with its key.
    pub(super) annotations: Vec<(String, Program)>,
    pub(super) mutations: Vec<(Purpose, Program)>,
    /// The `reinvocationPolicy` is `IfNeeded`.
    pub(super) is_reinvocable: bool,
}

#[derive(Debug)]
pub(super) struct CompiledValidation {
    pub(super) condition: Program,
    pub(super) message_expression: Option<Program>,
    /// The message if `message_expression` returns none.
    pub(super) message: String,
    pub(super) reason: String,
}

/// A ValidatingAdmissionPolicyBinding or a MutatingAdmissionPolicyBinding.
#[derive(Debug, PartialEq)]
pub(super) struct Binding {
    pub(super) name: String,
    pub(super) policy_name: String,
    pub(super) param_ref: Option<ParamRef>,
    pub(super) resources: Option<MatchResources>,
    /// The `validationActions`. Empty for a mutating binding.
    pub(super) actions: Vec<String>,
}

impl PartialEq for Policy {
    fn eq(&self, other: &Self) -> bool {
        self.object == other.object
    }
}

impl Policy {
    pub(super) fn new(object: &Arc<Object>) -> Option<Self> {
        let (param_kind, constraints, failure_policy) = match object.object.as_ref()? {
            Any::ValidatingAdmissionPolicy(policy) => {
                let spec = policy.spec.as_ref()?;
                (&spec.param_kind, &spec.match_constraints, &spec.failure_policy)
            }
            Any::MutatingAdmissionPolicy(policy) => {
                let spec = policy.spec.as_ref()?;
                (&spec.param_kind, &spec.match_constraints, &spec.failure_policy)
            }
            _ => return None,
        };
        Some(Self {
            object: object.clone(),
            param_kind: param_kind.clone(),
            constraints: constraints.clone()?,
            ignores_failure: failure_policy == "Ignore",
            programs: OnceLock::new(),
        })
    }

    pub(super) fn name(&self) -> &str {
        &object::meta(&self.object).name
    }

    pub(super) fn programs(&self) -> &Programs {
        self.programs.get_or_init(|| {
            let compiled = match &self.object.object {
                Some(Any::ValidatingAdmissionPolicy(policy)) => policy.spec.as_ref().map(compile_validating),
                Some(Any::MutatingAdmissionPolicy(policy)) => policy.spec.as_ref().map(compile_mutating),
                _ => None,
            };
            compiled.unwrap_or_default()
        })
    }
}

pub(super) fn compile_validating(spec: &ValidatingAdmissionPolicySpec) -> Programs {
    let scope = Scope {
        has_params: spec.param_kind.is_some(),
        variables: &spec.variables,
    };
    let validations = spec.validations.iter().map(|it| CompiledValidation {
        condition: scope.program(&it.expression, Purpose::Condition),
        message_expression: (!it.message_expression.is_empty())
            .then(|| scope.program(&it.message_expression, Purpose::Message)),
        message: match it.message.trim() {
            "" => format!("failed expression: {}", it.expression.trim()),
            message => message.to_owned(),
        },
        reason: it.reason.clone(),
    });
    let annotations = spec.audit_annotations.iter();
    let annotations = annotations.map(|it| {
        (
            it.key.clone(),
            scope.program(&it.value_expression, Purpose::AuditValue),
        )
    });
    Programs {
        conditions: scope.condition_programs(&spec.match_conditions),
        variables: scope.variable_programs(),
        validations: validations.collect(),
        annotations: annotations.collect(),
        ..Programs::default()
    }
}

fn compile_mutating(spec: &MutatingAdmissionPolicySpec) -> Programs {
    let scope = Scope {
        has_params: spec.param_kind.is_some(),
        variables: &spec.variables,
    };
    let mutations = spec.mutations.iter().filter_map(|mutation| {
        let (purpose, source) = match &mutation.json_patch {
            Some(patch) => (Purpose::JsonPatch, &patch.expression),
            None => (
                Purpose::ApplyConfiguration,
                &mutation.apply_configuration.as_ref()?.expression,
            ),
        };
        Some((purpose, scope.program(source, purpose)))
    });
    Programs {
        conditions: scope.condition_programs(&spec.match_conditions),
        variables: scope.variable_programs(),
        mutations: mutations.collect(),
        is_reinvocable: spec.reinvocation_policy == "IfNeeded",
        ..Programs::default()
    }
}

impl Binding {
    pub(super) fn new(object: &Object) -> Option<Self> {
        let name = object::meta(object).name.clone();
        match object.object.as_ref()? {
            Any::ValidatingAdmissionPolicyBinding(binding) => binding.spec.clone().map(|spec| Self {
                name,
                policy_name: spec.policy_name,
                param_ref: spec.param_ref,
                resources: spec.match_resources,
                actions: spec.validation_actions,
            }),
            Any::MutatingAdmissionPolicyBinding(binding) => binding.spec.clone().map(|spec| Self {
                name,
                policy_name: spec.policy_name,
                param_ref: spec.param_ref,
                resources: spec.match_resources,
                actions: Vec::new(),
            }),
            _ => None,
        }
    }
}
