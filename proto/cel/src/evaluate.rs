//! Evaluates a syntax tree (langdef.md, "Evaluation").

use std::collections::BTreeMap;
use std::sync::Arc;

use super::library::{Function, arithmetic, negative, sorted_by};
use super::tree::{Expression, Loop, Operator, Over};
use super::{Error, Key, Meter, Outcome, Value, unfit, wrong};
use crate::text::shown;

/// Maximum nesting of values, twice the limit for objects. Comparing and dropping a value recurse once per level.
pub const DEPTH_MAX: usize = 128;

struct Evaluation<'a> {
    /// A variable of `cel.bind` may hold an error, which takes effect only where the variable is used.
    variables: Vec<Outcome>,
    meter: &'a mut Meter,
}

/// Evaluates an expression. `variables` holds the values of the variables that were declared when it was parsed.
pub fn evaluate(expression: &Expression, variables: &[Value], meter: &mut Meter) -> Outcome {
    meter.begin();
    let variables = variables.iter().cloned().map(Ok).collect();
    Evaluation { variables, meter }.value(expression)
}

/// Evaluates a logical AND or OR. One operand equal to `decides` determines the result, even if other operands fail (langdef.md, "Logical
/// Operators").
fn decided(decides: bool, answers: impl Iterator<Item = Outcome<bool>>) -> Outcome {
    let mut outcome = Ok(Value::Bool(!decides));
    for answer in answers {
        match answer {
            Ok(answer) if answer == decides => return Ok(Value::Bool(decides)),
            Err(error @ (Error::Dear | Error::Spent)) => return Err(error),
            Err(error) if outcome.is_ok() => outcome = Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    outcome
}

/// Looks up a key or an index. A lookup in an optional value returns an optional value.
fn looked_up(of: &Value, index: &Value, is_optional: bool, meter: &mut Meter) -> Outcome {
    let found = match (of, index.integral()) {
        (Value::Optional(None), _) => return Ok(Value::Optional(None)),
        (Value::Optional(Some(of)), _) => return looked_up(of, index, true, meter),
        (Value::Map(map), _) => map.get(index, meter)?,
        (Value::List(list), Some(place)) => usize::try_from(place)
            .ok()
            .and_then(|place| list.items.get(place)),
        _ => return unfit("[]", &[of.clone(), index.clone()]),
    };
    match (found, index) {
        _ if is_optional => Ok(Value::optional(found.cloned())),
        (Some(found), _) => Ok(found.clone()),
        (None, Value::Text(name)) => wrong(format!("no such key: {}", shown(name))),
        (None, Value::Bool(flag)) => wrong(format!("no such key: {flag}")),
        (None, _) => wrong(format!("no such index: {}", index.number().unwrap_or_default())),
    }
}

impl Evaluation<'_> {
    fn value(&mut self, expression: &Expression) -> Outcome {
        self.meter.steps(1)?;
        let value = match expression {
            Expression::Literal(value) => Ok(value.clone()),
            Expression::Variable(place) => self.variables[*place].clone(),
            Expression::List(items) => self.list(items),
            Expression::Map(entries) => self.map(entries),
            Expression::Field {
                of,
                name,
                is_optional,
            } => self.field(of, name, *is_optional),
            Expression::Has { of, name } => {
                let field = self.field(of, name, true);
                field.map(|field| Value::Bool(matches!(field, Value::Optional(Some(_)))))
            }
            Expression::Index {
                of,
                index,
                is_optional,
            } => self.index(of, index, *is_optional),
            Expression::Not(of) => self.truth(of).map(|truth| Value::Bool(!truth)),
            Expression::Negative(of) => self.value(of).and_then(negative),
            Expression::Binary(operator, left, right) => self.binary(*operator, left, right),
            Expression::Logic { decides, parts } => {
                decided(*decides, parts.iter().map(|part| self.truth(part)))
            }
            Expression::Choice(parts) => {
                let truth = self.truth(&parts[0]);
                truth.and_then(|truth| self.value(&parts[if truth { 1 } else { 2 }]))
            }
            Expression::Call(function, arguments) => self.call(function, arguments),
            Expression::Loop(looped) => self.looped(looped),
            Expression::Bind { value, body } => self.bind(value, body),
        };
        match value {
            Ok(value) if value.depth() > DEPTH_MAX => {
                wrong(format!("a value has more than {DEPTH_MAX} levels"))
            }
            value => value,
        }
    }

    fn truth(&mut self, expression: &Expression) -> Outcome<bool> {
        truth(self.value(expression)?)
    }

    /// Evaluates an entry of a list or map literal. Returns `None` for an optional entry without a value.
    fn entry(&mut self, expression: &Expression, is_optional: bool) -> Outcome<Option<Value>> {
        match self.value(expression)? {
            value if !is_optional => Ok(Some(value)),
            Value::Optional(value) => Ok(value.map(Arc::unwrap_or_clone)),
            other => unfit("?", &[other]),
        }
    }

    fn list(&mut self, items: &[(Expression, bool)]) -> Outcome {
        let items = items
            .iter()
            .filter_map(|(item, is_optional)| self.entry(item, *is_optional).transpose());
        items.collect::<Outcome<_>>().map(Value::list)
    }

    fn map(&mut self, entries: &[(Expression, Expression, bool)]) -> Outcome {
        let mut map = BTreeMap::new();
        for (key, value, is_optional) in entries {
            let key = Key::of(&self.value(key)?, self.meter)?;
            if let Some(value) = self.entry(value, *is_optional)? {
                insert_new(&mut map, key, value)?;
            }
        }
        Ok(Value::map(map))
    }

    fn field(&mut self, of: &Expression, name: &Arc<str>, is_optional: bool) -> Outcome {
        looked_up(
            &self.value(of)?,
            &Value::Text(name.clone()),
            is_optional,
            self.meter,
        )
    }

    fn index(&mut self, of: &Expression, index: &Expression, is_optional: bool) -> Outcome {
        looked_up(&self.value(of)?, &self.value(index)?, is_optional, self.meter)
    }

    fn binary(&mut self, operator: Operator, left: &Expression, right: &Expression) -> Outcome {
        let (left, right) = (self.value(left)?, self.value(right)?);
        operate(operator, left, right, self.meter)
    }

    fn call(&mut self, function: &Function, arguments: &[Expression]) -> Outcome {
        let mut values = Vec::with_capacity(arguments.len());
        for argument in arguments {
            // `or` and `orValue` evaluate their argument only if the receiver has no value.
            match (function.name, values.first()) {
                ("orValue", Some(Value::Optional(Some(value)))) => return Ok(Value::clone(value)),
                ("or", Some(first @ Value::Optional(Some(_)))) => return Ok(first.clone()),
                _ => values.push(self.value(argument)?),
            }
        }
        function.call(&values, self.meter)
    }

    fn bind(&mut self, value: &Expression, body: &Expression) -> Outcome {
        let value = match self.value(value) {
            Err(error @ (Error::Dear | Error::Spent)) => return Err(error),
            value => value,
        };
        self.variables.push(value);
        let result = self.value(body);
        self.variables.pop();
        result
    }

    /// Evaluates the body of a comprehension for one item. Returns `None` if the filter excludes the item.
    fn turn(&mut self, looped: &Loop, key: Value, value: &Value) -> Outcome<Option<Value>> {
        let outside = self.variables.len();
        self.variables.push(Ok(key));
        self.variables.extend(looped.has_two.then(|| Ok(value.clone())));
        let counts = looped
            .condition
            .as_ref()
            .map_or(Ok(true), |condition| self.truth(condition));
        let given = counts.and_then(|counts| counts.then(|| self.value(&looped.body)).transpose());
        self.variables.truncate(outside);
        given
    }

    fn looped(&mut self, looped: &Loop) -> Outcome {
        let of = self.value(&looped.of)?;
        let is_optional = matches!(looped.over, Over::Optional | Over::FlatOptional);
        // The values of the first and second loop variable.
        let items: Box<dyn Iterator<Item = (Value, &Value)>> = match &of {
            Value::Optional(value) if is_optional => {
                Box::new(value.iter().map(|it| (Value::clone(it), &**it)))
            }
            _ if is_optional => return unfit("optMap", std::slice::from_ref(&of)),
            Value::List(list) if looped.has_two => Box::new((0..).map(Value::Int).zip(&list.items)),
            Value::List(list) => Box::new(list.items.iter().map(|item| (item.clone(), item))),
            Value::Map(map) if looped.over != Over::SortBy => {
                Box::new(map.entries.iter().map(|(key, value)| (key.value(), value)))
            }
            _ => return wrong(format!("cannot iterate over a value of type {}", of.of().name())),
        };
        let turns = items.filter_map(|(key, value)| {
            let given = self.turn(looped, key.clone(), value).transpose()?;
            Some(given.map(|given| (key, given)))
        });
        if matches!(looped.over, Over::All | Over::Exists) {
            return decided(looped.over == Over::Exists, turns.map(|turn| truth(turn?.1)));
        }
        let turns = turns.collect::<Outcome<Vec<_>>>()?;
        gathered(looped.over, turns, self.meter)
    }
}

fn insert_new(map: &mut BTreeMap<Key, Value>, key: Key, value: Value) -> Outcome<()> {
    match map.insert(key, value) {
        Some(_) => wrong("a map has a repeated key"),
        None => Ok(()),
    }
}

fn truth(value: Value) -> Outcome<bool> {
    match value {
        Value::Bool(truth) => Ok(truth),
        other => wrong(format!("expected a bool, found {}", other.of().name())),
    }
}

/// Builds the result of a comprehension that does not short-circuit, from pairs of the first variable and the body's value.
fn gathered(over: Over, mut turns: Vec<(Value, Value)>, meter: &mut Meter) -> Outcome {
    match over {
        Over::ToList => Ok(Value::list(turns.into_iter().map(|(_, given)| given).collect())),
        Over::ToMap => {
            let entries = turns
                .into_iter()
                .map(|(key, given)| Ok((Key::of(&key, meter)?, given)));
            entries.collect::<Outcome<_>>().map(Value::map)
        }
        Over::ToEntries => {
            let mut map = BTreeMap::new();
            for (_, entries) in turns {
                let Value::Map(entries) = entries else {
                    return unfit("transformMapEntry", &[entries]);
                };
                for (key, value) in &entries.entries {
                    meter.steps(1)?;
                    insert_new(&mut map, Key::of(&key.value(), meter)?, value.clone())?;
                }
            }
            Ok(Value::map(map))
        }
        Over::SortBy => sorted_by(turns, meter),
        Over::Optional => Ok(Value::optional(turns.pop().map(|(_, given)| given))),
        Over::FlatOptional => Ok(turns.pop().map_or(Value::Optional(None), |(_, given)| given)),
        Over::All | Over::Exists | Over::ExistsOne | Over::Filter => {
            let mut kept = Vec::new();
            for (key, given) in turns {
                kept.extend(truth(given)?.then_some(key));
            }
            Ok(match over {
                Over::Filter => Value::list(kept),
                _ => Value::Bool(kept.len() == 1),
            })
        }
    }
}

fn operate(operator: Operator, left: Value, right: Value, meter: &mut Meter) -> Outcome {
    Ok(Value::Bool(match (operator, &right) {
        (Operator::Equal, _) => left.equals(&right, meter)?,
        (Operator::Unequal, _) => !left.equals(&right, meter)?,
        (Operator::Less, _) => left.compare(&right, meter)?.is_lt(),
        (Operator::AtMost, _) => left.compare(&right, meter)?.is_le(),
        (Operator::Greater, _) => left.compare(&right, meter)?.is_gt(),
        (Operator::AtLeast, _) => left.compare(&right, meter)?.is_ge(),
        (Operator::In, Value::List(list)) => list.has(&left, meter)?,
        (Operator::In, Value::Map(map)) => map.get(&left, meter)?.is_some(),
        _ => return arithmetic(operator, &left, &right, meter),
    }))
}
