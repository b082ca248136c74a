//! Evaluates a Rust constant from its source text. Most limits are private, so the linter could not import them.
//!
//! Supports unsigned arithmetic, casts that preserve the value, `Duration::from_*` and other constants of the same file.
//! Any other expression is an error.

use anyhow::{Context, bail, ensure};

/// The longest chain of constants that refer to each other. It stops the evaluation of a cycle.
const MAX_DEPTH: usize = 16;

type Operation = fn(u128, u128) -> Option<u128>;

/// The binary operators, from the lowest precedence to the highest.
const OPERATORS: [&[(&str, Operation)]; 3] = [
    &[(" << ", |value, bits| value.checked_shl(bits.try_into().ok()?))],
    &[(" + ", u128::checked_add), (" - ", u128::checked_sub)],
    &[(" * ", u128::checked_mul), (" / ", u128::checked_div)],
];

/// The constructors of `Duration`, with the milliseconds in their unit.
const DURATIONS: [(&str, u128); 4] = [
    ("Duration::from_millis", 1),
    ("Duration::from_secs", 1000),
    ("Duration::from_mins", 60_000),
    ("Duration::from_hours", 3_600_000),
];

#[derive(Debug, PartialEq)]
pub(super) enum Value {
    Integer(u128),
    Milliseconds(u128),
}

/// Returns the value of the constant `name` in `source`, which rustfmt must have formatted.
pub(super) fn evaluate(source: &str, name: &str) -> anyhow::Result<Value> {
    let without_tests = source.split("\nmod tests {").next().unwrap_or_default();
    evaluate_expression(without_tests, &find_definition(without_tests, name)?, 0)
}

/// Returns the expression that defines a constant, on one line.
fn find_definition(source: &str, name: &str) -> anyhow::Result<String> {
    let declaration = format!("const {name}:");
    let mut expressions = source.match_indices(&declaration).filter_map(|(start, _)| {
        let is_comment = source[..start].rsplit('\n').next()?.contains("//");
        let (expression, _) = source[start..].split_once('=')?.1.split_once(';')?;
        (!is_comment).then_some(expression)
    });
    let expression = expressions
        .next()
        .with_context(|| format!("the file has no constant {name}; correct the name or the path"))?;
    ensure!(
        expressions.next().is_none(),
        "the file defines {name} more than once; use distinct names"
    );
    Ok(expression.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn evaluate_expression(source: &str, text: &str, depth: usize) -> anyhow::Result<Value> {
    ensure!(depth < MAX_DEPTH, "the constants refer to each other in a cycle");
    let integer = |operand: &str| match evaluate_expression(source, operand, depth)? {
        Value::Integer(value) => Ok(value),
        Value::Milliseconds(_) => bail!("`{operand}` is a Duration; expected an integer"),
    };
    for level in OPERATORS {
        // Operators associate to the left, so the last one is applied last.
        let splits = level
            .iter()
            .filter_map(|(symbol, operation)| Some((split_at_last(text, symbol)?, operation)));
        if let Some(((left, right), operation)) = splits.max_by_key(|((left, _), _)| left.len()) {
            let result = operation(integer(left)?, integer(right)?);
            return result
                .map(Value::Integer)
                .with_context(|| format!("`{text}` is out of range"));
        }
    }
    if let Some((operand, "usize" | "u64" | "i64" | "u32" | "i32")) = split_at_last(text, " as ") {
        return integer(operand).map(Value::Integer);
    }
    if let Some((function, argument)) = text.strip_suffix(')').and_then(|call| call.split_once('(')) {
        if function.is_empty() {
            return evaluate_expression(source, argument, depth);
        }
        if let Some((_, unit)) = DURATIONS.iter().find(|(name, _)| function.ends_with(name)) {
            return Ok(Value::Milliseconds(integer(argument)? * unit));
        }
    }
    if let Ok(value) = text.replace('_', "").parse() {
        return Ok(Value::Integer(value));
    }
    ensure!(
        text.chars().all(|c| matches!(c, 'A'..='Z' | '0'..='9' | '_')),
        "cannot evaluate `{text}`; use decimal integers, arithmetic, Duration::from_* and constants of the same file"
    );
    evaluate_expression(source, &find_definition(source, text)?, depth + 1)
}

/// Splits at the last `separator` that is outside all parentheses.
fn split_at_last<'a>(text: &'a str, separator: &str) -> Option<(&'a str, &'a str)> {
    text.rmatch_indices(separator)
        .map(|(start, _)| (&text[..start], &text[start + separator.len()..]))
        .find(|(left, _)| left.matches('(').count() == left.matches(')').count())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(expression: &str) -> anyhow::Result<Value> {
        let source = format!(
            "// const A: T = 0;\nconst B: T = 2 + 1;\npub const A: T =\n    {expression};\nmod tests {{ const A: T = 0; }}"
        );
        evaluate(&source, "A")
    }

    #[test]
    fn arithmetic_follows_the_precedence_of_rust() {
        for (expression, expected) in [
            ("1_000 + 2 * B", 1006),
            ("1 << 2 + 1", 8),
            ("10 - 3 + 2 - 1", 8),
            ("7 / 2 * 2", 6),
            ("(1 << 4) - (B - 1)", 14),
            ("(12 / B as u64) as usize", 4),
        ] {
            assert_eq!(
                value(expression).unwrap(),
                Value::Integer(expected),
                "{expression}"
            );
        }
    }

    #[test]
    fn durations_are_converted_to_milliseconds() {
        assert_eq!(
            value("std::time::Duration::from_secs(B * 60)").unwrap(),
            Value::Milliseconds(180_000)
        );
    }

    #[test]
    fn unsupported_cyclic_and_ambiguous_constants_are_errors() {
        for expression in [
            "other::B",
            "1.5",
            "f(1)",
            "B as u32 | 4",
            "1 - 2",
            "1 / 0",
            "A",
            "1; const A: T = 2",
        ] {
            assert!(value(expression).is_err(), "{expression}");
        }
    }
}
