//! String functions (cel-go, ext/README.md, "Strings"). Indexes count characters, not bytes.

use super::interpolation::{format, quote};
use super::{Signatures, checked_index, index_or_minus_one, lists};
use crate::Value::{Bool, Int, List, Text};
use crate::{CostMeter, EvalResult, Type, Value, no_overload, runtime_error};

pub(super) const SIGNATURES: Signatures = &[
    (Some(Type::Bool), ".contains/1 .startsWith/1 .endsWith/1"),
    (Some(Type::Int), ".indexOf/12 .lastIndexOf/12"),
    (
        Some(Type::Text),
        ".charAt/1 .substring/12 .lowerAscii/0 .upperAscii/0 .trim/0",
    ),
    (Some(Type::Text), ".replace/23 .join/01 .format/1 strings.quote/1"),
    (Some(Type::List), ".split/12"),
];

pub(super) fn call(name: &'static str, arguments: &[Value], meter: &mut CostMeter) -> EvalResult {
    let limit = |count: &i64| usize::try_from(*count).unwrap_or(usize::MAX);
    Ok(match (name, arguments) {
        ("contains", [Text(text), Text(part)]) => Bool(text.contains(&**part)),
        ("startsWith", [Text(text), Text(part)]) => Bool(text.starts_with(&**part)),
        ("endsWith", [Text(text), Text(part)]) => Bool(text.ends_with(&**part)),
        ("indexOf", [Text(text), Text(part)]) => char_index(text, text.find(&**part)),
        ("indexOf", [Text(text), Text(part), Int(from)]) => {
            let from = byte_offset(text, *from)?;
            char_index(text, text[from..].find(&**part).map(|at| from + at))
        }
        ("lastIndexOf", [Text(text), Text(part)]) => char_index(text, text.rfind(&**part)),
        ("lastIndexOf", [Text(text), Text(part), Int(from)]) => {
            let end = text.floor_char_boundary(byte_offset(text, *from)? + part.len());
            char_index(text, text[..end].rfind(&**part))
        }
        ("indexOf" | "lastIndexOf", [List(_), _]) => return lists::call(name, arguments, meter),
        ("charAt", [Text(text), Int(index)]) => Value::string(
            &text[byte_offset(text, *index)?..]
                .chars()
                .take(1)
                .collect::<String>(),
        ),
        ("substring", [Text(text), Int(from)]) => Value::string(&text[byte_offset(text, *from)?..]),
        ("substring", [Text(text), Int(from), Int(to)]) => {
            match text.get(byte_offset(text, *from)?..byte_offset(text, *to)?) {
                Some(part) => Value::string(part),
                None => return runtime_error(format!("invalid substring range from {from} to {to}")),
            }
        }
        ("lowerAscii", [Text(text)]) => Value::string(&text.to_ascii_lowercase()),
        ("upperAscii", [Text(text)]) => Value::string(&text.to_ascii_uppercase()),
        ("trim", [Text(text)]) => Value::string(text.trim()),
        ("strings.quote", [Text(text)]) => quote(text),
        ("replace", [Text(text), Text(old), Text(new)]) => replace(text, old, new, usize::MAX, meter)?,
        ("replace", [Text(text), Text(old), Text(new), Int(count)]) => {
            replace(text, old, new, limit(count), meter)?
        }
        ("split", [Text(text), Text(at)]) => split(text, at, usize::MAX, meter)?,
        ("split", [Text(text), Text(at), Int(count)]) => split(text, at, limit(count), meter)?,
        ("join", [List(list)]) => join(&list.items, "", meter)?,
        ("join", [List(list), Text(between)]) => join(&list.items, between, meter)?,
        ("format", [Text(text), List(list)]) => format(text, &list.items, meter)?,
        _ => return no_overload(name, arguments),
    })
}

/// Converts a character index to a byte offset.
fn byte_offset(text: &str, index: i64) -> EvalResult<usize> {
    let mut offsets = text.char_indices().map(|(offset, _)| offset);
    Ok(offsets
        .nth(checked_index(index, text.chars().count())?)
        .unwrap_or(text.len()))
}

fn char_index(text: &str, offset: Option<usize>) -> Value {
    index_or_minus_one(offset.map(|offset| text[..offset].chars().count()))
}

fn replace(text: &str, old: &str, new: &str, limit: usize, meter: &mut CostMeter) -> EvalResult {
    meter.charge_bytes(
        text.matches(old)
            .take(limit)
            .count()
            .saturating_mul(new.len() + 1),
    )?;
    Ok(Value::string(&text.replacen(old, new, limit)))
}

fn split(text: &str, at: &str, limit: usize, meter: &mut CostMeter) -> EvalResult {
    let (mut rest, mut parts) = (
        Some(text).filter(|_| !at.is_empty() || !text.is_empty()),
        Vec::new(),
    );
    while let Some(text) = rest.filter(|_| parts.len() < limit) {
        meter.charge_steps(1)?;
        let cut = match at {
            _ if parts.len() + 1 == limit => None,
            "" => text
                .char_indices()
                .nth(1)
                .map(|(offset, _)| text.split_at(offset)),
            at => text.split_once(at),
        };
        parts.push(Value::string(cut.map_or(text, |(part, _)| part)));
        rest = cut.map(|(_, rest)| rest);
    }
    Ok(Value::list(parts))
}

fn join(items: &[Value], between: &str, meter: &mut CostMeter) -> EvalResult {
    meter.charge_steps(items.len())?;
    let texts = items.iter().map(|item| match item {
        Text(text) => meter.charge_bytes(text.len() + between.len()).map(|()| &**text),
        other => no_overload("join", std::slice::from_ref(other)),
    });
    Ok(Value::string(
        &texts.collect::<EvalResult<Vec<_>>>()?.join(between),
    ))
}
