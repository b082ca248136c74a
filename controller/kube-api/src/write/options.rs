//! The query parameters `fieldManager`, `fieldValidation` and `force` (apimachinery, pkg/apis/meta/v1/validation, `ValidatePatchOptions`).

use model::validate::Cause;

use crate::context::RequestContext;
use crate::failure::Failure;

/// Kubernetes' limit for the name of a field manager.
const MANAGER_BYTES_MAX: usize = 128;

/// The options of a server-side apply.
pub(crate) struct ApplyOptions {
    pub(crate) manager: String,
    /// The apply takes over the fields of other managers instead of failing.
    pub(crate) force: bool,
}

/// Returns the field manager of a write: the parameter, or else the product in the `User-Agent` header (apiserver,
/// pkg/endpoints/handlers/create.go, `managerOrUserAgent`).
pub(crate) fn field_manager(call: &RequestContext) -> Result<String, Failure> {
    match call.query.text("fieldManager") {
        "" => Ok(product_name(call.user_agent())),
        name if name.len() > MANAGER_BYTES_MAX => {
            let message = format!("may not be more than {MANAGER_BYTES_MAX} bytes");
            Err(call.invalid_option("fieldManager", Cause::TooLong, message))
        }
        name if name.contains(char::is_control) => Err(call.invalid_option(
            "fieldManager",
            Cause::Invalid,
            "must contain only printable characters",
        )),
        name => Ok(name.to_owned()),
    }
}

pub(crate) fn apply_options(call: &RequestContext) -> Result<ApplyOptions, Failure> {
    if call.query.text("fieldManager").is_empty() {
        return Err(call.invalid_option("fieldManager", Cause::Required, "is required for apply patch"));
    }
    Ok(ApplyOptions {
        manager: field_manager(call)?,
        force: call.query.flag("force")?,
    })
}

/// Rejects `force` in a patch that is not an apply.
pub(super) fn reject_force(call: &RequestContext) -> Result<(), Failure> {
    match call.query.text("force") {
        "" => Ok(()),
        _ => Err(call.invalid_option(
            "force",
            Cause::Forbidden,
            "may not be specified for non-apply patch",
        )),
    }
}

pub(super) fn check_field_validation(call: &RequestContext) -> Result<(), Failure> {
    match call.query.text("fieldValidation") {
        "" | "Strict" | "Warn" | "Ignore" => Ok(()),
        other => {
            let message = format!("must be Ignore, Warn or Strict, is `{other}`");
            Err(call.invalid_option("fieldValidation", Cause::NotSupported, message))
        }
    }
}

fn product_name(user_agent: &str) -> String {
    let product = user_agent.split('/').next().unwrap_or_default();
    let mut name = product.replace(char::is_control, "");
    name.truncate(name.floor_char_boundary(MANAGER_BYTES_MAX));
    if name.is_empty() {
        "unknown".to_owned()
    } else {
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_manager_is_the_product_in_the_user_agent() {
        assert_eq!(product_name("helm/3.19.0 (linux/amd64)"), "helm");
        assert_eq!(product_name("a\tb"), "ab");
        assert_eq!(product_name(""), "unknown");
        assert_eq!(product_name(&"x".repeat(200)).len(), MANAGER_BYTES_MAX);
    }
}
