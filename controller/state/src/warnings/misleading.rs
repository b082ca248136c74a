//! Warnings for values that Kubernetes accepts, although they rarely have the effect that their author expects.

use model::kinds::endpoint_slice::{FQDN, HEADLESS_LABEL, IPV6};
use model::kinds::pod_disruption_budget::has_no_bounds;
use model::kinds::resource_quota::counted_crds;
use proto::v1::Object;
use proto::v1::object::Object as Any;

use super::FieldWarning;
use crate::rbac;
use crate::store::State;

pub(super) fn warning(state: &State, object: &Object) -> Option<FieldWarning> {
    let (path, message) = match object.object.as_ref()? {
        Any::EndpointSlice(slice) if slice.address_type == FQDN => (
            "addressType".to_owned(),
            "no traffic is routed to the endpoints of a slice of the type FQDN: use IPv4 addresses, or a Service of the type ExternalName",
        ),
        Any::EndpointSlice(slice) if slice.address_type == IPV6 && !slice.endpoints.is_empty() => (
            "addressType".to_owned(),
            "no traffic is routed to the endpoints of a slice of the type IPv6, because Services have only IPv4 addresses",
        ),
        Any::EndpointSlice(_) if state.excluding_label(object) == Some(HEADLESS_LABEL) => (
            format!("metadata.labels[{HEADLESS_LABEL}]"),
            "no traffic is routed to the endpoints of a slice with this label, because its Service is not headless",
        ),
        Any::PodDisruptionBudget(budget) if has_no_bounds(budget) => (
            "spec".to_owned(),
            "blocks every eviction of its ready pods: set minAvailable or maxUnavailable",
        ),
        Any::ResourceQuota(quota) => {
            let missing = counted_crds(quota).find(|name| state.definitions().get(name).is_none())?;
            (
                format!("spec.hard[count/{missing}]"),
                "counts nothing until a CustomResourceDefinition of this name exists",
            )
        }
        _ => {
            let mut subjects = rbac::binding_parts(object)?.1.iter();
            let index = subjects
                .position(|subject| subject.kind != "ServiceAccount" && !subject.namespace.is_empty())?;
            (
                format!("subjects[{index}].namespace"),
                "is ignored, because users and groups are not namespaced: it does not restrict the binding",
            )
        }
    };
    Some((path, message.to_owned()))
}
