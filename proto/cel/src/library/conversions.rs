//! Conversions, sizes, and optional values.

use super::interpolation::with_signed_exponent;
use super::numbers::fitted;
use super::{Listed, is_no, times};
use crate::Value::{Bool, Bytes, Double, Int, List, Map, Optional, Text, Timestamp, Uint};
use crate::{Meter, Outcome, Type, Value, unfit, wrong};

pub(super) const LISTED: Listed = &[
    (Some(Type::Int), "int/1 size/1 .size/0"),
    (Some(Type::Uint), "uint/1"),
    (Some(Type::Double), "double/1"),
    (Some(Type::Text), "string/1"),
    (Some(Type::Bytes), "bytes/1"),
    (Some(Type::Bool), "bool/1 .hasValue/0"),
    (Some(Type::OfTypes), "type/1"),
    (
        Some(Type::Optional),
        "optional.of/1 optional.ofNonZeroValue/1 optional.none/0 .or/1",
    ),
    (Some(Type::List), "optional.unwrap/1 .unwrapOpt/0"),
    (None, "dyn/1 .value/0 .orValue/1"),
];

pub(super) fn call(name: &'static str, arguments: &[Value], meter: &mut Meter) -> Outcome {
    Ok(match (name, arguments) {
        ("size", [Text(text)]) => Value::count(text.chars().count()),
        ("size", [Bytes(bytes)]) => Value::count(bytes.len()),
        ("size", [List(list)]) => Value::count(list.items.len()),
        ("size", [Map(map)]) => Value::count(map.entries.len()),
        ("int", [Timestamp(nanos)]) => Int(fitted(nanos.div_euclid(times::SECOND))?),
        ("int", [Value::Duration(nanos)]) => Int(*nanos),
        // The bounds are exclusive, because larger numbers round to them (langdef.md, "Numeric Values").
        ("int", [Double(number)]) if *number <= i64::MIN as f64 => return wrong("integer overflow"),
        ("uint", [Double(number)]) if *number < 0.0 => return wrong("integer overflow"),
        ("int", [value]) => Int(fitted(whole(name, value)?)?),
        ("uint", [value]) => Uint(fitted(whole(name, value)?)?),
        ("double", [Text(text)]) => Double(text.parse().or_else(|_| is_no("number", text))?),
        ("double", [value]) => value
            .number()
            .map_or_else(|| unfit(name, arguments), |it| Ok(Double(it)))?,
        ("string", [value]) => Value::text(&written(value)?),
        ("bytes", [Text(text)]) => Bytes(text.as_bytes().into()),
        ("bool", [Text(text)]) => match &**text {
            "true" | "True" | "TRUE" | "t" | "T" | "1" => Bool(true),
            "false" | "False" | "FALSE" | "f" | "F" | "0" => Bool(false),
            _ => return is_no("bool", text),
        },
        ("bytes", [value @ Bytes(_)]) | ("bool", [value @ Bool(_)]) | ("dyn", [value]) => value.clone(),
        ("type", [value]) => Value::Type(value.of()),
        ("optional.of", [value]) => Value::optional(Some(value.clone())),
        ("optional.ofNonZeroValue", [value]) => Value::optional((!is_zero(value)).then(|| value.clone())),
        ("optional.none", []) => Optional(None),
        ("optional.unwrap" | "unwrapOpt", [List(list)]) => {
            meter.steps(list.items.len())?;
            let values = list.items.iter().filter_map(|item| match item {
                Optional(value) => value.as_deref().cloned().map(Ok),
                other => Some(unfit(name, std::slice::from_ref(other))),
            });
            Value::list(values.collect::<Outcome<_>>()?)
        }
        ("hasValue", [Optional(value)]) => Bool(value.is_some()),
        ("value", [Optional(Some(value))]) => Value::clone(value),
        ("value", [Optional(None)]) => return wrong("optional.none() has no value"),
        ("or", [Optional(None), other @ Optional(_)]) | ("orValue", [Optional(None), other]) => other.clone(),
        _ => return unfit(name, arguments),
    })
}

fn whole(name: &str, value: &Value) -> Outcome<i128> {
    match (value, value.whole()) {
        (_, Some(whole)) => Ok(whole),
        (Text(text), _) => text.parse().or_else(|_| is_no("integer", text)),
        // The cast saturates, so the caller still detects an overflow.
        (Double(number), _) if !number.is_nan() => Ok(*number as i128),
        _ => unfit(name, std::slice::from_ref(value)),
    }
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null | Bool(false) | Value::Duration(0) => true,
        Text(_) | Bytes(_) => value.bytes() == 0,
        List(list) => list.items.is_empty(),
        Map(map) => map.entries.is_empty(),
        _ => value.number() == Some(0.0),
    }
}

/// Implements the `string()` conversion.
pub(super) fn written(value: &Value) -> Outcome<String> {
    Ok(match value {
        Text(text) | Value::Url(text) => text.to_string(),
        Bytes(bytes) => str::from_utf8(bytes)
            .or_else(|_| wrong("the bytes are not valid UTF-8"))?
            .to_owned(),
        Bool(flag) => flag.to_string(),
        Int(whole) => whole.to_string(),
        Uint(whole) => whole.to_string(),
        // Go's `%g`.
        Double(f64::INFINITY) => "+Inf".to_owned(),
        Double(f64::NEG_INFINITY) => "-Inf".to_owned(),
        Double(number) if *number == 0.0 || number.is_nan() || (1e-4..1e6).contains(&number.abs()) => {
            number.to_string()
        }
        Double(number) => with_signed_exponent(&format!("{number:e}")),
        Value::Duration(nanos) => format!("{}s", *nanos as f64 / 1e9),
        Timestamp(nanos) => times::written(*nanos),
        Value::Ip(address) => address.to_string(),
        Value::Cidr(address, bits) => format!("{address}/{bits}"),
        _ => return unfit("string", std::slice::from_ref(value)),
    })
}
