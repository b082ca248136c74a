//! Quantities and semantic versions, which are compared by the same methods.

use std::cmp::Ordering;
use std::sync::Arc;

use super::numbers::fitted;
use super::{Listed, is_no};
use crate::Value::{Bool, Double, Int, Quantity, Text};
use crate::quantity::{self, Amount};
use crate::{Meter, Outcome, Type, Value, unfit, wrong};

pub(super) const LISTED: Listed = &[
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

pub(super) fn call(name: &'static str, arguments: &[Value], _: &mut Meter) -> Outcome {
    let order = match arguments {
        [Quantity(one), Quantity(other)] => Some(one.cmp(other)),
        [Value::Version(one), Value::Version(other)] => Some(one.order(other)),
        _ => None,
    };
    let version = |text: &str| Version::parse(text, matches!(arguments, [_, Bool(true)]));
    Ok(match (name, arguments, order) {
        ("compareTo", _, Some(order)) => Int(order as i64),
        ("isLessThan", _, Some(order)) => Bool(order.is_lt()),
        ("isGreaterThan", _, Some(order)) => Bool(order.is_gt()),
        ("quantity", [Text(text)], _) => {
            Quantity(quantity::parse(text).or_else(|_| is_no("quantity", text))?)
        }
        ("isQuantity", [Text(text)], _) => Bool(quantity::parse(text).is_ok()),
        ("isInteger", [Quantity(amount)], _) => Bool(amount.is_whole()),
        ("asInteger", [Quantity(amount)], _) if amount.is_whole() => Int(amount.bytes()),
        ("asInteger", [Quantity(amount)], _) => {
            return wrong(format!("{} is not an integer", amount.decimal()));
        }
        ("asApproximateFloat", [Quantity(amount)], _) => Double(amount.approximately()),
        ("sign", [Quantity(amount)], _) => Int(amount.cmp(&Amount::ZERO) as i64),
        ("add", [Quantity(one), Quantity(other)], _) => Quantity(*one + *other),
        ("add", [Quantity(one), Int(other)], _) => Quantity(*one + Amount::from_units(*other)),
        ("sub", [Quantity(one), Quantity(other)], _) => Quantity(*one - *other),
        ("sub", [Quantity(one), Int(other)], _) => Quantity(*one - Amount::from_units(*other)),
        ("isSemver", [Text(text)] | [Text(text), Bool(_)], _) => Bool(version(text).is_some()),
        ("semver", [Text(text)] | [Text(text), Bool(_)], _) => match version(text) {
            Some(version) => Value::Version(Arc::new(version)),
            None => return is_no("semantic version", text),
        },
        ("major", [Value::Version(version)], _) => Int(fitted(version.numbers[0].into())?),
        ("minor", [Value::Version(version)], _) => Int(fitted(version.numbers[1].into())?),
        ("patch", [Value::Version(version)], _) => Int(fitted(version.numbers[2].into())?),
        _ => return unfit(name, arguments),
    })
}

/// A version in Semantic Versioning 2.0.0, without its build metadata.
#[derive(Debug, PartialEq)]
pub struct Version {
    numbers: [u64; 3],
    /// The pre-release identifiers after the hyphen. Empty for a release.
    before: String,
}

impl Version {
    /// With `is_loose`, accepts a `v` prefix, missing components and leading zeros.
    fn parse(text: &str, is_loose: bool) -> Option<Self> {
        let text = text.strip_prefix('v').filter(|_| is_loose).unwrap_or(text);
        let (text, build) = text
            .split_once('+')
            .map_or((text, None), |(text, it)| (text, Some(it)));
        let (text, before) = text
            .split_once('-')
            .map_or((text, None), |(text, it)| (text, Some(it)));
        let is_word =
            |word: &str| !word.is_empty() && word.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-');
        let is_padded = |word: &str| word.len() > 1 && word.starts_with('0') && word.parse::<u64>().is_ok();
        let is_right = build.is_none_or(|build| build.split('.').all(is_word))
            && before.is_none_or(|before| before.split('.').all(|word| is_word(word) && !is_padded(word)))
            && (is_loose || !text.split('.').any(is_padded));
        let mut numbers: Vec<u64> = text
            .splitn(3, '.')
            .map(|it| it.parse().ok())
            .collect::<Option<_>>()?;
        if is_loose && before.is_none() && build.is_none() {
            numbers.resize(3, 0);
        }
        is_right.then_some(Self {
            numbers: numbers.try_into().ok()?,
            before: before.unwrap_or_default().to_owned(),
        })
    }

    pub(crate) fn bytes(&self) -> usize {
        self.before.len()
    }

    /// Section 11: a release sorts after its pre-releases, and numeric identifiers sort before alphanumeric ones.
    fn order(&self, other: &Self) -> Ordering {
        fn words(before: &str) -> impl Iterator<Item = Result<u64, &str>> {
            before.split('.').map(|word| word.parse().map_err(|_| word))
        }
        let rank = |version: &Self| (version.numbers, version.before.is_empty());
        rank(self)
            .cmp(&rank(other))
            .then_with(|| words(&self.before).cmp(words(&other.before)))
    }
}
