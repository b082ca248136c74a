//! Lists, and lists as sets.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::{Listed, arithmetic, found, place};
use crate::cel::Value::{Bool, Int};
use crate::cel::value::{all, among};
use crate::cel::{List, Meter, Operator, Outcome, Type, Value, unfit, wrong};

pub(super) const LISTED: Listed = &[
    (
        Some(Type::Bool),
        ".isSorted/0 sets.contains/2 sets.equivalent/2 sets.intersects/2",
    ),
    (
        Some(Type::List),
        ".distinct/0 .flatten/0 .reverse/0 .slice/2 .sort/0 lists.range/1",
    ),
    (Some(Type::Optional), ".first/0 .last/0"),
    (None, ".sum/0 .min/0 .max/0"),
];

pub(super) fn call(name: &'static str, arguments: &[Value], meter: &mut Meter) -> Outcome {
    let (list, others) = match (name, arguments) {
        ("lists.range", [Int(count)]) => {
            meter.steps(usize::try_from(*count).unwrap_or_default())?;
            return Ok(Value::list((0..*count).map(Int).collect()));
        }
        (_, [Value::List(list), others @ ..]) => (list, others),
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
                None => return wrong(format!("a slice from {from} to {to}")),
            }
        }
        ("distinct", []) => Value::list(with_new(Vec::new(), items, meter)?),
        ("flatten", []) => {
            let mut flat = Vec::new();
            for item in items {
                let inner = match item {
                    Value::List(inner) => inner.items.as_slice(),
                    other => std::slice::from_ref(other),
                };
                meter.steps(inner.len())?;
                flat.extend_from_slice(inner);
            }
            Value::list(flat)
        }
        ("sort", []) => sorted(items, meter)?,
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
        return wrong("an empty list has no least and no greatest item");
    };
    for item in items {
        if item.compare(best, meter)? == side {
            best = item;
        }
    }
    Ok(best.clone())
}

fn sorted(items: &[Value], meter: &mut Meter) -> Outcome {
    let rounds = items.len().max(1).ilog2() as usize;
    for item in items {
        // Only among those of one type is the order total.
        if item.of() != items[0].of() || item.order(item).is_none() {
            return unfit("sort", &[items[0].clone(), item.clone()]);
        }
        meter.steps(rounds)?;
        meter.bytes(rounds * item.bytes())?;
    }
    let mut items = items.to_vec();
    items.sort_by(|one, other| one.order(other).unwrap_or(Ordering::Equal));
    Ok(Value::list(items))
}

fn with_new(mut items: Vec<Value>, more: &[Value], meter: &mut Meter) -> Outcome<Vec<Value>> {
    for item in more {
        if !among(&items, item, meter)? {
            items.push(item.clone());
        }
    }
    Ok(items)
}

/// `+`. To a list whose schema says `set` or `map` only new items are added; one with a known key takes the place of the other.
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
