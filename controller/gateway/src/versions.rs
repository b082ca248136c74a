//! The releases of the Gateway API from which the installed CRDs come (`GatewayClassConditionStatusSupportedVersion`).

use std::collections::BTreeSet;

use model::object;
use proto::v1::Object;

use crate::Problem;

const BUNDLE_VERSION: &str = "gateway.networking.k8s.io/bundle-version";
/// The parser knows the fields of the releases from v1.0 to this minor version.
const MINOR_MAX: u32 = 6;

/// Returns the version of a CRD, unless that version is supported.
pub(crate) fn unsupported_version(definition: &Object) -> Option<String> {
    let version = object::meta(definition)
        .annotations
        .get(BUNDLE_VERSION)
        .map_or("none", String::as_str);
    let minor = version
        .strip_prefix("v1.")
        .and_then(|rest| rest.split_once('.')?.0.parse::<u32>().ok());
    minor
        .is_none_or(|minor| minor > MINOR_MAX)
        .then(|| version.to_owned())
}

/// Describes unsupported versions. Classes stay accepted, because an unknown field fails closed.
pub(crate) fn describe(versions: BTreeSet<&str>) -> Option<Problem> {
    versions.first()?;
    let found = Vec::from_iter(versions).join(", ");
    let message = format!(
        "Bulkhead supports the CRDs of v1.0 to v1.{MINOR_MAX}; some CRDs have the bundle version {found}"
    );
    Some(Problem::new("UnsupportedVersion", message))
}
