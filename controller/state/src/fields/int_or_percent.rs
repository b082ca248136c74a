//! Fields that hold a count or a percentage, such as `maxSurge` and `minAvailable`.

use proto::v1::IntOrString;
use proto::v1::int_or_string::Value;

/// Resolves a number or a percentage of `of`; the default is 25 %.
pub fn resolve_count(value: Option<&IntOrString>, of: i32, round_up: bool) -> i32 {
    let percent = match value.and_then(|value| value.value.as_ref()) {
        Some(Value::Number(number)) => return (*number).max(0),
        Some(Value::Text(text)) => text
            .strip_suffix('%')
            .and_then(|text| text.parse().ok())
            .unwrap_or(0),
        None => 25_i64,
    };
    let product = i64::from(of).saturating_mul(percent.clamp(0, i64::from(i32::MAX)));
    let rounded = if round_up {
        product.saturating_add(99) / 100
    } else {
        product / 100
    };
    i32::try_from(rounded).unwrap_or(i32::MAX)
}
