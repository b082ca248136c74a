//! Keeps a recovered cluster apart from the former members that its recovery removed.
//!
//! Each recovery starts a generation. A member's id encodes its generation, so the peer's certificate proves the generation, and members
//! that join later inherit it through `Node::next_member_id`. A member refuses every call from another generation. If the caller's
//! generation is earlier, the response carries [`SUPERSEDED`], and the caller stops permanently.

use identity::MemberId;
use identity::listen::Caller;
use identity::principal::Identity;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

/// The number of member ids in one generation. Ids follow the log index, which needs 21 years at 1,500 entries per second to reach this
/// number.
const GENERATION_IDS: MemberId = 1_000_000_000_000;
/// The response header for a member of an earlier generation.
pub(crate) const SUPERSEDED: &str = "bulkhead-superseded";

/// Returns the id that member `id` has in the next generation.
pub fn next_generation(id: MemberId) -> MemberId {
    id.saturating_add(GENERATION_IDS)
}

/// Refuses a request to member `own` from a member of another generation. The services refuse callers that are not members.
pub(crate) fn check(own: MemberId, request: Request<()>) -> Result<Request<()>, Status> {
    let caller = request.extensions().get::<Caller>();
    match caller.map(|caller| &caller.authenticated.identity) {
        Some(&Identity::Member(peer)) if peer / GENERATION_IDS != own / GENERATION_IDS => {
            let mut refusal = Status::permission_denied(format!(
                "members {own} and {peer} are in different clusters since `bulkhead-controller recover`"
            ));
            if peer < own {
                let superseded = MetadataValue::from_static("true");
                refusal.metadata_mut().insert(SUPERSEDED, superseded);
            }
            Err(refusal)
        }
        _ => Ok(request),
    }
}
