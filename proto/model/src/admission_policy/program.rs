//! Compiles the expressions of policies and match conditions (Kubernetes, apiserver/pkg/admission/plugin/cel/compile.go).

use std::collections::BTreeSet;

use cel::{Dialect, Expression, Type};
use proto::v1::{MatchCondition, Variable};

use crate::crd::rule::type_check::{self, StaticType};

/// The predefined variables, in index order. The variables of a policy follow them.
pub(super) const PREDEFINED: [&str; 7] = [
    "object",
    "oldObject",
    "request",
    "namespaceObject",
    "params",
    "authorizer",
    "authorizer.requestResource",
];
pub(super) const PARAMS_INDEX: usize = 4;
const AUTHORIZER_INDEXES: [usize; 2] = [5, 6];

/// The field that contains an expression, which determines its syntax and its result type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A validation or a match condition.
    Condition,
    /// A `messageExpression`.
    Message,
    /// The `valueExpression` of an audit annotation.
    AuditValue,
    Variable,
    ApplyConfiguration,
    JsonPatch,
}

/// The declarations that an expression can use besides the predefined variables.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Scope<'a> {
    /// The policy has a `paramKind`.
    pub(super) has_params: bool,
    pub(super) variables: &'a [Variable],
}

impl Scope<'_> {
    /// Returns the scope of the variable with this index, which can use only the preceding variables.
    pub(super) fn before_variable(self, index: usize) -> Self {
        Self {
            variables: &self.variables[..index],
            ..self
        }
    }

    /// Parses an expression, and checks the types that do not depend on the request.
    pub(super) fn compile(self, source: &str, purpose: Purpose) -> Result<Expression, String> {
        let own = self.variables.iter().map(|it| format!("variables.{}", it.name));
        let own: Vec<String> = own.collect();
        let mut names: Vec<&str> = PREDEFINED.to_vec();
        names.extend(own.iter().map(String::as_str));
        let (dialect, result_type) = match purpose {
            Purpose::Condition => (Dialect::Admission, Some(Type::Bool)),
            Purpose::Message | Purpose::AuditValue => (Dialect::Admission, Some(Type::Text)),
            Purpose::Variable => (Dialect::Admission, None),
            Purpose::ApplyConfiguration => (Dialect::Mutation, Some(Type::Map)),
            Purpose::JsonPatch => (Dialect::Mutation, Some(Type::List)),
        };
        let expression = cel::parse_dialect(source, &names, dialect)?;
        if !self.has_params && expression.uses_variable(PARAMS_INDEX) {
            return Err("`params` is available only in a policy with a paramKind".to_owned());
        }
        let uses_authorizer = AUTHORIZER_INDEXES.iter().any(|it| expression.uses_variable(*it));
        if purpose == Purpose::Message && uses_authorizer {
            return Err("`authorizer` is not available in a messageExpression".to_owned());
        }
        let found = type_check::infer_type(
            &expression,
            vec![StaticType::Unknown; names.len()],
            type_check::Purpose::Validation,
        )?;
        match (result_type, found.cel_type()) {
            (Some(wanted), Some(found)) if wanted != found => Err(format!(
                "must evaluate to {} but got {}",
                wanted.name(),
                found.name()
            )),
            _ => Ok(expression),
        }
    }
}

/// A compiled expression.
#[derive(Clone, Debug)]
pub(super) struct Program {
    pub(super) source: String,
    /// Validation rejects an expression that does not compile, but a newer controller may have admitted this one.
    pub(super) expression: Result<Expression, String>,
    /// The number of policy variables in scope.
    pub(super) scope_len: usize,
    /// The indexes of the policy variables that the expression uses directly.
    pub(super) used_variables: BTreeSet<usize>,
}

impl Scope<'_> {
    pub(super) fn program(self, source: &str, purpose: Purpose) -> Program {
        let expression = self.compile(source, purpose);
        let mut used_variables = BTreeSet::new();
        let mut pending: Vec<&Expression> = expression.iter().collect();
        while let Some(next) = pending.pop() {
            if let Expression::Variable(index) = next {
                let own = index.checked_sub(PREDEFINED.len());
                used_variables.extend(own.filter(|own| *own < self.variables.len()));
            }
            pending.extend(next.children());
        }
        Program {
            source: source.to_owned(),
            expression,
            scope_len: self.variables.len(),
            used_variables,
        }
    }

    pub(super) fn condition_programs(self, conditions: &[MatchCondition]) -> Vec<Program> {
        let compile = |it: &MatchCondition| {
            self.before_variable(0)
                .program(&it.expression, Purpose::Condition)
        };
        conditions.iter().map(compile).collect()
    }

    pub(super) fn variable_programs(self) -> Vec<Program> {
        let variables = self.variables.iter().enumerate();
        variables
            .map(|(index, it)| {
                self.before_variable(index)
                    .program(&it.expression, Purpose::Variable)
            })
            .collect()
    }
}
