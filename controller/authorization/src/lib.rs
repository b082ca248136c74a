//! Authorization: the rules for a request that depend on its user. The crate is pure.
//!
//! [`access`] computes the requirements of a call, and [`check`] evaluates them against RBAC, including privilege escalation through roles
//! and bindings. [`check_apply`] adds the rules that need the result of admission.

pub mod access;
pub mod certificate_request;
mod policy_params;
pub mod tenant;

use admission::Decision;
use admission::refusal::{Reason, refusal, rejection_status};
use rpc::v1::{ApplyRequest, Refusal};
use serde_json::json;
use state::State;
use state::rbac::{self, RbacUser};
use tonic::{Code, Status};

use crate::access::{Requirement, RequirementKind};

/// Authorizes an admitted apply against the state that admission read. The pruned objects, and the permissions that merged roles and
/// bindings grant, are known only after admission.
pub fn check_apply(
    state: &State,
    who: &RbacUser,
    request: &ApplyRequest,
    decision: &Decision,
) -> Result<(), Status> {
    if who.is_admin() {
        return Ok(());
    }
    let pruned = decision
        .results
        .iter()
        .filter(|result| result.outcome == "pruned");
    let mut needs = access::for_pruned_objects(pruned.filter_map(|result| result.object.as_ref()));
    // Pruned objects are selected by label in any namespace. A refusal that named one would reveal an object that the user may not read.
    if needs.iter().any(|need| is_hidden(state, who, need)) {
        let message = format!(
            "user {} may neither delete nor read some of the objects that would be pruned",
            who.name
        );
        return Err(rejection_status(vec![refusal(0, "", Reason::Forbidden, message)]));
    }
    needs.extend(access::for_writes(&request.items, &request.request_id, state));
    needs.extend(access::for_granted_permissions(
        &request.items,
        &decision.transaction.operations,
        state,
    ));
    needs.extend(policy_params::param_requirements(
        state,
        &decision.transaction.operations,
    ));
    let signers = certificate_request::signer_requirements(state, who, &request.items, decision);
    needs.extend(signers);
    check(state, who, &needs)?;
    tenant::check(
        state,
        who,
        &decision.transaction,
        &request.items,
        &request.request_id,
    )
}

/// Returns whether the user has neither this permission nor the permission to read the object.
fn is_hidden(state: &State, who: &RbacUser, need: &Requirement) -> bool {
    let RequirementKind::Permission(access) = &need.kind else {
        return false;
    };
    let get = rbac::Access {
        verb: "get".to_owned(),
        ..access.clone()
    };
    rbac::authorize(state, who, access).is_none() && rbac::authorize(state, who, &get).is_none()
}

/// Fails with all unmet requirements. Administrators always pass.
pub fn check(state: &State, who: &RbacUser, needs: &[Requirement]) -> Result<(), Status> {
    if who.is_admin() {
        return Ok(());
    }
    match unmet_requirements(state, who, needs) {
        refusals if refusals.is_empty() => Ok(()),
        refusals => Err(rejection_status(refusals)),
    }
}

/// Returns one refusal for each requirement that the user does not meet.
pub fn unmet_requirements(state: &State, who: &RbacUser, needs: &[Requirement]) -> Vec<Refusal> {
    let reasons = needs.iter().filter_map(|need| {
        let message = match &need.kind {
            RequirementKind::Permission(access) => match rbac::authorize(state, who, access) {
                Some(_) => return None,
                None => return Some(denial(need.item, who, access)),
            },
            RequirementKind::Grant { namespace, rules, or } => {
                if rbac::authorize(state, who, or).is_some() {
                    return None;
                }
                let missing = match rules {
                    None => "the role does not exist, so the permissions that it would grant are unknown"
                        .to_owned(),
                    Some(rules) => match rbac::check_escalation(state, who, namespace, rules) {
                        Ok(()) => return None,
                        Err(missing) => {
                            format!("it grants permissions that the user does not hold: {missing}")
                        }
                    },
                };
                format!("{}, and {missing}", denial_message(who, or))
            }
        };
        Some(refusal(need.item, "", Reason::Forbidden, message))
    });
    reasons.collect()
}

/// Builds the refusal for a missing permission. Its value has the attributes from which the Kubernetes endpoint words its own message.
fn denial(item: usize, who: &RbacUser, access: &rbac::Access) -> Refusal {
    let attributes = json!({
        "user": who.name, "verb": access.verb, "group": access.group, "resource": access.resource, "namespace": access.namespace,
    });
    Refusal {
        cause: kube_api::PERMISSION_DENIED.to_owned(),
        value: attributes.to_string(),
        ..refusal(item, "", Reason::Forbidden, denial_message(who, access))
    }
}

/// Formats the message for a missing permission.
pub(crate) fn denial_message(who: &RbacUser, access: &rbac::Access) -> String {
    format!("user {} may not {access}", who.name)
}

/// Authorizes a call again after another member forwarded it.
pub fn check_forwarded(state: &State, who: &RbacUser, access: &rbac::Access) -> Result<(), Status> {
    match rbac::authorize(state, who, access) {
        Some(_) => Ok(()),
        None => Err(Status::new(Code::PermissionDenied, denial_message(who, access))),
    }
}
