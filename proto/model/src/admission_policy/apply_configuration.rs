//! Merges the result of an ApplyConfiguration mutation into an object (Kubernetes, plugin/policy/mutating/patch/smd.go).

use serde_json::Value;

use crate::crd::Definitions;

pub(super) fn merge(_: &Definitions, _: &Value, _: &Value) -> Result<Value, String> {
    Err("ApplyConfiguration is not supported yet: use JSONPatch".to_owned())
}
