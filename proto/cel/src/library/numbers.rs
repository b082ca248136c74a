//! `+`, `-`, `*`, `/` and `%`. Integer overflow is an error, and there are no implicit conversions.

use super::{lists, times};
use crate::Value::{Bytes, Double, Duration, Int, List, Text, Timestamp, Uint};
use crate::{CostMeter, Error, EvalResult, Operator, Value, no_overload, runtime_error};

/// Narrows an integer, or fails with an overflow error.
pub(super) fn narrow<T: TryFrom<i128>>(whole: i128) -> EvalResult<T> {
    T::try_from(whole).map_err(|_| Error::Runtime("integer overflow".to_owned()))
}

pub(crate) fn negate(value: Value) -> EvalResult {
    match value {
        Int(whole) => narrow(-i128::from(whole)).map(Int),
        Double(number) => Ok(Double(-number)),
        other => no_overload("-", &[other]),
    }
}

pub(crate) fn arithmetic(
    operator: Operator,
    left: &Value,
    right: &Value,
    meter: &mut CostMeter,
) -> EvalResult {
    use Operator::{Add, Divide, In, Multiply, Subtract};
    meter.charge_bytes(left.byte_len() + right.byte_len())?;
    match (operator, left, right) {
        (In, ..) => no_overload("in", &[left.clone(), right.clone()]),
        (Operator::Remainder, Int(i64::MIN), Int(-1)) => runtime_error("integer overflow"),
        (_, Int(left), Int(right)) => narrow(integer_arithmetic(operator, *left, *right)?).map(Int),
        (_, Uint(left), Uint(right)) => narrow(integer_arithmetic(operator, *left, *right)?).map(Uint),
        (Add, Double(left), Double(right)) => Ok(Double(left + right)),
        (Subtract, Double(left), Double(right)) => Ok(Double(left - right)),
        (Multiply, Double(left), Double(right)) => Ok(Double(left * right)),
        (Divide, Double(left), Double(right)) => Ok(Double(left / right)),
        (Add, Text(left), Text(right)) => Ok(Value::string(&[&**left, right].concat())),
        (Add, Bytes(left), Bytes(right)) => Ok(Bytes([&**left, right].concat().into())),
        (Add, List(left), List(right)) => lists::concatenate(left, right, meter),
        (Add | Subtract, Duration(left), Duration(right)) => {
            narrow(integer_arithmetic(operator, *left, *right)?).map(Duration)
        }
        (Add | Subtract, Timestamp(time), Duration(span)) | (Add, Duration(span), Timestamp(time)) => {
            times::checked_timestamp(integer_arithmetic(operator, *time, i128::from(*span))?)
        }
        (Subtract, Timestamp(left), Timestamp(right)) => narrow(left - right).map(Duration),
        _ => no_overload(operator.symbol(), &[left.clone(), right.clone()]),
    }
}

fn integer_arithmetic<T: Into<i128>>(operator: Operator, left: T, right: T) -> EvalResult<i128> {
    let (left, right) = (left.into(), right.into());
    Ok(match operator {
        Operator::Add => left + right,
        Operator::Subtract => left - right,
        Operator::Multiply => left.saturating_mul(right),
        _ if right == 0 => return runtime_error("division by zero"),
        Operator::Divide => left / right,
        _ => left % right,
    })
}
