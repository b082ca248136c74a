//! The Common Expression Language, as far as rules of CustomResourceDefinitions use it (cel-spec, doc/langdef.md; Kubernetes, "Common
//! Expression Language in Kubernetes").
//!
//! A text is cut into tokens ([`token`]), read as a tree ([`parse`]), and walked for its value ([`evaluate`]); [`library`] has the functions.
//! Whatever names something that is not here is refused when it is read, never when it runs. Every step is paid for before it is taken
//! ([`Meter`]), so no rule and no object can take more than a bounded time and memory.
//!
//! Deviation: Kubernetes also estimates the cost from the schema, and refuses rules that could be dear. Here what they do cost counts.

mod evaluate;
pub mod format;
mod library;
mod meter;
pub mod name;
mod parse;
pub mod pattern;
pub mod quantity;
pub mod text;
pub mod time;
mod token;
mod tree;
mod value;

#[cfg(test)]
mod tests;

pub use evaluate::{DEPTH_MAX, evaluate};
pub use library::{Function, Version, duration};
pub use meter::Meter;
pub use parse::parse;
pub use tree::{Expression, Loop, Operator, Over};
pub use value::{Key, List, Map, Type, Value};

/// An evaluation error.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// The rule exceeded its cost limit. Unlike other errors, this one is not absorbed by a logical operator or a macro.
    #[error("it takes more than {} steps", meter::RULE_STEPS_MAX)]
    Dear,
    /// Likewise, and no other rule is looked at.
    #[error(
        "the rules of this request take more than {} steps together",
        meter::REQUEST_STEPS_MAX
    )]
    /// The request exceeded its cost limit. This error is not absorbed either, and no further rule is evaluated.
    Spent,
    /// Any other runtime error, such as a missing key or a division by zero.
    #[error("{0}")]
    Wrong(String),
}

type Outcome<T = Value> = Result<T, Error>;

fn wrong<T>(message: impl Into<String>) -> Outcome<T> {
    Err(Error::Wrong(message.into()))
}

/// Returns the error for an operator or function that has no overload for these arguments.
fn unfit<T>(name: &str, values: &[Value]) -> Outcome<T> {
    let types: Vec<&str> = values.iter().map(|value| value.of().name()).collect();
    wrong(format!("no such overload: {name}({})", types.join(", ")))
}
