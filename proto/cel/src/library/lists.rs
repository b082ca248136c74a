//! List and set functions.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::{Listed, arithmetic, found, place};
use crate::Value::{Bool, Int};
use crate::value::{all, among};
use crate::{List, Meter, Operator, Outcome, Type, Value, unfit, wrong};

pub(super) const LISTED: Listed = &[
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

pub(super) fn call(name: &'static str, arguments: &[Value], meter: &mut Meter) -> Outcome {
    let (list, others) = match (name, arguments) {
        ("lists.range", [Int(count)]) => {
            meter.steps(usize::try_from(*count).unwrap_or_default())?;
            return Ok(Value::list((0..*count).map(Int).collect()));
        }
        (_, [Value::List(list), others @ ..]) => (list, others),
        ("reverse", [Value::Text(text)]) => return Ok(Value::text(&text.chars().rev().collect::<String>())),
        ("includes", [value, wanted]) => return value.equals(wanted, meter).map(Bool),
        _ => return unfit(name, arguments),
    };
    let items = &list.items;
    meter.steps(items.len())?;
    Ok(match (name, others) {
        ("sets.contains", [Value::List(other)]) => Bool(list.covers(other, meter)?),
        ("sets.equivalent", [Value::List(other)]) => {
            Bool(list.covers(other, meter)? && other.covers(list, meter)?)
        }
        ("sets.intersects", [Value::List(other)]) => {
            Bool(!all(items.iter().map(|item| Ok(!other.has(item, meter)?)))?)
        }
        ("includes", [wanted]) => Bool(list.has(wanted, meter)?),
        ("isSorted", []) => Bool(all(items
            .windows(2)
            .map(|two| Ok(two[0].compare(&two[1], meter)?.is_le())))?),
        ("indexOf", [wanted]) => position(items.iter().enumerate(), wanted, meter)?,
        ("lastIndexOf", [wanted]) => position(items.iter().enumerate().rev(), wanted, meter)?,
        ("first", []) => Value::optional(items.first().cloned()),
        ("last", []) => Value::optional(items.last().cloned()),
        ("min", []) => outermost(items, Ordering::Less, meter)?,
        ("max", []) => outermost(items, Ordering::Greater, meter)?,
        ("sum", []) => match items.split_first() {
            None => Int(0),
            Some((first, rest)) if first.of().is_number() || first.of() == Type::Duration => {
                let add = |sum, item| arithmetic(Operator::Add, &sum, item, meter);
                rest.iter().try_fold(first.clone(), add)?
            }
            Some(_) => return unfit(name, &items[..1]),
        },
        ("reverse", []) => Value::list(items.iter().rev().cloned().collect()),
        ("slice", [Int(from), Int(to)]) => {
            match items.get(place(*from, items.len())?..place(*to, items.len())?) {
                Some(part) => Value::list(part.to_vec()),
                None => return wrong(format!("invalid slice range from {from} to {to}")),
            }
        }
        ("distinct", []) => Value::list(with_new(Vec::new(), items, meter)?),
        ("flatten", []) => flattened(items, 1, meter)?,
        ("flatten", [Int(depth @ 0..)]) => flattened(items, *depth, meter)?,
        ("flatten", [Int(_)]) => return wrong("the depth of flatten() must not be negative"),
        ("sort", []) => sorted_by(
            items.iter().map(|item| (item.clone(), item.clone())).collect(),
            meter,
        )?,
        _ => return unfit(name, arguments),
    })
}

fn position<'a>(
    items: impl Iterator<Item = (usize, &'a Value)>,
    wanted: &Value,
    meter: &mut Meter,
) -> Outcome {
    for (place, item) in items {
        if item.equals(wanted, meter)? {
            return Ok(found(Some(place)));
        }
    }
    Ok(found(None))
}

fn outermost(items: &[Value], side: Ordering, meter: &mut Meter) -> Outcome {
    let Some(mut best) = items.first() else {
        return wrong("min() and max() require a non-empty list");
    };
    for item in items {
        if item.compare(best, meter)? == side {
            best = item;
        }
    }
    Ok(best.clone())
}

fn flattened(items: &[Value], depth: i64, meter: &mut Meter) -> Outcome {
    fn append(flat: &mut Vec<Value>, items: &[Value], depth: i64, meter: &mut Meter) -> Outcome<()> {
        meter.steps(items.len())?;
        for item in items {
            match item {
                Value::List(inner) if depth > 0 => append(flat, &inner.items, depth - 1, meter)?,
                other => flat.push(other.clone()),
            }
        }
        Ok(())
    }
    let mut flat = Vec::new();
    append(&mut flat, items, depth, meter)?;
    Ok(Value::list(flat))
}

/// Takes pairs of an item and its sort key. Returns the items in the order of their keys; the sort is stable.
pub(crate) fn sorted_by(mut pairs: Vec<(Value, Value)>, meter: &mut Meter) -> Outcome {
    let rounds = pairs.len().max(1).ilog2() as usize;
    for (_, key) in &pairs {
        // The order is total only among keys of one type.
        if key.of() != pairs[0].1.of() || key.order(key).is_none() {
            return unfit("sort", &[pairs[0].1.clone(), key.clone()]);
        }
        meter.steps(rounds)?;
        meter.bytes(rounds * key.bytes())?;
    }
    pairs.sort_by(|one, other| one.1.order(&other.1).unwrap_or(Ordering::Equal));
    Ok(Value::list(pairs.into_iter().map(|(item, _)| item).collect()))
}

fn with_new(mut items: Vec<Value>, more: &[Value], meter: &mut Meter) -> Outcome<Vec<Value>> {
    for item in more {
        if !among(&items, item, meter)? {
            items.push(item.clone());
        }
    }
    Ok(items)
}

/// Implements `+`. If the left list has type `set` or `map`, an item with an existing key replaces the old item, and only new items are
/// appended.
pub(super) fn joined(left: &List, right: &List, meter: &mut Meter) -> Outcome {
    meter.steps(left.items.len() + right.items.len())?;
    if !left.is_unordered {
        return Ok(Value::list([&left.items[..], &right.items].concat()));
    }
    let mut items = left.items.clone();
    if !left.is_keyed() || !right.is_keyed() {
        return Ok(List::unordered(
            with_new(items, &right.items, meter)?,
            BTreeMap::new(),
        ));
    }
    meter.bytes(
        left.places
            .keys()
            .chain(right.places.keys())
            .map(String::len)
            .sum(),
    )?;
    let (mut places, mut more) = (left.places.clone(), Vec::from_iter(&right.places));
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
