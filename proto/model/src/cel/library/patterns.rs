//! Regular expressions.

use regex::{Regex, RegexBuilder};

use super::Listed;
use crate::cel::Value::{Bool, Int, Text};
use crate::cel::{Meter, Outcome, Type, Value, unfit};
use crate::custom::pattern::from_go;
use crate::text::shown;

pub(super) const LISTED: Listed = &[
    (Some(Type::Bool), "matches/2 .matches/1"),
    (Some(Type::Text), ".find/1"),
    (Some(Type::List), ".findAll/12"),
];

/// About what regex-lite takes for a state.
const STATE_BYTES: usize = 32;
/// A search is in all states at each byte at worst; so many of those are a step, as in Kubernetes.
const VISITS_A_STEP: usize = 40;

#[derive(Debug)]
pub(crate) struct Pattern {
    regex: Regex,
    /// At most so many: `a{1000}` is short and has a thousand.
    pub(in crate::cel) states: usize,
}

impl Pattern {
    pub(in crate::cel) const STATES_MAX: usize = 1 << 15;

    fn pay(&self, text: &str, meter: &mut Meter) -> Outcome<()> {
        meter.steps((text.len() + 1).saturating_mul(self.states) / VISITS_A_STEP)
    }
}

/// Compiles a pattern, in as little room as it fits into: that is all that the library tells of its size.
pub(crate) fn pattern(text: &str) -> Result<Pattern, String> {
    let written = from_go(text);
    let mut states = (text.len() / 2)
        .next_power_of_two()
        .clamp(16, Pattern::STATES_MAX);
    loop {
        match RegexBuilder::new(&written)
            .size_limit(states * STATE_BYTES)
            .build()
        {
            Ok(regex) => return Ok(Pattern { regex, states }),
            Err(_) if states < Pattern::STATES_MAX => states *= 2,
            Err(cause) => {
                return Err(format!(
                    "`{}` is no pattern that is known here: {cause}",
                    shown(text)
                ));
            }
        }
    }
}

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
    pattern.pay(text, meter)?;
    Ok(match name {
        "matches" => Bool(pattern.regex.is_match(text)),
        "find" => Value::text(pattern.regex.find(text).map_or("", |found| found.as_str())),
        _ => {
            let all = pattern.regex.find_iter(text).take(most).map(|found| {
                // Each search may go on to the end before it knows what it has found.
                pattern.pay(&text[found.end()..], meter)?;
                meter.steps(1).map(|()| Value::text(found.as_str()))
            });
            Value::list(all.collect::<Outcome<_>>()?)
        }
    })
}
