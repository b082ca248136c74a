//! Ingresses that nobody serves, and hosts for which visitors get a certificate that they do not trust.

use model::kinds::ingress::{class, is_served_by_others};
use model::object;
use proto::v1::{Ingress, Object};

use super::Said;
use crate::store::State;

pub(super) fn said(state: &State, applied: &Object) -> Vec<Said> {
    let Some(ingress) = object::of::<Ingress>(applied) else {
        return Vec::new();
    };
    let tls = ingress.spec.iter().flat_map(|spec| &spec.tls).enumerate();
    let open = tls.filter(|(_, tls)| tls.secret_name.is_empty());
    let mut said: Vec<Said> = open
        .map(|(index, _)| {
            let message = "names no Secret: visitors get a certificate that no browser trusts, unless another Ingress has one \
                           for the host";
            (format!("spec.tls[{index}].secretName"), message.to_owned())
        })
        .collect();
    // Which classes there are only a cluster knows; one that names none gets the default there.
    let is_known = state.settings().is_some() && !class(ingress).is_empty();
    if let Err(why) = state.serves(ingress)
        && is_known
        && !is_served_by_others(ingress)
    {
        let message = format!("nobody serves it: {why}; leave it out, and the nodes do");
        said.push(("spec.ingressClassName".to_owned(), message));
    }
    said
}
