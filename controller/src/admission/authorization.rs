//! Evaluates the requirements of a call against RBAC, including privilege escalation through roles and bindings.

use rpc::v1::{ApplyRequest, Refusal};
use state::State;
use state::rbac::{self, Who};
use tonic::{Code, Status};

use super::access::{self, Need, What};
use super::refusal::{Reason, refusal, refused};
use super::{Decision, tenant};

/// Authorizes an admitted apply against the state that admission read. The pruned objects, and the permissions that merged roles and
/// bindings grant, are known only after admission.
pub(crate) fn check_apply(
    state: &State,
    who: &Who,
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
    let mut needs = access::deletes(pruned.filter_map(|result| result.object.as_ref()));
    // Pruned objects are selected by label in any namespace. A refusal that named one would reveal an object that the user may not read.
    if needs.iter().any(|need| is_hidden(state, who, need)) {
        let message = format!(
            "user {} may neither delete nor read some of the objects that would be pruned",
            who.name
        );
        return Err(refused(vec![refusal(0, "", Reason::Forbidden, message)]));
    }
    needs.extend(access::writes(&request.items, &request.request_id, state));
    needs.extend(access::given(
        &request.items,
        &decision.transaction.operations,
        state,
    ));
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
fn is_hidden(state: &State, who: &Who, need: &Need) -> bool {
    let What::Right(access) = &need.what else {
        return false;
    };
    let get = rbac::Access {
        verb: "get".to_owned(),
        ..access.clone()
    };
    rbac::allows(state, who, access).is_none() && rbac::allows(state, who, &get).is_none()
}

/// Fails with all unmet requirements. Administrators always pass.
pub(crate) fn check(state: &State, who: &Who, needs: &[Need]) -> Result<(), Status> {
    if who.is_admin() {
        return Ok(());
    }
    match refusals(state, who, needs) {
        refusals if refusals.is_empty() => Ok(()),
        refusals => Err(refused(refusals)),
    }
}

/// Returns one refusal for each requirement that the user does not meet.
pub(crate) fn refusals(state: &State, who: &Who, needs: &[Need]) -> Vec<Refusal> {
    let reasons = needs.iter().filter_map(|need| {
        let message = match &need.what {
            What::Right(access) => match rbac::allows(state, who, access) {
                Some(_) => return None,
                None => may_not(who, access),
            },
            What::Give { namespace, rules, or } => {
                if rbac::allows(state, who, or).is_some() {
                    return None;
                }
                let missing = match rules {
                    None => "the role does not exist, so the permissions that it would grant are unknown"
                        .to_owned(),
                    Some(rules) => match rbac::holds(state, who, namespace, rules) {
                        Ok(()) => return None,
                        Err(missing) => {
                            format!("it grants permissions that the user does not hold: {missing}")
                        }
                    },
                };
                format!("{}, and {missing}", may_not(who, or))
            }
        };
        Some(refusal(need.item, "", Reason::Forbidden, message))
    });
    reasons.collect()
}

/// Formats the message for a missing permission.
pub(crate) fn may_not(who: &Who, access: &rbac::Access) -> String {
    format!("user {} may not {access}", who.name)
}

/// Authorizes a call again after another member forwarded it.
pub(crate) fn check_again(state: &State, who: &Who, access: &rbac::Access) -> Result<(), Status> {
    match rbac::allows(state, who, access) {
        Some(_) => Ok(()),
        None => Err(Status::new(Code::PermissionDenied, may_not(who, access))),
    }
}
