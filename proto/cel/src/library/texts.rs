//! String functions (cel-go, ext/README.md, "Strings"). Indexes count characters, not bytes.

use super::interpolation::{format, quote};
use super::{Listed, found, lists, place};
use crate::Value::{Bool, Int, List, Text};
use crate::{Meter, Outcome, Type, Value, unfit, wrong};

pub(super) const LISTED: Listed = &[
    (Some(Type::Bool), ".contains/1 .startsWith/1 .endsWith/1"),
    (Some(Type::Int), ".indexOf/12 .lastIndexOf/12"),
    (
        Some(Type::Text),
        ".charAt/1 .substring/12 .lowerAscii/0 .upperAscii/0 .trim/0",
    ),
    (Some(Type::Text), ".replace/23 .join/01 .format/1 strings.quote/1"),
    (Some(Type::List), ".split/12"),
];

pub(super) fn call(name: &'static str, arguments: &[Value], meter: &mut Meter) -> Outcome {
    let most = |count: &i64| usize::try_from(*count).unwrap_or(usize::MAX);
    Ok(match (name, arguments) {
        ("contains", [Text(text), Text(part)]) => Bool(text.contains(&**part)),
        ("startsWith", [Text(text), Text(part)]) => Bool(text.starts_with(&**part)),
        ("endsWith", [Text(text), Text(part)]) => Bool(text.ends_with(&**part)),
        ("indexOf", [Text(text), Text(part)]) => counted(text, text.find(&**part)),
        ("indexOf", [Text(text), Text(part), Int(from)]) => {
            let from = offset(text, *from)?;
            counted(text, text[from..].find(&**part).map(|at| from + at))
        }
        ("lastIndexOf", [Text(text), Text(part)]) => counted(text, text.rfind(&**part)),
        ("lastIndexOf", [Text(text), Text(part), Int(from)]) => {
            let end = text.floor_char_boundary(offset(text, *from)? + part.len());
            counted(text, text[..end].rfind(&**part))
        }
        ("indexOf" | "lastIndexOf", [List(_), _]) => return lists::call(name, arguments, meter),
        ("charAt", [Text(text), Int(index)]) => {
            Value::text(&text[offset(text, *index)?..].chars().take(1).collect::<String>())
        }
        ("substring", [Text(text), Int(from)]) => Value::text(&text[offset(text, *from)?..]),
        ("substring", [Text(text), Int(from), Int(to)]) => {
            match text.get(offset(text, *from)?..offset(text, *to)?) {
                Some(part) => Value::text(part),
                None => return wrong(format!("invalid substring range from {from} to {to}")),
            }
        }
        ("lowerAscii", [Text(text)]) => Value::text(&text.to_ascii_lowercase()),
        ("upperAscii", [Text(text)]) => Value::text(&text.to_ascii_uppercase()),
        ("trim", [Text(text)]) => Value::text(text.trim()),
        ("strings.quote", [Text(text)]) => quote(text),
        ("replace", [Text(text), Text(old), Text(new)]) => replace(text, old, new, usize::MAX, meter)?,
        ("replace", [Text(text), Text(old), Text(new), Int(count)]) => {
            replace(text, old, new, most(count), meter)?
        }
        ("split", [Text(text), Text(at)]) => split(text, at, usize::MAX, meter)?,
        ("split", [Text(text), Text(at), Int(count)]) => split(text, at, most(count), meter)?,
        ("join", [List(list)]) => join(&list.items, "", meter)?,
        ("join", [List(list), Text(between)]) => join(&list.items, between, meter)?,
        ("format", [Text(text), List(list)]) => format(text, &list.items, meter)?,
        _ => return unfit(name, arguments),
    })
}

/// Converts a character index to a byte offset.
fn offset(text: &str, index: i64) -> Outcome<usize> {
    let mut offsets = text.char_indices().map(|(offset, _)| offset);
    Ok(offsets
        .nth(place(index, text.chars().count())?)
        .unwrap_or(text.len()))
}

fn counted(text: &str, offset: Option<usize>) -> Value {
    found(offset.map(|offset| text[..offset].chars().count()))
}

fn replace(text: &str, old: &str, new: &str, most: usize, meter: &mut Meter) -> Outcome {
    meter.bytes(text.matches(old).take(most).count().saturating_mul(new.len() + 1))?;
    Ok(Value::text(&text.replacen(old, new, most)))
}

fn split(text: &str, at: &str, most: usize, meter: &mut Meter) -> Outcome {
    let (mut rest, mut parts) = (
        Some(text).filter(|_| !at.is_empty() || !text.is_empty()),
        Vec::new(),
    );
    while let Some(text) = rest.filter(|_| parts.len() < most) {
        meter.steps(1)?;
        let cut = match at {
            _ if parts.len() + 1 == most => None,
            "" => text
                .char_indices()
                .nth(1)
                .map(|(offset, _)| text.split_at(offset)),
            at => text.split_once(at),
        };
        parts.push(Value::text(cut.map_or(text, |(part, _)| part)));
        rest = cut.map(|(_, rest)| rest);
    }
    Ok(Value::list(parts))
}

fn join(items: &[Value], between: &str, meter: &mut Meter) -> Outcome {
    meter.steps(items.len())?;
    let texts = items.iter().map(|item| match item {
        Text(text) => meter.bytes(text.len() + between.len()).map(|()| &**text),
        other => unfit("join", std::slice::from_ref(other)),
    });
    Ok(Value::text(&texts.collect::<Outcome<Vec<_>>>()?.join(between)))
}
