//! Checks that apply to every written object.

use model::{crd, managed_fields, object};
use proto::Message;
use proto::v1::Object;

use super::{Rejection, RejectionReason, reject, transaction};
use crate::key::ObjectKey;
use crate::{MANAGER_BYTES_MAX, OBJECT_BYTES_MAX};

/// Longest name of any kind (RFC 1123 subdomain, as Kubernetes').
const NAME_BYTES_MAX: usize = 253;

/// Checks a field manager's name and its applied configuration.
pub(super) fn check_applied_config(
    key: &ObjectKey,
    manager: &str,
    config: Option<&Object>,
) -> Result<(), Rejection> {
    if manager.is_empty() || manager.len() > MANAGER_BYTES_MAX {
        let message = format!("the field manager's name must have 1 to {MANAGER_BYTES_MAX} bytes");
        return reject(RejectionReason::Invalid, message);
    }
    let Some(config) = config.filter(|config| config.object.is_some()) else {
        let message = format!("the applied configuration of {key} is missing");
        return reject(RejectionReason::Invalid, message);
    };
    let bytes = config.encoded_len();
    if bytes > OBJECT_BYTES_MAX {
        let message = format!(
            "the last applied configuration of {key} has {bytes} bytes, with a digest for each value; the limit is \
             {OBJECT_BYTES_MAX}: split the object"
        );
        return reject(RejectionReason::Invalid, message);
    }
    Ok(())
}

/// Checks the kind, name and size of an object.
pub(super) fn check_object(key: &ObjectKey, object: &Object) -> Result<(), Rejection> {
    if !key.kind.about().stored {
        return reject(
            RejectionReason::Invalid,
            transaction::not_stored_message(key.kind),
        );
    }
    // The key of a custom resource is prefixed with the name of its CRD.
    let own = match key.kind.is_custom() {
        true => crd::split_name(key.name()).1,
        false => key.name(),
    };
    if !is_valid_name(own) || (key.kind.namespaced() && !is_valid_name(key.namespace())) {
        return reject(
            RejectionReason::Invalid,
            format!("{} needs a name and a namespace", key.kind.as_str()),
        );
    }
    let entries = managed_fields::encoded_len(&object::meta(object).managed_fields);
    if entries > managed_fields::BYTES_MAX {
        let limit = managed_fields::BYTES_MAX;
        let message = format!("the managedFields of {key} have {entries} bytes; the limit is {limit}");
        return reject(RejectionReason::Invalid, message);
    }
    let size = object.encoded_len().saturating_sub(entries);
    if size > OBJECT_BYTES_MAX {
        return reject(
            RejectionReason::Invalid,
            format!("{key} has {size} bytes; the limit is {OBJECT_BYTES_MAX}"),
        );
    }
    Ok(())
}

pub(super) fn is_valid_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= NAME_BYTES_MAX && !name.contains('/')
}
