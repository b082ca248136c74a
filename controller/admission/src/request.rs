//! The author and the request ID of a write. A retried call gets the same response as the first attempt.

use proto::state::v1::Applied;
use proto::state::v1::command_reply::Reply;
use sha2::{Digest, Sha256};
use state::State;
use state::rbac::RbacUser;
use tonic::Status;

/// Maximum number of attempts for one write. An attempt fails if a concurrent write changes an object that admission read.
pub const ATTEMPTS_MAX: u32 = 16;
/// Maximum length of a client's request ID.
const REQUEST_ID_BYTES_MAX: usize = 120;
/// The length of a scoped request ID, which is a digest: 128 bits, like the uids derived from it.
const SCOPED_ID_BYTES: usize = 16;
const _: () = assert!(
    2 * SCOPED_ID_BYTES + 8 <= state::REQUEST_ID_BYTES_MAX,
    "the attempt number fits after the digest"
);

/// The user and the verb that the history records.
#[derive(Clone, Debug)]
pub struct Author {
    /// The user's name.
    pub actor: String,
    /// The operation, such as `scale`.
    pub verb: String,
}

impl Author {
    /// Truncates the user's name to the length that the state accepts.
    pub fn new(who: &RbacUser, verb: &str) -> Self {
        let mut actor = who.name.clone();
        actor.truncate(actor.floor_char_boundary(state::ACTOR_BYTES_MAX));
        Self {
            actor,
            verb: verb.to_owned(),
        }
    }
}

/// Scopes a client's request ID to its user. So a user can neither receive another user's response nor block a write by taking its ID
/// first. The result is empty if the client sent no ID.
pub fn scoped_request_id(who: &RbacUser, given: &str) -> Result<String, Status> {
    match given.len() {
        0 => Ok(String::new()),
        1..=REQUEST_ID_BYTES_MAX => {
            let mut hasher = Sha256::new();
            hasher.update((who.name.len() as u64).to_be_bytes());
            hasher.update(who.name.as_bytes());
            hasher.update(given.as_bytes());
            let digest: [u8; 32] = hasher.finalize().into();
            Ok(hex::encode(&digest[..SCOPED_ID_BYTES]))
        }
        bytes => Err(Status::invalid_argument(format!(
            "a request id of {bytes} bytes is longer than {REQUEST_ID_BYTES_MAX}"
        ))),
    }
}

/// Returns the ID of one attempt of a request. Each attempt needs its own ID, because the state also remembers rejections by ID.
pub fn attempt_id(id: &str, attempt: u32) -> String {
    match attempt {
        0 => id.to_owned(),
        attempt => format!("{id}/{attempt}"),
    }
}

/// Returns the reply to this request if any of its attempts was applied.
pub fn stored_reply(state: &State, id: &str) -> Option<Applied> {
    (0..ATTEMPTS_MAX).find_map(|attempt| match state.reply(&attempt_id(id, attempt))?.reply {
        Some(Reply::Applied(applied)) => Some(applied),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_id_is_scoped_to_its_user() {
        let id = |user: &str, given: &str| scoped_request_id(&RbacUser::authenticated(user, &[]), given);
        assert_eq!(id("ann", "r1").unwrap(), id("ann", "r1").unwrap());
        assert_ne!(id("ann", "r1").unwrap(), id("bob", "r1").unwrap());
        assert_ne!(id("ann", "r1").unwrap(), id("annr", "1").unwrap());
        assert_eq!(id("ann", "").unwrap(), "");
        id("ann", &"x".repeat(REQUEST_ID_BYTES_MAX)).unwrap();
        id("ann", &"x".repeat(REQUEST_ID_BYTES_MAX + 1)).unwrap_err();
    }
}
