//! Checks that apply to every written object.

use model::custom;
use proto::Message;
use proto::v1::Object;

use super::{Reason, Refusal, refuse, transaction};
use crate::key::ObjectKey;
use crate::{MANAGER_BYTES_MAX, OBJECT_BYTES_MAX};

/// Longest name of any kind (RFC 1123 subdomain, as Kubernetes').
const NAME_BYTES_MAX: usize = 253;

/// Checks a field manager's name and its applied configuration.
pub(super) fn check_said(key: &ObjectKey, manager: &str, said: Option<&Object>) -> Result<(), Refusal> {
    if manager.is_empty() || manager.len() > MANAGER_BYTES_MAX {
        let message = format!("the field manager's name must have 1 to {MANAGER_BYTES_MAX} bytes");
        return refuse(Reason::Invalid, message);
    }
    let Some(said) = said.filter(|said| said.object.is_some()) else {
        let message = format!("the applied configuration of {key} is missing");
        return refuse(Reason::Invalid, message);
    };
    let bytes = said.encoded_len();
    if bytes > OBJECT_BYTES_MAX {
        let message = format!(
            "the last applied configuration of {key} has {bytes} bytes, with a digest for each value; the limit is \
             {OBJECT_BYTES_MAX}: split the object"
        );
        return refuse(Reason::Invalid, message);
    }
    Ok(())
}

/// Checks the kind, name and size of an object.
pub(super) fn check(key: &ObjectKey, object: &Object) -> Result<(), Refusal> {
    if !key.kind.about().stored {
        return refuse(Reason::Invalid, transaction::not_stored(key.kind));
    }
    // The key of a custom resource is prefixed with the name of its CRD.
    let own = match key.kind.is_custom() {
        true => custom::split(key.name()).1,
        false => key.name(),
    };
    if !named(own) || (key.kind.namespaced() && !named(key.namespace())) {
        return refuse(
            Reason::Invalid,
            format!("{} needs a name and a namespace", key.kind.as_str()),
        );
    }
    let size = object.encoded_len();
    if size > OBJECT_BYTES_MAX {
        return refuse(
            Reason::Invalid,
            format!("{key} has {size} bytes; the limit is {OBJECT_BYTES_MAX}"),
        );
    }
    Ok(())
}

pub(super) fn named(name: &str) -> bool {
    !name.is_empty() && name.len() <= NAME_BYTES_MAX && !name.contains('/')
}
