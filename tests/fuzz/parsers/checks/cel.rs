//! Properties of the CEL parser and evaluator. An input is an expression, in which `self` is the text of that expression.

use std::sync::Arc;

use super::{
    AccessCheck, AuthorizationStep, CostMeter, Dialect, Error, Expression, Value, evaluate, parse_dialect,
};

/// The cost limit grows with the input, like the fuzzer's bounds. So a short expression fails if it does work that it is not charged for.
const BASE_STEPS: usize = 20_000;
const STEPS_PER_BYTE: usize = 20;

/// Checks that parentheses change neither the result nor the cost, and that no operator hides an exceeded cost limit.
pub(super) fn check(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    let parse = |text: &str| parse_dialect(text, &["self", "authorizer"], Dialect::Mutation);
    let Ok(expression) = parse(text) else { return };
    let authorizer = Arc::new(AuthorizationStep::Subject(AccessCheck::default()));
    let variables = [Value::string(text), Value::Authorization(authorizer)];
    let run = |expression: &Expression, limit: usize| {
        let mut meter = CostMeter::default();
        meter.set_remaining_steps(limit);
        let result = evaluate(expression, &variables, &mut meter);
        (result, limit - meter.remaining_steps())
    };
    let (result, steps) = run(&expression, BASE_STEPS + STEPS_PER_BYTE * text.len());
    if matches!(result, Err(Error::RuleCostExceeded | Error::RequestCostExceeded)) {
        return;
    }
    assert_eq!(
        run(&expression, steps - 1).0.err(),
        Some(Error::RequestCostExceeded)
    );
    if let (Expression::Call(function, _), Ok(value)) = (&expression, &result) {
        assert!(
            function
                .result_type
                .is_none_or(|declared| declared == value.type_of())
        );
    }
    match parse(&format!("({text}\n)")) {
        Ok(enclosed) => {
            let (again, same_steps) = run(&enclosed, steps);
            assert_eq!((again.map(summarize), same_steps), (result.map(summarize), steps));
        }
        Err(message) => assert!(
            message.0.contains("deeper than") || message.0.contains("more than"),
            "{message}"
        ),
    }
}

/// Omits the items of collections. They can be shared, so their text can be exponentially longer than the expression.
fn summarize(value: Value) -> String {
    match value {
        Value::List(list) => format!("{} items", list.items.len()),
        Value::Map(map) => format!("{} entries", map.entries.len()),
        Value::Optional(Some(value)) => summarize(Value::clone(&value)),
        scalar => format!("{scalar:?}"),
    }
}

#[test]
fn corpus_evaluates_deterministically_within_its_cost() {
    testkit::corpus::replay("cel", check);
}
