//! Join tokens in the controller: creation, hashing and validation.

use host::random_bytes;
use proto::state::v1::{Token, TokenUser};
use rpc::token::JoinToken;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

/// The role in which a token's bearer joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A controller.
    Member,
    /// A node.
    Node,
}

/// The default lifetime of a token.
pub const LIFE_SECONDS: u32 = 60 * 60;
/// The longest lifetime: a week.
pub const LIFETIME_SECONDS_MAX: u32 = 7 * 24 * 60 * 60;
/// The most uses of one token: enough to set up a rack.
pub const USES_MAX: u32 = 1000;

impl Role {
    /// Returns the value in the schema.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Member => "member",
            Self::Node => "node",
        }
    }

    /// Parses the value in the schema.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "member" => Some(Self::Member),
            "node" => Some(Self::Node),
            _ => None,
        }
    }
}

/// Why a token is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenError {
    /// The id is unknown or the secret is wrong. The error does not reveal which.
    #[error("the join token is not known: was it revoked, or made by another cluster?")]
    Unknown,
    /// The token has expired.
    #[error("the join token has expired; make a new one with `ctl token create`")]
    Expired,
    /// The token has no uses left.
    #[error("the join token was already used; make a new one with `ctl token create`")]
    Used,
    /// It is for another role.
    #[error("the join token is for a {role}")]
    Role {
        /// The token's role.
        role: String,
    },
    /// It is bound to another name.
    #[error("the join token is bound to the name `{name}`")]
    Name {
        /// The token's name.
        name: String,
    },
}

/// Creates a token. Returns it, and the record that the replicated state stores.
pub fn create(
    role: Role,
    name: &str,
    life_seconds: u32,
    uses: u32,
    ca_sha256: [u8; 32],
    now: u64,
) -> (JoinToken, Token) {
    let random: [u8; 26] = random_bytes();
    let (id, secret) = random.split_at(10);
    // The alphabet has 32 characters, which divides 256, so each is equally likely.
    let id = id
        .iter()
        .map(|b| char::from(b"abcdefghijkmnpqrstuvwxyz23456789"[usize::from(b % 32)]))
        .collect();
    let token = JoinToken {
        id,
        secret: hex::encode(secret),
        ca_sha256,
    };
    let at = |seconds: u64| proto::Timestamp {
        seconds: seconds as i64,
        nanos: 0,
    };
    let stored = Token {
        id: token.id.clone(),
        secret_hash: hash(&token.id, &token.secret).to_vec(),
        role: role.as_str().to_owned(),
        name: name.to_owned(),
        expires: Some(at(now + u64::from(life_seconds))),
        uses_left: uses,
        created: Some(at(now)),
        users: Vec::new(),
    };
    (token, stored)
}

/// The secret has 128 random bits, so one round of a plain hash is sufficient.
fn hash(id: &str, secret: &str) -> [u8; 32] {
    let mut hasher = Sha256::new();
    hasher.update(b"bulkhead join token\0");
    hasher.update(id.as_bytes());
    hasher.update(b"\0");
    hasher.update(secret.as_bytes());
    hasher.finalize().into()
}

/// Hashes the secret with which a machine can retry a join. The result is empty if the machine sent no secret.
pub fn hash_machine_secret(id: &str, machine_secret: &str) -> Vec<u8> {
    match machine_secret {
        "" => Vec::new(),
        machine_secret => hash(id, machine_secret).to_vec(),
    }
}

/// Validates a presented token against the stored token with its id. Returns whether the same machine used it before. The command
/// `UseToken` counts the use.
pub fn check(
    stored: Option<&Token>,
    presented: &JoinToken,
    role: Role,
    user: &TokenUser,
    now: u64,
) -> Result<bool, JoinTokenError> {
    let expected = hash(&presented.id, &presented.secret);
    let stored = stored.filter(|stored| bool::from(stored.secret_hash.as_slice().ct_eq(&expected)));
    let Some(stored) = stored else {
        return Err(JoinTokenError::Unknown);
    };
    if stored.role != role.as_str() {
        return Err(JoinTokenError::Role {
            role: stored.role.clone(),
        });
    }
    if !stored.name.is_empty() && stored.name != user.name {
        return Err(JoinTokenError::Name {
            name: stored.name.clone(),
        });
    }
    let expires = stored
        .expires
        .as_ref()
        .map_or(0, |time| time.seconds.max(0) as u64);
    if now >= expires {
        return Err(JoinTokenError::Expired);
    }
    let again = !user.machine.is_empty() && stored.users.contains(user);
    if stored.uses_left == 0 && !again {
        return Err(JoinTokenError::Used);
    }
    Ok(again)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str, machine_secret: &str) -> TokenUser {
        TokenUser {
            name: name.to_owned(),
            machine: hash_machine_secret("id", machine_secret),
        }
    }

    #[test]
    fn token_is_valid_only_for_its_role_name_and_lifetime() {
        let (token, stored) = create(Role::Node, "n1", 3600, 1, [1; 32], 1000);
        let token: JoinToken = token.to_string().parse().unwrap();
        let n1 = user("n1", "");
        let at = |now| check(Some(&stored), &token, Role::Node, &n1, now);
        assert_eq!(at(1000), Ok(false));
        assert_eq!(at(4599), Ok(false));
        assert_eq!(at(4600), Err(JoinTokenError::Expired));
        assert!(matches!(
            check(Some(&stored), &token, Role::Member, &n1, 1000),
            Err(JoinTokenError::Role { role }) if role == "node"
        ));
        assert!(matches!(
            check(Some(&stored), &token, Role::Node, &user("n2", ""), 1000),
            Err(JoinTokenError::Name { name }) if name == "n1"
        ));
        let used = Token {
            uses_left: 0,
            users: vec![user("n1", "this")],
            ..stored.clone()
        };
        let again =
            |machine_secret: &str| check(Some(&used), &token, Role::Node, &user("n1", machine_secret), 1000);
        assert_eq!(again(""), Err(JoinTokenError::Used));
        assert_eq!(again("that"), Err(JoinTokenError::Used));
        assert_eq!(again("this"), Ok(true));
    }

    #[test]
    fn wrong_secret_and_unknown_id_return_the_same_error() {
        let (token, stored) = create(Role::Node, "", 3600, 1, [1; 32], 1000);
        let (other, _) = create(Role::Node, "", 3600, 1, [1; 32], 1000);
        let forged = JoinToken {
            secret: other.secret.clone(),
            ..token
        };
        assert_eq!(
            check(Some(&stored), &forged, Role::Node, &user("n", ""), 1000),
            Err(JoinTokenError::Unknown)
        );
        assert_eq!(
            check(None, &other, Role::Node, &user("n", ""), 1000),
            Err(JoinTokenError::Unknown)
        );
    }

    #[test]
    fn the_secret_is_not_stored() {
        let (token, stored) = create(Role::Node, "", 3600, 1, [1; 32], 1000);
        assert!(!format!("{stored:?}").contains(&token.secret));
        assert_eq!(stored.secret_hash.len(), 32);
    }
}
