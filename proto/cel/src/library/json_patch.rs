//! The helper for the JSON patches of mutating policies (Kubernetes, apiserver/pkg/cel/library/jsonpatch.go).

use super::Signatures;
use crate::{CostMeter, EvalResult, Type, Value, no_overload};

pub(super) const SIGNATURES: Signatures = &[(Some(Type::Text), "jsonpatch.escapeKey/1")];

pub(super) fn call(name: &'static str, arguments: &[Value], _: &mut CostMeter) -> EvalResult {
    match arguments {
        // RFC 6901, section 3.
        [Value::Text(key)] => Ok(Value::string(&key.replace('~', "~0").replace('/', "~1"))),
        _ => no_overload(name, arguments),
    }
}
