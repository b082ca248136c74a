//! Regular expressions.

use super::Listed;
use crate::Value::{Bool, Int, Text};
use crate::pattern::Pattern;
use crate::{Error, Meter, Outcome, Type, Value, unfit};

pub(super) const LISTED: Listed = &[
    (Some(Type::Bool), "matches/2 .matches/1"),
    (Some(Type::Text), ".find/1"),
    (Some(Type::List), ".findAll/12"),
];

/// In the worst case a search visits every position of the pattern at every byte. This many visits cost one step, as in Kubernetes.
const VISITS_A_STEP: usize = 40;
/// Covers the operators of a short pattern, which have no position.
const POSITIONS_MIN: usize = 16;

pub(super) fn call(name: &'static str, arguments: &[Value], meter: &mut Meter) -> Outcome {
    let (text, pattern, most) = match arguments {
        [Text(text), Text(pattern)] => (text, meter.pattern(pattern)?, usize::MAX),
        [Text(text), Text(pattern), Int(most)] => (
            text,
            meter.pattern(pattern)?,
            usize::try_from(*most).unwrap_or(usize::MAX),
        ),
        _ => return unfit(name, arguments),
    };
    charge_search(&pattern, text, meter)?;
    let regex = pattern.regex().map_err(Error::Wrong)?;
    Ok(match name {
        "matches" => Bool(regex.is_match(text)),
        "find" => Value::text(regex.find(text).map_or("", |found| found.as_str())),
        _ => {
            let all = regex.find_iter(text).take(most).map(|found| {
                // Each search may read to the end of the text before it settles on a match.
                charge_search(&pattern, &text[found.end()..], meter)?;
                meter.steps(1).map(|()| Value::text(found.as_str()))
            });
            Value::list(all.collect::<Outcome<_>>()?)
        }
    })
}

fn charge_search(pattern: &Pattern, text: &str, meter: &mut Meter) -> Outcome<()> {
    meter.steps((text.len() + 1).saturating_mul(pattern.positions.max(POSITIONS_MIN)) / VISITS_A_STEP)
}
