//! The standard CEL functions and the libraries that Kubernetes adds.
//!
//! Each submodule declares its signatures and implements them in one `call` function. This module charges for one pass over the string
//! arguments. A function that does more work, or builds a larger value, charges for that itself.

mod authorizer;
mod conversions;
mod formats;
mod interpolation;
mod json_patch;
mod lists;
mod network;
mod numbers;
mod patterns;
mod quantity_semver;
mod strings;
mod times;

pub(crate) use authorizer::check_access;
pub use authorizer::{AccessCheck, AuthorizationStep, Authorizer};
pub(crate) use lists::sort_by_keys;
pub(crate) use network::is_url;
pub(crate) use numbers::{arithmetic, negate};
pub use quantity_semver::Version;

use super::{CostMeter, Dialect, EvalResult, Type, Value};
use crate::text::excerpt;

/// Function signatures, grouped by result type (`None` if it varies). `.split/12` is a method with one or two arguments.
type Signatures = &'static [(Option<Type>, &'static str)];
type Implementation = fn(&'static str, &[Value], &mut CostMeter) -> EvalResult;

const LIBRARIES: [(Signatures, Implementation); 8] = [
    (network::SIGNATURES, network::call),
    (quantity_semver::SIGNATURES, quantity_semver::call),
    (conversions::SIGNATURES, conversions::call),
    (formats::SIGNATURES, formats::call),
    (lists::SIGNATURES, lists::call),
    (patterns::SIGNATURES, patterns::call),
    (strings::SIGNATURES, strings::call),
    (times::SIGNATURES, times::call),
];

/// The libraries that CRD validation rules do not have, each with the first dialect that has it.
const ADMISSION_LIBRARIES: [(Dialect, (Signatures, Implementation)); 2] = [
    (Dialect::Admission, (authorizer::SIGNATURES, authorizer::call)),
    (Dialect::Mutation, (json_patch::SIGNATURES, json_patch::call)),
];

/// A library function or method.
#[derive(Clone, Copy, Debug)]
pub struct Function {
    /// The name in CEL source.
    pub name: &'static str,
    /// The result type, unless it depends on the arguments.
    pub result_type: Option<Type>,
    is_method: bool,
    /// One digit for each accepted number of arguments.
    arities: &'static str,
    run: Implementation,
}

impl Function {
    pub(crate) fn all(dialect: Dialect) -> impl Iterator<Item = Self> {
        let added = ADMISSION_LIBRARIES.into_iter();
        let added = added.filter_map(move |(first, library)| (first <= dialect).then_some(library));
        LIBRARIES.into_iter().chain(added).flat_map(|(listed, run)| {
            listed.iter().flat_map(move |&(gives, all)| {
                let all = all.split(' ').filter_map(|one| one.split_once('/'));
                all.map(move |(name, counts)| Self {
                    name: name.trim_start_matches('.'),
                    result_type: gives,
                    is_method: name.starts_with('.'),
                    arities: counts,
                    run,
                })
            })
        })
    }

    /// Looks up a function or method by name.
    pub(crate) fn look_up(name: &str, is_method: bool, dialect: Dialect) -> Result<Self, String> {
        let found = Self::all(dialect).find(|known| known.name == name && known.is_method == is_method);
        let what = if is_method { "method" } else { "function" };
        found.ok_or_else(|| format!("the {what} `{}` is not supported", excerpt(name)))
    }

    /// Checks that the function accepts `count` arguments.
    pub(crate) fn check_arity(&self, count: usize) -> Result<(), String> {
        match self
            .arities
            .bytes()
            .any(|digit| usize::from(digit - b'0') == count)
        {
            true => Ok(()),
            false => Err(format!("`{}` is not supported with {count} arguments", self.name)),
        }
    }

    pub(crate) fn call(&self, arguments: &[Value], meter: &mut CostMeter) -> EvalResult {
        meter.charge_bytes(arguments.iter().map(Value::byte_len).sum())?;
        (self.run)(self.name, arguments, meter)
    }
}

/// Returns the error for a string that is not a valid `what`.
fn invalid_string<T>(what: &str, text: &str) -> EvalResult<T> {
    super::runtime_error(format!("`{}` is not a valid {what}", excerpt(text)))
}

/// Checks that an index is within `0..=count`.
fn checked_index(index: i64, count: usize) -> EvalResult<usize> {
    let place = usize::try_from(index).ok().filter(|place| *place <= count);
    place.map_or_else(
        || super::runtime_error(format!("index out of range: {index}")),
        Ok,
    )
}

/// Converts a search result to its index, or -1.
fn index_or_minus_one(place: Option<usize>) -> Value {
    place.map_or(Value::Int(-1), Value::from_usize)
}
