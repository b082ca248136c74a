//! Decides the next step for an issuer and for a certificate. Pure. Times are in seconds since 1970.

pub(crate) mod certificate;
pub(crate) mod issuer;
pub(crate) mod schedule;

use model::kinds::acme::READY;
use proto::Timestamp;
use proto::v1::Condition;

/// Converts seconds since 1970 to the value of a status field.
pub(crate) fn timestamp(seconds: i64) -> Option<Timestamp> {
    Some(Timestamp { seconds, nanos: 0 })
}

/// Returns the seconds of a status field; 0 if it is unset.
pub(crate) fn seconds(time: Option<Timestamp>) -> i64 {
    time.map_or(0, |time| time.seconds)
}

/// Replaces the conditions by `Ready`. The transition time changes only with its status.
fn set_ready(conditions: &mut Vec<Condition>, is_ready: bool, ready: Condition, now: i64) {
    let ready = Condition {
        r#type: READY.to_owned(),
        status: if is_ready { "True" } else { "False" }.to_owned(),
        ..ready
    };
    let now = Timestamp {
        seconds: now,
        nanos: 0,
    };
    *conditions = state::fields::conditions::replace_all(conditions, &[ready], &now);
}
