//! Regular expressions.

use super::Signatures;
use crate::Value::{Bool, Int, Text};
use crate::pattern::Pattern;
use crate::{CostMeter, Error, EvalResult, Type, Value, no_overload};

pub(super) const SIGNATURES: Signatures = &[
    (Some(Type::Bool), "matches/2 .matches/1"),
    (Some(Type::Text), ".find/1"),
    (Some(Type::List), ".findAll/12"),
];

/// In the worst case a search visits every position of the pattern at every byte. This many visits cost one step, as in Kubernetes.
const VISITS_PER_STEP: usize = 40;
/// A search is charged for at least this many positions. The minimum pays for a short pattern's operators, which `Pattern::positions` does
/// not count.
const POSITIONS_MIN: usize = 16;

pub(super) fn call(name: &'static str, arguments: &[Value], meter: &mut CostMeter) -> EvalResult {
    let (text, pattern, limit) = match arguments {
        [Text(text), Text(pattern)] => (text, meter.compile_pattern(pattern)?, usize::MAX),
        [Text(text), Text(pattern), Int(limit)] => (
            text,
            meter.compile_pattern(pattern)?,
            usize::try_from(*limit).unwrap_or(usize::MAX),
        ),
        _ => return no_overload(name, arguments),
    };
    charge_search(&pattern, text, meter)?;
    let regex = pattern.regex().map_err(|error| Error::Runtime(error.into()))?;
    Ok(match name {
        "matches" => Bool(regex.is_match(text)),
        "find" => Value::string(regex.find(text).map_or("", |found| found.as_str())),
        _ => {
            let all = regex.find_iter(text).take(limit).map(|found| {
                // Each search may read to the end of the text before it settles on a match.
                charge_search(&pattern, &text[found.end()..], meter)?;
                meter.charge_steps(1).map(|()| Value::string(found.as_str()))
            });
            Value::list(all.collect::<EvalResult<_>>()?)
        }
    })
}

fn charge_search(pattern: &Pattern, text: &str, meter: &mut CostMeter) -> EvalResult<()> {
    meter
        .charge_steps((text.len() + 1).saturating_mul(pattern.positions.max(POSITIONS_MIN)) / VISITS_PER_STEP)
}
