//! List and set functions.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::{Signatures, arithmetic, checked_index, index_or_minus_one};
use crate::Value::{Bool, Int};
use crate::value::{all_true, contains_value};
use crate::{CostMeter, EvalResult, List, Operator, Type, Value, no_overload, runtime_error};

pub(super) const SIGNATURES: Signatures = &[
    (
        Some(Type::Bool),
        ".includes/1 .isSorted/0 sets.contains/2 sets.equivalent/2 sets.intersects/2",
    ),
    (
        Some(Type::List),
        ".distinct/0 .flatten/01 .slice/2 .sort/0 lists.range/1",
    ),
    (Some(Type::Optional), ".first/0 .last/0"),
    (None, ".reverse/0 .sum/0 .min/0 .max/0"),
];

pub(super) fn call(name: &'static str, arguments: &[Value], meter: &mut CostMeter) -> EvalResult {
    let (list, others) = match (name, arguments) {
        ("lists.range", [Int(count)]) => {
            meter.charge_steps(usize::try_from(*count).unwrap_or_default())?;
            return Ok(Value::list((0..*count).map(Int).collect()));
        }
        (_, [Value::List(list), others @ ..]) => (list, others),
        ("reverse", [Value::Text(text)]) => {
            return Ok(Value::string(&text.chars().rev().collect::<String>()));
        }
        ("includes", [value, wanted]) => return value.equals(wanted, meter).map(Bool),
        _ => return no_overload(name, arguments),
    };
    let items = &list.items;
    meter.charge_steps(items.len())?;
    Ok(match (name, others) {
        ("sets.contains", [Value::List(other)]) => Bool(list.contains_all(other, meter)?),
        ("sets.equivalent", [Value::List(other)]) => {
            Bool(list.contains_all(other, meter)? && other.contains_all(list, meter)?)
        }
        ("sets.intersects", [Value::List(other)]) => Bool(!all_true(
            items.iter().map(|item| Ok(!other.contains(item, meter)?)),
        )?),
        ("includes", [wanted]) => Bool(list.contains(wanted, meter)?),
        ("isSorted", []) => Bool(all_true(
            items
                .windows(2)
                .map(|two| Ok(two[0].compare(&two[1], meter)?.is_le())),
        )?),
        ("indexOf", [wanted]) => position(items.iter().enumerate(), wanted, meter)?,
        ("lastIndexOf", [wanted]) => position(items.iter().enumerate().rev(), wanted, meter)?,
        ("first", []) => Value::optional(items.first().cloned()),
        ("last", []) => Value::optional(items.last().cloned()),
        ("min", []) => extremum(items, Ordering::Less, meter)?,
        ("max", []) => extremum(items, Ordering::Greater, meter)?,
        ("sum", []) => match items.split_first() {
            None => Int(0),
            Some((first, rest)) if first.type_of().is_number() || first.type_of() == Type::Duration => {
                let add = |sum, item| arithmetic(Operator::Add, &sum, item, meter);
                rest.iter().try_fold(first.clone(), add)?
            }
            Some(_) => return no_overload(name, &items[..1]),
        },
        ("reverse", []) => Value::list(items.iter().rev().cloned().collect()),
        ("slice", [Int(from), Int(to)]) => {
            match items.get(checked_index(*from, items.len())?..checked_index(*to, items.len())?) {
                Some(part) => Value::list(part.to_vec()),
                None => return runtime_error(format!("invalid slice range from {from} to {to}")),
            }
        }
        ("distinct", []) => Value::list(append_distinct(Vec::new(), items, meter)?),
        ("flatten", []) => flatten(items, 1, meter)?,
        ("flatten", [Int(depth @ 0..)]) => flatten(items, *depth, meter)?,
        ("flatten", [Int(_)]) => return runtime_error("the depth of flatten() must not be negative"),
        ("sort", []) => sort_by_keys(
            items.iter().map(|item| (item.clone(), item.clone())).collect(),
            meter,
        )?,
        _ => return no_overload(name, arguments),
    })
}

fn position<'a>(
    items: impl Iterator<Item = (usize, &'a Value)>,
    wanted: &Value,
    meter: &mut CostMeter,
) -> EvalResult {
    for (place, item) in items {
        if item.equals(wanted, meter)? {
            return Ok(index_or_minus_one(Some(place)));
        }
    }
    Ok(index_or_minus_one(None))
}

fn extremum(items: &[Value], side: Ordering, meter: &mut CostMeter) -> EvalResult {
    let Some(mut best) = items.first() else {
        return runtime_error("min() and max() require a non-empty list");
    };
    for item in items {
        if item.compare(best, meter)? == side {
            best = item;
        }
    }
    Ok(best.clone())
}

fn flatten(items: &[Value], depth: i64, meter: &mut CostMeter) -> EvalResult {
    fn append_flattened(
        flat: &mut Vec<Value>,
        items: &[Value],
        depth: i64,
        meter: &mut CostMeter,
    ) -> EvalResult<()> {
        meter.charge_steps(items.len())?;
        for item in items {
            match item {
                Value::List(inner) if depth > 0 => append_flattened(flat, &inner.items, depth - 1, meter)?,
                other => flat.push(other.clone()),
            }
        }
        Ok(())
    }
    let mut flat = Vec::new();
    append_flattened(&mut flat, items, depth, meter)?;
    Ok(Value::list(flat))
}

/// Takes pairs of an item and its sort key. Returns the items in the order of their keys; the sort is stable.
pub(crate) fn sort_by_keys(mut pairs: Vec<(Value, Value)>, meter: &mut CostMeter) -> EvalResult {
    let rounds = pairs.len().max(1).ilog2() as usize;
    for (_, key) in &pairs {
        // The order is total only among keys of one type.
        if key.type_of() != pairs[0].1.type_of() || key.partial_order(key).is_none() {
            return no_overload("sort", &[pairs[0].1.clone(), key.clone()]);
        }
        meter.charge_steps(rounds)?;
        meter.charge_bytes(rounds * key.byte_len())?;
    }
    pairs.sort_by(|one, other| one.1.partial_order(&other.1).unwrap_or(Ordering::Equal));
    Ok(Value::list(pairs.into_iter().map(|(item, _)| item).collect()))
}

fn append_distinct(mut items: Vec<Value>, more: &[Value], meter: &mut CostMeter) -> EvalResult<Vec<Value>> {
    for item in more {
        if !contains_value(&items, item, meter)? {
            items.push(item.clone());
        }
    }
    Ok(items)
}

/// Implements `+`. If the left list has type `set` or `map`, an item with an existing key replaces the old item, and only new items are
/// appended.
pub(super) fn concatenate(left: &List, right: &List, meter: &mut CostMeter) -> EvalResult {
    meter.charge_steps(left.items.len() + right.items.len())?;
    if !left.is_unordered {
        return Ok(Value::list([&left.items[..], &right.items].concat()));
    }
    let mut items = left.items.clone();
    if !left.is_keyed() || !right.is_keyed() {
        return Ok(List::unordered(
            append_distinct(items, &right.items, meter)?,
            BTreeMap::new(),
        ));
    }
    meter.charge_bytes(
        left.index_by_key
            .keys()
            .chain(right.index_by_key.keys())
            .map(String::len)
            .sum(),
    )?;
    let (mut places, mut more) = (left.index_by_key.clone(), Vec::from_iter(&right.index_by_key));
    more.sort_by_key(|(_, place)| **place);
    for (key, theirs) in more {
        let (own, item) = (
            *places.entry(key.clone()).or_insert(items.len()),
            right.items[*theirs].clone(),
        );
        match items.get_mut(own) {
            Some(known) => *known = item,
            None => items.push(item),
        }
    }
    Ok(List::unordered(items, places))
}
