//! Evaluates a syntax tree (langdef.md, "Evaluation").

use std::collections::BTreeMap;
use std::sync::Arc;

use super::ast::{Comprehension, Expression, Macro, Operator};
use super::library::{Authorizer, Function, arithmetic, check_access, negate, sort_by_keys};
use super::{CostMeter, Error, EvalResult, Key, Value, no_overload, runtime_error};
use crate::text::excerpt;

/// Maximum nesting of values, twice the limit for objects. Comparing and dropping a value recurse once per level.
pub const DEPTH_MAX: usize = 128;

struct Evaluator<'a> {
    /// A variable of `cel.bind` may hold an error, which takes effect only where the variable is used.
    variables: Vec<EvalResult>,
    authorizer: Option<&'a dyn Authorizer>,
    meter: &'a mut CostMeter,
}

/// Evaluates an expression. `variables` holds the values of the variables that were declared when it was parsed.
pub fn evaluate(expression: &Expression, variables: &[Value], meter: &mut CostMeter) -> EvalResult {
    meter.start_rule();
    let variables = variables.iter().cloned().map(Ok).collect();
    let mut evaluator = Evaluator {
        variables,
        authorizer: None,
        meter,
    };
    evaluator.eval(expression)
}

/// Evaluates an expression of an admission dialect. A variable may hold an error, which takes effect only where the variable is used.
pub fn evaluate_with_authorizer(
    expression: &Expression,
    variables: Vec<Result<Value, Error>>,
    authorizer: &dyn Authorizer,
    meter: &mut CostMeter,
) -> EvalResult {
    meter.start_rule();
    let mut evaluator = Evaluator {
        variables,
        authorizer: Some(authorizer),
        meter,
    };
    evaluator.eval(expression)
}

/// Evaluates a logical AND or OR. One operand equal to `decides` determines the result, even if other operands fail (langdef.md, "Logical
/// Operators").
fn short_circuit(decides: bool, answers: impl Iterator<Item = EvalResult<bool>>) -> EvalResult {
    let mut outcome = Ok(Value::Bool(!decides));
    for answer in answers {
        match answer {
            Ok(answer) if answer == decides => return Ok(Value::Bool(decides)),
            Err(error @ (Error::RuleCostExceeded | Error::RequestCostExceeded)) => return Err(error),
            Err(error) if outcome.is_ok() => outcome = Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    outcome
}

/// Looks up a key or an index. A lookup in an optional value returns an optional value.
fn look_up(of: &Value, index: &Value, is_optional: bool, meter: &mut CostMeter) -> EvalResult {
    let found = match (of, index.as_exact_integer()) {
        (Value::Optional(None), _) => return Ok(Value::Optional(None)),
        (Value::Optional(Some(of)), _) => return look_up(of, index, true, meter),
        (Value::Map(map), _) => map.get(index, meter)?,
        (Value::List(list), Some(place)) => usize::try_from(place)
            .ok()
            .and_then(|place| list.items.get(place)),
        _ => return no_overload("[]", &[of.clone(), index.clone()]),
    };
    match (found, index) {
        _ if is_optional => Ok(Value::optional(found.cloned())),
        (Some(found), _) => Ok(found.clone()),
        (None, Value::Text(name)) => runtime_error(format!("no such key: {}", excerpt(name))),
        (None, Value::Bool(flag)) => runtime_error(format!("no such key: {flag}")),
        (None, _) => runtime_error(format!("no such index: {}", index.as_f64().unwrap_or_default())),
    }
}

impl Evaluator<'_> {
    fn eval(&mut self, expression: &Expression) -> EvalResult {
        self.meter.charge_steps(1)?;
        let value = match expression {
            Expression::Literal(value) => Ok(value.clone()),
            Expression::Variable(place) => self.variables[*place].clone(),
            Expression::List(items) => self.eval_list(items),
            Expression::Map(entries) => self.eval_map(entries),
            Expression::Field {
                operand: of,
                name,
                is_optional,
            } => self.eval_field(of, name, *is_optional),
            Expression::Has { operand: of, name } => {
                let field = self.eval_field(of, name, true);
                field.map(|field| Value::Bool(matches!(field, Value::Optional(Some(_)))))
            }
            Expression::Index {
                operand: of,
                index,
                is_optional,
            } => self.eval_index(of, index, *is_optional),
            Expression::Not(of) => self.eval_bool(of).map(|truth| Value::Bool(!truth)),
            Expression::Negate(of) => self.eval(of).and_then(negate),
            Expression::Binary(operator, left, right) => self.eval_binary(*operator, left, right),
            Expression::Logic {
                short_circuit_value: decides,
                parts,
            } => short_circuit(*decides, parts.iter().map(|part| self.eval_bool(part))),
            Expression::Conditional(parts) => {
                let truth = self.eval_bool(&parts[0]);
                truth.and_then(|truth| self.eval(&parts[if truth { 1 } else { 2 }]))
            }
            Expression::Call(function, arguments) => self.eval_call(function, arguments),
            Expression::Comprehension(comprehension) => self.eval_comprehension(comprehension),
            Expression::Bind { value, body } => self.eval_bind(value, body),
        };
        match value {
            Ok(value) if value.depth() > DEPTH_MAX => {
                runtime_error(format!("a value has more than {DEPTH_MAX} levels"))
            }
            value => value,
        }
    }

    fn eval_bool(&mut self, expression: &Expression) -> EvalResult<bool> {
        to_bool(self.eval(expression)?)
    }

    /// Evaluates an entry of a list or map literal. Returns `None` for an optional entry without a value.
    fn eval_entry(&mut self, expression: &Expression, is_optional: bool) -> EvalResult<Option<Value>> {
        match self.eval(expression)? {
            value if !is_optional => Ok(Some(value)),
            Value::Optional(value) => Ok(value.map(Arc::unwrap_or_clone)),
            other => no_overload("?", &[other]),
        }
    }

    fn eval_list(&mut self, items: &[(Expression, bool)]) -> EvalResult {
        let items = items
            .iter()
            .filter_map(|(item, is_optional)| self.eval_entry(item, *is_optional).transpose());
        items.collect::<EvalResult<_>>().map(Value::list)
    }

    fn eval_map(&mut self, entries: &[(Expression, Expression, bool)]) -> EvalResult {
        let mut map = BTreeMap::new();
        for (key, value, is_optional) in entries {
            let key = Key::from_value(&self.eval(key)?, self.meter)?;
            if let Some(value) = self.eval_entry(value, *is_optional)? {
                insert_new(&mut map, key, value)?;
            }
        }
        Ok(Value::map(map))
    }

    fn eval_field(&mut self, of: &Expression, name: &Arc<str>, is_optional: bool) -> EvalResult {
        look_up(
            &self.eval(of)?,
            &Value::Text(name.clone()),
            is_optional,
            self.meter,
        )
    }

    fn eval_index(&mut self, of: &Expression, index: &Expression, is_optional: bool) -> EvalResult {
        look_up(&self.eval(of)?, &self.eval(index)?, is_optional, self.meter)
    }

    fn eval_binary(&mut self, operator: Operator, left: &Expression, right: &Expression) -> EvalResult {
        let (left, right) = (self.eval(left)?, self.eval(right)?);
        apply_operator(operator, left, right, self.meter)
    }

    fn eval_call(&mut self, function: &Function, arguments: &[Expression]) -> EvalResult {
        let mut values = Vec::with_capacity(arguments.len());
        for argument in arguments {
            // `or` and `orValue` evaluate their argument only if the receiver has no value.
            match (function.name, values.first()) {
                ("orValue", Some(Value::Optional(Some(value)))) => return Ok(Value::clone(value)),
                ("or", Some(first @ Value::Optional(Some(_)))) => return Ok(first.clone()),
                _ => values.push(self.eval(argument)?),
            }
        }
        match self.authorizer.filter(|_| function.name == "check") {
            Some(authorizer) => check_access(authorizer, &values, self.meter),
            None => function.call(&values, self.meter),
        }
    }

    fn eval_bind(&mut self, value: &Expression, body: &Expression) -> EvalResult {
        let value = match self.eval(value) {
            Err(error @ (Error::RuleCostExceeded | Error::RequestCostExceeded)) => return Err(error),
            value => value,
        };
        self.variables.push(value);
        let result = self.eval(body);
        self.variables.pop();
        result
    }

    /// Evaluates the body of a comprehension for one item. Returns `None` if the filter excludes the item.
    fn eval_iteration(
        &mut self,
        comprehension: &Comprehension,
        key: Value,
        value: &Value,
    ) -> EvalResult<Option<Value>> {
        let outside = self.variables.len();
        self.variables.push(Ok(key));
        self.variables
            .extend(comprehension.has_two_variables.then(|| Ok(value.clone())));
        let counts = comprehension
            .condition
            .as_ref()
            .map_or(Ok(true), |condition| self.eval_bool(condition));
        let output = counts.and_then(|counts| counts.then(|| self.eval(&comprehension.body)).transpose());
        self.variables.truncate(outside);
        output
    }

    fn eval_comprehension(&mut self, comprehension: &Comprehension) -> EvalResult {
        let of = self.eval(&comprehension.range)?;
        let is_optional = matches!(comprehension.kind, Macro::Optional | Macro::FlatOptional);
        // The values of the first and second loop variable.
        let items: Box<dyn Iterator<Item = (Value, &Value)>> = match &of {
            Value::Optional(value) if is_optional => {
                Box::new(value.iter().map(|it| (Value::clone(it), &**it)))
            }
            _ if is_optional => return no_overload("optMap", std::slice::from_ref(&of)),
            Value::List(list) if comprehension.has_two_variables => {
                Box::new((0..).map(Value::Int).zip(&list.items))
            }
            Value::List(list) => Box::new(list.items.iter().map(|item| (item.clone(), item))),
            Value::Map(map) if comprehension.kind != Macro::SortBy => {
                Box::new(map.entries.iter().map(|(key, value)| (key.to_value(), value)))
            }
            _ => {
                return runtime_error(format!(
                    "cannot iterate over a value of type {}",
                    of.type_of().name()
                ));
            }
        };
        let iterations = items.filter_map(|(key, value)| {
            let output = self
                .eval_iteration(comprehension, key.clone(), value)
                .transpose()?;
            Some(output.map(|output| (key, output)))
        });
        if matches!(comprehension.kind, Macro::All | Macro::Exists) {
            return short_circuit(
                comprehension.kind == Macro::Exists,
                iterations.map(|turn| to_bool(turn?.1)),
            );
        }
        let iterations = iterations.collect::<EvalResult<Vec<_>>>()?;
        collect_results(comprehension.kind, iterations, self.meter)
    }
}

fn insert_new(map: &mut BTreeMap<Key, Value>, key: Key, value: Value) -> EvalResult<()> {
    match map.insert(key, value) {
        Some(_) => runtime_error("a map has a repeated key"),
        None => Ok(()),
    }
}

fn to_bool(value: Value) -> EvalResult<bool> {
    match value {
        Value::Bool(truth) => Ok(truth),
        other => runtime_error(format!("expected a bool, found {}", other.type_of().name())),
    }
}

/// Builds the result of a comprehension that does not short-circuit, from pairs of the first variable and the body's value.
fn collect_results(over: Macro, mut iterations: Vec<(Value, Value)>, meter: &mut CostMeter) -> EvalResult {
    match over {
        Macro::ToList => Ok(Value::list(
            iterations.into_iter().map(|(_, output)| output).collect(),
        )),
        Macro::ToMap => {
            let entries = iterations
                .into_iter()
                .map(|(key, output)| Ok((Key::from_value(&key, meter)?, output)));
            entries.collect::<EvalResult<_>>().map(Value::map)
        }
        Macro::ToEntries => {
            let mut map = BTreeMap::new();
            for (_, entries) in iterations {
                let Value::Map(entries) = entries else {
                    return no_overload("transformMapEntry", &[entries]);
                };
                for (key, value) in &entries.entries {
                    meter.charge_steps(1)?;
                    insert_new(&mut map, Key::from_value(&key.to_value(), meter)?, value.clone())?;
                }
            }
            Ok(Value::map(map))
        }
        Macro::SortBy => sort_by_keys(iterations, meter),
        Macro::Optional => Ok(Value::optional(iterations.pop().map(|(_, output)| output))),
        Macro::FlatOptional => Ok(iterations
            .pop()
            .map_or(Value::Optional(None), |(_, output)| output)),
        Macro::All | Macro::Exists | Macro::ExistsOne | Macro::Filter => {
            let mut kept = Vec::new();
            for (key, output) in iterations {
                kept.extend(to_bool(output)?.then_some(key));
            }
            Ok(match over {
                Macro::Filter => Value::list(kept),
                _ => Value::Bool(kept.len() == 1),
            })
        }
    }
}

fn apply_operator(operator: Operator, left: Value, right: Value, meter: &mut CostMeter) -> EvalResult {
    Ok(Value::Bool(match (operator, &right) {
        (Operator::Equal, _) => left.equals(&right, meter)?,
        (Operator::NotEqual, _) => !left.equals(&right, meter)?,
        (Operator::Less, _) => left.compare(&right, meter)?.is_lt(),
        (Operator::LessOrEqual, _) => left.compare(&right, meter)?.is_le(),
        (Operator::Greater, _) => left.compare(&right, meter)?.is_gt(),
        (Operator::GreaterOrEqual, _) => left.compare(&right, meter)?.is_ge(),
        (Operator::In, Value::List(list)) => list.contains(&left, meter)?,
        (Operator::In, Value::Map(map)) => map.get(&left, meter)?.is_some(),
        _ => return arithmetic(operator, &left, &right, meter),
    }))
}
