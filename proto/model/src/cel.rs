//! The Common Expression Language, as far as rules of CustomResourceDefinitions use it (cel-spec, doc/langdef.md; Kubernetes, "Common
//! Expression Language in Kubernetes").
//!
//! A text is cut into tokens ([`token`]), read as a tree ([`parse`]), and walked for its value ([`evaluate`]); [`library`] has the functions.
//! Whatever names something that is not here is refused when it is read, never when it runs. Every step is paid for before it is taken
//! ([`Meter`]), so no rule and no object can take more than a bounded time and memory.
//!
//! Deviation: Kubernetes also estimates the cost from the schema, and refuses rules that could be dear. Here what they do cost counts.

mod evaluate;
mod library;
mod meter;
mod parse;
mod token;
mod tree;
mod value;

#[cfg(test)]
mod cel_test;

pub(crate) use evaluate::evaluate;
pub(crate) use library::{duration, is_url};
pub use meter::Meter;
pub(crate) use parse::parse;
pub(crate) use tree::{Expression, Loop, Operator, Over};
pub(crate) use value::{Key, List, Type, Value};

/// Why an expression has no value.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(crate) enum Error {
    /// Nothing makes up for it: not `true ||`, nor another item of a list.
    #[error("it takes more than {} steps", meter::RULE_STEPS_MAX)]
    Dear,
    /// Likewise, and no other rule is looked at.
    #[error(
        "the rules of this request take more than {} steps together",
        meter::REQUEST_STEPS_MAX
    )]
    Spent,
    #[error("{0}")]
    Wrong(String),
}

type Outcome<T = Value> = Result<T, Error>;

fn wrong<T>(message: impl Into<String>) -> Outcome<T> {
    Err(Error::Wrong(message.into()))
}

/// An operator or function that is not for such values.
fn unfit<T>(name: &str, values: &[Value]) -> Outcome<T> {
    let types: Vec<&str> = values.iter().map(|value| value.of().name()).collect();
    wrong(format!("no such overload: {name}({})", types.join(", ")))
}
