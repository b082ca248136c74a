//! `+`, `-`, `*`, `/` and `%`. Integer overflow is an error, and there are no implicit conversions.

use super::{lists, times};
use crate::Value::{Bytes, Double, Duration, Int, List, Text, Timestamp, Uint};
use crate::{Error, Meter, Operator, Outcome, Value, unfit, wrong};

/// Narrows an integer, or fails with an overflow error.
pub(super) fn fitted<T: TryFrom<i128>>(whole: i128) -> Outcome<T> {
    T::try_from(whole).map_err(|_| Error::Wrong("integer overflow".to_owned()))
}

pub(crate) fn negative(value: Value) -> Outcome {
    match value {
        Int(whole) => fitted(-i128::from(whole)).map(Int),
        Double(number) => Ok(Double(-number)),
        other => unfit("-", &[other]),
    }
}

pub(crate) fn arithmetic(operator: Operator, left: &Value, right: &Value, meter: &mut Meter) -> Outcome {
    use Operator::{Add, Divide, In, Multiply, Subtract};
    meter.bytes(left.bytes() + right.bytes())?;
    match (operator, left, right) {
        (In, ..) => unfit("in", &[left.clone(), right.clone()]),
        (Operator::Remainder, Int(i64::MIN), Int(-1)) => wrong("integer overflow"),
        (_, Int(left), Int(right)) => fitted(whole(operator, *left, *right)?).map(Int),
        (_, Uint(left), Uint(right)) => fitted(whole(operator, *left, *right)?).map(Uint),
        (Add, Double(left), Double(right)) => Ok(Double(left + right)),
        (Subtract, Double(left), Double(right)) => Ok(Double(left - right)),
        (Multiply, Double(left), Double(right)) => Ok(Double(left * right)),
        (Divide, Double(left), Double(right)) => Ok(Double(left / right)),
        (Add, Text(left), Text(right)) => Ok(Value::text(&[&**left, right].concat())),
        (Add, Bytes(left), Bytes(right)) => Ok(Bytes([&**left, right].concat().into())),
        (Add, List(left), List(right)) => lists::joined(left, right, meter),
        (Add | Subtract, Duration(left), Duration(right)) => {
            fitted(whole(operator, *left, *right)?).map(Duration)
        }
        (Add | Subtract, Timestamp(time), Duration(span)) | (Add, Duration(span), Timestamp(time)) => {
            times::timestamp(whole(operator, *time, i128::from(*span))?)
        }
        (Subtract, Timestamp(left), Timestamp(right)) => fitted(left - right).map(Duration),
        _ => unfit(operator.sign(), &[left.clone(), right.clone()]),
    }
}

fn whole<T: Into<i128>>(operator: Operator, left: T, right: T) -> Outcome<i128> {
    let (left, right) = (left.into(), right.into());
    Ok(match operator {
        Operator::Add => left + right,
        Operator::Subtract => left - right,
        Operator::Multiply => left.saturating_mul(right),
        _ if right == 0 => return wrong("division by zero"),
        Operator::Divide => left / right,
        _ => left % right,
    })
}
