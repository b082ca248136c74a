//! Conversions, sizes, and optional values.

use super::interpolation::with_signed_exponent;
use super::numbers::narrow;
use super::{Signatures, invalid_string, times};
use crate::Value::{Bool, Bytes, Double, Int, List, Map, Optional, Text, Timestamp, Uint};
use crate::{CostMeter, EvalResult, Type, Value, no_overload, runtime_error};

pub(super) const SIGNATURES: Signatures = &[
    (Some(Type::Int), "int/1 size/1 .size/0"),
    (Some(Type::Uint), "uint/1"),
    (Some(Type::Double), "double/1"),
    (Some(Type::Text), "string/1"),
    (Some(Type::Bytes), "bytes/1"),
    (Some(Type::Bool), "bool/1 .hasValue/0"),
    (Some(Type::Metatype), "type/1"),
    (
        Some(Type::Optional),
        "optional.of/1 optional.ofNonZeroValue/1 optional.none/0 .or/1",
    ),
    (Some(Type::List), "optional.unwrap/1 .unwrapOpt/0"),
    (None, "dyn/1 .value/0 .orValue/1"),
];

pub(super) fn call(name: &'static str, arguments: &[Value], meter: &mut CostMeter) -> EvalResult {
    Ok(match (name, arguments) {
        ("size", [Text(text)]) => Value::from_usize(text.chars().count()),
        ("size", [Bytes(bytes)]) => Value::from_usize(bytes.len()),
        ("size", [List(list)]) => Value::from_usize(list.items.len()),
        ("size", [Map(map)]) => Value::from_usize(map.entries.len()),
        ("int", [Timestamp(nanos)]) => Int(narrow(nanos.div_euclid(times::SECOND))?),
        ("int", [Value::Duration(nanos)]) => Int(*nanos),
        // The bounds are exclusive, because larger numbers round to them (langdef.md, "Numeric Values").
        ("int", [Double(number)]) if *number <= i64::MIN as f64 => return runtime_error("integer overflow"),
        ("uint", [Double(number)]) if *number < 0.0 => return runtime_error("integer overflow"),
        ("int", [value]) => Int(narrow(to_integer(name, value)?)?),
        ("uint", [value]) => Uint(narrow(to_integer(name, value)?)?),
        ("double", [Text(text)]) => Double(text.parse().or_else(|_| invalid_string("number", text))?),
        ("double", [value]) => value
            .as_f64()
            .map_or_else(|| no_overload(name, arguments), |it| Ok(Double(it)))?,
        ("string", [value]) => Value::string(&convert_to_string(value)?),
        ("bytes", [Text(text)]) => Bytes(text.as_bytes().into()),
        ("bool", [Text(text)]) => match &**text {
            "true" | "True" | "TRUE" | "t" | "T" | "1" => Bool(true),
            "false" | "False" | "FALSE" | "f" | "F" | "0" => Bool(false),
            _ => return invalid_string("bool", text),
        },
        ("bytes", [value @ Bytes(_)]) | ("bool", [value @ Bool(_)]) | ("dyn", [value]) => value.clone(),
        ("type", [value]) => Value::Type(value.type_of()),
        ("optional.of", [value]) => Value::optional(Some(value.clone())),
        ("optional.ofNonZeroValue", [value]) => Value::optional((!is_zero(value)).then(|| value.clone())),
        ("optional.none", []) => Optional(None),
        ("optional.unwrap" | "unwrapOpt", [List(list)]) => {
            meter.charge_steps(list.items.len())?;
            let values = list.items.iter().filter_map(|item| match item {
                Optional(value) => value.as_deref().cloned().map(Ok),
                other => Some(no_overload(name, std::slice::from_ref(other))),
            });
            Value::list(values.collect::<EvalResult<_>>()?)
        }
        ("hasValue", [Optional(value)]) => Bool(value.is_some()),
        ("value", [Optional(Some(value))]) => Value::clone(value),
        ("value", [Optional(None)]) => return runtime_error("optional.none() has no value"),
        ("or", [Optional(None), other @ Optional(_)]) | ("orValue", [Optional(None), other]) => other.clone(),
        _ => return no_overload(name, arguments),
    })
}

fn to_integer(name: &str, value: &Value) -> EvalResult<i128> {
    match (value, value.as_integer()) {
        (_, Some(whole)) => Ok(whole),
        (Text(text), _) => text.parse().or_else(|_| invalid_string("integer", text)),
        // The cast saturates, so the caller still detects an overflow.
        (Double(number), _) if !number.is_nan() => Ok(*number as i128),
        _ => no_overload(name, std::slice::from_ref(value)),
    }
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null | Bool(false) | Value::Duration(0) => true,
        Text(_) | Bytes(_) => value.byte_len() == 0,
        List(list) => list.items.is_empty(),
        Map(map) => map.entries.is_empty(),
        _ => value.as_f64() == Some(0.0),
    }
}

/// Implements the `string()` conversion.
pub(super) fn convert_to_string(value: &Value) -> EvalResult<String> {
    Ok(match value {
        Text(text) | Value::Url(text) => text.to_string(),
        Bytes(bytes) => str::from_utf8(bytes)
            .or_else(|_| runtime_error("the bytes are not valid UTF-8"))?
            .to_owned(),
        Bool(flag) => flag.to_string(),
        Int(whole) => whole.to_string(),
        Uint(whole) => whole.to_string(),
        // Doubles are formatted as by Go's `%g`.
        Double(f64::INFINITY) => "+Inf".to_owned(),
        Double(f64::NEG_INFINITY) => "-Inf".to_owned(),
        Double(number) if *number == 0.0 || number.is_nan() || (1e-4..1e6).contains(&number.abs()) => {
            number.to_string()
        }
        Double(number) => with_signed_exponent(&format!("{number:e}")),
        Value::Duration(nanos) => format!("{}s", *nanos as f64 / 1e9),
        Timestamp(nanos) => times::format_timestamp(*nanos),
        Value::Ip(address) => address.to_string(),
        Value::Cidr(address, bits) => format!("{address}/{bits}"),
        _ => return no_overload("string", std::slice::from_ref(value)),
    })
}
