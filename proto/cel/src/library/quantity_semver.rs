//! Quantities and semantic versions, which are compared by the same methods.

use std::cmp::Ordering;
use std::sync::Arc;

use super::numbers::narrow;
use super::{Signatures, invalid_string};
use crate::Value::{Bool, Double, Int, Quantity, Text};
use crate::quantity::{self, Amount};
use crate::{CostMeter, EvalResult, Type, Value, no_overload, runtime_error};

pub(super) const SIGNATURES: Signatures = &[
    (Some(Type::Quantity), "quantity/1 .add/1 .sub/1"),
    (Some(Type::Version), "semver/12"),
    (
        Some(Type::Bool),
        "isQuantity/1 isSemver/12 .isInteger/0 .isLessThan/1 .isGreaterThan/1",
    ),
    (
        Some(Type::Int),
        ".asInteger/0 .sign/0 sign/1 .compareTo/1 .major/0 .minor/0 .patch/0",
    ),
    (Some(Type::Double), ".asApproximateFloat/0"),
];

pub(super) fn call(name: &'static str, arguments: &[Value], _: &mut CostMeter) -> EvalResult {
    let order = match arguments {
        [Quantity(one), Quantity(other)] => Some(one.cmp(other)),
        [Value::Version(one), Value::Version(other)] => Some(one.compare(other)),
        _ => None,
    };
    let version = |text: &str| Version::parse(text, matches!(arguments, [_, Bool(true)]));
    Ok(match (name, arguments, order) {
        ("compareTo", _, Some(order)) => Int(order as i64),
        ("isLessThan", _, Some(order)) => Bool(order.is_lt()),
        ("isGreaterThan", _, Some(order)) => Bool(order.is_gt()),
        ("quantity", [Text(text)], _) => {
            Quantity(quantity::parse(text).or_else(|_| invalid_string("quantity", text))?)
        }
        ("isQuantity", [Text(text)], _) => Bool(quantity::parse(text).is_ok()),
        ("isInteger", [Quantity(amount)], _) => Bool(amount.is_integer()),
        ("asInteger", [Quantity(amount)], _) if amount.is_integer() => Int(amount.bytes()),
        ("asInteger", [Quantity(amount)], _) => {
            return runtime_error(format!("{} is not an integer", amount.format_decimal()));
        }
        ("asApproximateFloat", [Quantity(amount)], _) => Double(amount.to_f64()),
        ("sign", [Quantity(amount)], _) => Int(amount.cmp(&Amount::ZERO) as i64),
        ("add", [Quantity(one), Quantity(other)], _) => Quantity(*one + *other),
        ("add", [Quantity(one), Int(other)], _) => Quantity(*one + Amount::from_units(*other)),
        ("sub", [Quantity(one), Quantity(other)], _) => Quantity(*one - *other),
        ("sub", [Quantity(one), Int(other)], _) => Quantity(*one - Amount::from_units(*other)),
        ("isSemver", [Text(text)] | [Text(text), Bool(_)], _) => Bool(version(text).is_some()),
        ("semver", [Text(text)] | [Text(text), Bool(_)], _) => match version(text) {
            Some(version) => Value::Version(Arc::new(version)),
            None => return invalid_string("semantic version", text),
        },
        ("major", [Value::Version(version)], _) => Int(narrow(version.numbers[0].into())?),
        ("minor", [Value::Version(version)], _) => Int(narrow(version.numbers[1].into())?),
        ("patch", [Value::Version(version)], _) => Int(narrow(version.numbers[2].into())?),
        _ => return no_overload(name, arguments),
    })
}

/// A version in Semantic Versioning 2.0.0, without its build metadata.
#[derive(Debug, PartialEq)]
pub struct Version {
    numbers: [u64; 3],
    /// The pre-release identifiers after the hyphen. Empty for a release.
    pre_release: String,
}

impl Version {
    /// With `is_loose`, accepts a `v` prefix, missing components and leading zeros.
    pub fn parse(text: &str, is_loose: bool) -> Option<Self> {
        let text = text.strip_prefix('v').filter(|_| is_loose).unwrap_or(text);
        let (text, build) = text
            .split_once('+')
            .map_or((text, None), |(text, it)| (text, Some(it)));
        let (text, pre_release) = text
            .split_once('-')
            .map_or((text, None), |(text, it)| (text, Some(it)));
        let is_word =
            |word: &str| !word.is_empty() && word.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-');
        let is_padded = |word: &str| word.len() > 1 && word.starts_with('0') && word.parse::<u64>().is_ok();
        let is_right = build.is_none_or(|build| build.split('.').all(is_word))
            && pre_release.is_none_or(|pre_release| {
                pre_release
                    .split('.')
                    .all(|word| is_word(word) && !is_padded(word))
            })
            && (is_loose || !text.split('.').any(is_padded));
        let mut numbers: Vec<u64> = text
            .splitn(3, '.')
            .map(|it| it.parse().ok())
            .collect::<Option<_>>()?;
        if is_loose && pre_release.is_none() && build.is_none() {
            numbers.resize(3, 0);
        }
        is_right.then_some(Self {
            numbers: numbers.try_into().ok()?,
            pre_release: pre_release.unwrap_or_default().to_owned(),
        })
    }

    pub(crate) fn byte_len(&self) -> usize {
        self.pre_release.len()
    }

    /// Orders versions by Semantic Versioning 2.0.0, section 11: a release sorts after its pre-releases, and numeric identifiers sort
    /// before alphanumeric ones.
    fn compare(&self, other: &Self) -> Ordering {
        fn identifiers(pre_release: &str) -> impl Iterator<Item = Result<u64, &str>> {
            pre_release.split('.').map(|word| word.parse().map_err(|_| word))
        }
        let rank = |version: &Self| (version.numbers, version.pre_release.is_empty());
        rank(self)
            .cmp(&rank(other))
            .then_with(|| identifiers(&self.pre_release).cmp(identifiers(&other.pre_release)))
    }
}
