//! The Common Expression Language (CEL), as used by the validation rules of CustomResourceDefinitions and by admission policies
//! (cel-spec, doc/langdef.md; Kubernetes, "Common Expression Language in Kubernetes").
//!
//! [`parse()`] turns source text into an [`Expression`], and [`evaluate()`] computes its [`Value`]. Unknown variables and functions are
//! rejected during parsing, never during evaluation. Every step is charged to a [`CostMeter`] before it runs, which bounds the time and memory
//! of any rule on any object.
//!
//! The crate is pure: it uses no I/O, clock or randomness. Its public modules contain the Kubernetes value formats that both the CEL
//! libraries and the object model need.
//!
//! Deviation: Kubernetes also estimates the cost from the schema, and rejects rules that could be expensive. This crate limits only the
//! actual cost.

mod ast;
mod cost;
mod evaluate;
pub mod format;
mod lexer;
mod library;
pub mod name;
mod parse;
pub mod pattern;
pub mod quantity;
pub mod text;
pub mod time;
mod value;

#[cfg(test)]
mod tests;

pub use ast::{Comprehension, Expression, Macro, Operator};
pub use cost::CostMeter;
pub use evaluate::{DEPTH_MAX, evaluate, evaluate_with_authorizer};
pub use library::{AccessCheck, AuthorizationStep, Authorizer, Function, Version};
pub use parse::{Dialect, parse, parse_dialect};
pub use value::{Key, List, Map, Type, Value};

/// The defect of a value that a user wrote. The caller adds the field or the flag.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidValue(pub String);

impl From<String> for InvalidValue {
    fn from(message: String) -> Self {
        Self(message)
    }
}

impl From<&str> for InvalidValue {
    fn from(message: &str) -> Self {
        Self(message.to_owned())
    }
}

impl From<InvalidValue> for String {
    fn from(error: InvalidValue) -> Self {
        error.0
    }
}

/// An evaluation error.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// The rule exceeded its cost limit. Unlike other errors, this one is not absorbed by a logical operator or a macro.
    #[error("call cost exceeds limit of {} steps", cost::RULE_STEPS_MAX)]
    RuleCostExceeded,
    #[error(
        "the rules of this request take more than {} steps together",
        cost::REQUEST_STEPS_MAX
    )]
    /// The request exceeded its cost limit. This error is not absorbed either, and no further rule is evaluated.
    RequestCostExceeded,
    /// Any other runtime error, such as a missing key or a division by zero.
    #[error("{0}")]
    Runtime(String),
}

type EvalResult<T = Value> = Result<T, Error>;

fn runtime_error<T>(message: impl Into<String>) -> EvalResult<T> {
    Err(Error::Runtime(message.into()))
}

/// Returns the error for an operator or function that has no overload for these arguments.
fn no_overload<T>(name: &str, values: &[Value]) -> EvalResult<T> {
    let types: Vec<&str> = values.iter().map(|value| value.type_of().name()).collect();
    runtime_error(format!("no such overload: {name}({})", types.join(", ")))
}
