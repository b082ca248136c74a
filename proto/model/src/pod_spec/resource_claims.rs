//! A pod's ResourceClaims (Kubernetes, pkg/apis/core/validation, `validatePodResourceClaims`). No node can prepare their devices, so a pod
//! with a claim is accepted but never bound.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::{ContainerResourceClaim, PodSpec};

use crate::name;
use crate::validate::{Cause, Errors};

/// The reason in the PodScheduled condition of a pod with a claim. It is not `Unschedulable`, for which an autoscaler would add nodes.
pub const UNSUPPORTED_REASON: &str = "UnsupportedResourceClaim";
/// The message of that condition. Raft's apply stores it, so a change needs a schema level.
pub const UNSUPPORTED_MESSAGE: &str =
    "Bulkhead does not implement Dynamic Resource Allocation, so a pod with resourceClaims stays pending";

pub(crate) fn validate(errors: &mut Errors, path: &str, spec: &PodSpec) {
    let mut names = BTreeSet::new();
    for (index, claim) in spec.resource_claims.iter().enumerate() {
        let path = format!("{path}.resourceClaims[{index}]");
        errors.check_required(format!("{path}.name"), &claim.name, name::validate_dns1123_label);
        if !names.insert(claim.name.as_str()) {
            errors.add_duplicate(format!("{path}.name"), "an earlier claim has this name");
        }
        let (field, source) = match (&claim.resource_claim_name, &claim.resource_claim_template_name) {
            (Some(source), None) => ("resourceClaimName", source),
            (None, Some(source)) => ("resourceClaimTemplateName", source),
            _ => {
                errors.add(
                    path,
                    "needs exactly one of resourceClaimName and resourceClaimTemplateName",
                );
                continue;
            }
        };
        errors.check(
            format!("{path}.{field}"),
            name::validate_dns1123_subdomain(source),
        );
    }
    if spec
        .resources
        .as_ref()
        .is_some_and(|resources| !resources.claims.is_empty())
    {
        errors.add_forbidden(
            format!("{path}.resources.claims"),
            "is allowed only in containers",
        );
    }
    for (list, containers) in [
        ("initContainers", &spec.init_containers),
        ("containers", &spec.containers),
        ("ephemeralContainers", &spec.ephemeral_containers),
    ] {
        for (index, container) in containers.iter().enumerate() {
            if let Some(resources) = container.resources.as_ref().filter(|it| !it.claims.is_empty()) {
                validate_uses(
                    errors,
                    &format!("{path}.{list}[{index}]"),
                    &resources.claims,
                    &names,
                );
            }
        }
    }
}

fn validate_uses(
    errors: &mut Errors,
    container: &str,
    claims: &[ContainerResourceClaim],
    names: &BTreeSet<&str>,
) {
    // The requests of each claim that earlier items use. The empty string stands for all requests.
    let mut used: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (index, claim) in claims.iter().enumerate() {
        let path = format!("{container}.resources.claims[{index}]");
        if !claim.request.is_empty() {
            errors.check(
                format!("{path}.request"),
                name::validate_dns1123_label(&claim.request),
            );
        }
        let requests = used.entry(&claim.name).or_default();
        if !names.contains(claim.name.as_str()) {
            errors.add_as(
                Cause::NotFound,
                path,
                "must name an entry of the pod's resourceClaims",
            );
        } else if !requests.insert(&claim.request) || requests.len() > 1 && requests.contains("") {
            errors.add_duplicate(path, "an earlier item uses the same devices");
        }
    }
}
