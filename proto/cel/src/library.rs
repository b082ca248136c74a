//! The standard CEL functions and the libraries that Kubernetes adds.
//!
//! Each submodule declares its signatures and implements them in one `call` function. This module charges for one pass over the string
//! arguments. A function that does more work, or builds a larger value, charges for that itself.

mod addresses;
mod amounts;
mod conversions;
mod formats;
mod interpolation;
mod lists;
mod numbers;
mod patterns;
mod texts;
mod times;

pub(crate) use addresses::is_url;
pub use amounts::Version;
pub(crate) use lists::sorted_by;
pub(crate) use numbers::{arithmetic, negative};
pub use times::duration;

use super::{Meter, Outcome, Type, Value};
use crate::text::shown;

/// Function signatures, grouped by result type (`None` if it varies). `.split/12` is a method with one or two arguments.
type Listed = &'static [(Option<Type>, &'static str)];
type Call = fn(&'static str, &[Value], &mut Meter) -> Outcome;

const LIBRARIES: [(Listed, Call); 8] = [
    (addresses::LISTED, addresses::call),
    (amounts::LISTED, amounts::call),
    (conversions::LISTED, conversions::call),
    (formats::LISTED, formats::call),
    (lists::LISTED, lists::call),
    (patterns::LISTED, patterns::call),
    (texts::LISTED, texts::call),
    (times::LISTED, times::call),
];

/// A library function or method.
#[derive(Clone, Copy, Debug)]
pub struct Function {
    /// The name in CEL source.
    pub name: &'static str,
    /// The result type, unless it depends on the arguments.
    pub gives: Option<Type>,
    is_method: bool,
    /// One digit for each accepted number of arguments.
    counts: &'static str,
    run: Call,
}

impl Function {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        LIBRARIES.into_iter().flat_map(|(listed, run)| {
            listed.iter().flat_map(move |&(gives, all)| {
                let all = all.split(' ').filter_map(|one| one.split_once('/'));
                all.map(move |(name, counts)| Self {
                    name: name.trim_start_matches('.'),
                    gives,
                    is_method: name.starts_with('.'),
                    counts,
                    run,
                })
            })
        })
    }

    /// Looks up a function or method by name.
    pub(crate) fn named(name: &str, is_method: bool) -> Result<Self, String> {
        let found = Self::all().find(|known| known.name == name && known.is_method == is_method);
        let what = if is_method { "method" } else { "function" };
        found.ok_or_else(|| format!("the {what} `{}` is not supported", shown(name)))
    }

    /// Checks that the function accepts `count` arguments.
    pub(crate) fn takes(&self, count: usize) -> Result<(), String> {
        match self
            .counts
            .bytes()
            .any(|digit| usize::from(digit - b'0') == count)
        {
            true => Ok(()),
            false => Err(format!("`{}` is not supported with {count} arguments", self.name)),
        }
    }

    pub(crate) fn call(&self, arguments: &[Value], meter: &mut Meter) -> Outcome {
        meter.bytes(arguments.iter().map(Value::bytes).sum())?;
        (self.run)(self.name, arguments, meter)
    }
}

/// Returns the error for a string that is not a valid `what`.
fn is_no<T>(what: &str, text: &str) -> Outcome<T> {
    super::wrong(format!("`{}` is not a valid {what}", shown(text)))
}

/// Checks that an index is within `0..=count`.
fn place(index: i64, count: usize) -> Outcome<usize> {
    let place = usize::try_from(index).ok().filter(|place| *place <= count);
    place.map_or_else(|| super::wrong(format!("index out of range: {index}")), Ok)
}

/// Converts a search result to its index, or -1.
fn found(place: Option<usize>) -> Value {
    place.map_or(Value::Int(-1), Value::count)
}
