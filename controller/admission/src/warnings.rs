//! The warnings in the response to an apply.

use rpc::v1::{ApplyResponse, ApplyResult, Warning};
use state::State;
use state::rbac::RbacUser;
use state::warnings::{self, ApplyWarning};

/// Builds the response to an apply, with the warnings about its objects in `state`.
pub fn response_with_warnings(
    state: &State,
    who: &RbacUser,
    results: Vec<ApplyResult>,
    revision: u64,
) -> ApplyResponse {
    let applied = results.iter();
    let applied = applied.map(|result| result.object.as_ref().filter(|_| result.outcome != "pruned"));
    let applied: Vec<_> = applied.collect();
    let warning = |advice: ApplyWarning| Warning {
        item: u32::try_from(advice.item).unwrap_or(u32::MAX),
        path: advice.path,
        message: advice.message,
    };
    let warnings = warnings::for_applied(state, who, &applied)
        .into_iter()
        .map(warning);
    let certificates = super::certificate_warnings::check(state, who, &applied);
    let warnings = warnings.chain(certificates.into_iter().map(warning));
    ApplyResponse {
        warnings: warnings.collect(),
        results,
        revision,
    }
}
