//! `string.format(list)` and `strings.quote` (cel-spec, doc/extensions/strings.md).
//!
//! Deviation: Kubernetes pins an older version of `format`, which quotes strings within lists and maps, groups the digits of `%f` and writes
//! `%e` with a superscript exponent. This module follows the specification.

use super::conversions::convert_to_string;
use crate::Value::{Bool, Bytes, Double, List, Map, Text};
use crate::{CostMeter, EvalResult, Value, no_overload, runtime_error};

/// The digits after the decimal point that a clause may request: cel-go's limit.
const PRECISION_MAX: usize = 100;
const DEFAULT_PRECISION: usize = 6;

pub(super) fn format(mut rest: &str, values: &[Value], meter: &mut CostMeter) -> EvalResult {
    let (mut text, mut values) = (String::new(), values.iter());
    while let Some((before, clause)) = rest.split_once('%') {
        text.push_str(before);
        if let Some(after) = clause.strip_prefix('%') {
            text.push('%');
            rest = after;
            continue;
        }
        let after = clause.trim_start_matches(|c: char| c == '.' || c.is_ascii_digit());
        let precision = match &clause[..clause.len() - after.len()] {
            "" => Some(DEFAULT_PRECISION),
            digits => digits.strip_prefix('.').and_then(|digits| digits.parse().ok()),
        };
        let precision = precision.filter(|precision| *precision <= PRECISION_MAX);
        let (Some(verb), Some(precision)) = (after.chars().next(), precision) else {
            return runtime_error("format() has an invalid clause");
        };
        rest = &after[verb.len_utf8()..];
        let Some(value) = values.next() else {
            return runtime_error("format() has more clauses than values");
        };
        let part = substitute(verb, precision, value, meter)?;
        meter.charge_steps(1)?;
        meter.charge_bytes(part.len())?;
        text.push_str(&part);
    }
    Ok(Value::string(&(text + rest)))
}

/// Escapes only quotes, backslashes and the control characters that have a letter escape.
pub(super) fn quote(text: &str) -> Value {
    const ESCAPED: &str = "\x07\x08\x0c\n\r\t\x0b\\\"";
    const LETTERS: &str = "abfnrtv\\\"";
    let mut quoted = String::from('"');
    for character in text.chars() {
        match ESCAPED.find(character) {
            Some(index) => quoted.extend(["\\", &LETTERS[index..=index]]),
            None => quoted.push(character),
        }
    }
    Value::string(&(quoted + "\""))
}

fn substitute(verb: char, precision: usize, value: &Value, meter: &mut CostMeter) -> EvalResult<String> {
    let sign = |whole: i128| if whole < 0 { "-" } else { "" };
    let hex = |bytes: &[u8]| {
        let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
        digits
            .filter_map(|digit| char::from_digit(digit.into(), 16))
            .collect()
    };
    Ok(match (verb, value, value.as_integer(), value.as_f64()) {
        ('s', ..) | ('d', _, _, Some(_)) => display(value, meter)?,
        ('f' | 'e', _, _, Some(number)) if !number.is_finite() => display(value, meter)?,
        ('f', _, _, Some(number)) => format!("{number:.precision$}"),
        ('e', _, _, Some(number)) => with_signed_exponent(&format!("{number:.precision$e}")),
        ('b', Bool(flag), ..) => u8::from(*flag).to_string(),
        ('b', _, Some(whole), _) => format!("{}{:b}", sign(whole), whole.abs()),
        ('o', _, Some(whole), _) => format!("{}{:o}", sign(whole), whole.abs()),
        ('x', _, Some(whole), _) => format!("{}{:x}", sign(whole), whole.abs()),
        ('x', Text(text), ..) => hex(text.as_bytes()),
        ('x', Bytes(bytes), ..) => hex(bytes),
        ('X', ..) => substitute('x', precision, value, meter)?.to_ascii_uppercase(),
        _ => return no_overload(&format!("%{verb}"), std::slice::from_ref(value)),
    })
}

/// Rewrites Rust's `1.5e3` as Go's `1.5e+03`.
pub(super) fn with_signed_exponent(number: &str) -> String {
    let (mantissa, exponent) = number.split_once('e').unwrap_or((number, "0"));
    let (sign, digits) = exponent
        .strip_prefix('-')
        .map_or(('+', exponent), |digits| ('-', digits));
    format!("{mantissa}e{sign}{digits:0>2}")
}

/// Formats a value for the `%s` clause.
fn display(value: &Value, meter: &mut CostMeter) -> EvalResult<String> {
    let text = match value {
        List(list) => {
            let items = list.items.iter().map(|item| display(item, meter));
            format!("[{}]", items.collect::<EvalResult<Vec<_>>>()?.join(", "))
        }
        Map(map) => {
            let entries = map.entries.iter();
            let entries =
                entries.map(|(key, value)| Ok((display(&key.to_value(), meter)?, display(value, meter)?)));
            let mut entries = entries.collect::<EvalResult<Vec<_>>>()?;
            entries.sort();
            let entries: Vec<String> = entries
                .into_iter()
                .map(|(key, value)| format!("{key}: {value}"))
                .collect();
            format!("{{{}}}", entries.join(", "))
        }
        Double(f64::INFINITY) => "Infinity".to_owned(),
        Double(f64::NEG_INFINITY) => "-Infinity".to_owned(),
        Double(number) => number.to_string(),
        Value::Null => "null".to_owned(),
        Value::Type(of) => of.name().to_owned(),
        value => convert_to_string(value)?,
    };
    meter.charge_steps(1)?;
    meter.charge_bytes(text.len()).map(|()| text)
}
