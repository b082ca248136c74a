//! The reasons for rejecting a token.

use super::encoding::TOKEN_BYTES_MAX;

/// Why a token does not authenticate its bearer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccountTokenError {
    /// The token exceeds `TOKEN_BYTES_MAX`.
    #[error("the bearer token has {bytes} bytes, more than {TOKEN_BYTES_MAX}")]
    TooLarge {
        /// Its size.
        bytes: usize,
    },
    /// This cluster did not issue the token, or it was altered.
    #[error("the bearer token was not issued by this cluster")]
    Foreign,
    /// The token's key was derived from a retired CA.
    #[error("the bearer token was signed before the cluster changed its CA; ask for a new one")]
    Retired,
    /// The token is for another audience.
    #[error("the bearer token is for another audience")]
    Audience,
    /// The token is not valid yet.
    #[error("the bearer token is not valid yet: do the clocks differ?")]
    Early,
    /// The token has expired.
    #[error("the bearer token of {name} has expired; ask for a new one")]
    Expired {
        /// The token's subject.
        name: String,
    },
    /// The ServiceAccount was deleted; another one may have its name.
    #[error("the bearer token belongs to {name}, a service account that no longer exists")]
    Account {
        /// The token's subject.
        name: String,
    },
    /// The bound pod has terminated.
    #[error("the bearer token of {name} was for the pod {pod}, which has ended")]
    Pod {
        /// The token's subject.
        name: String,
        /// Name of the pod.
        pod: String,
    },
    /// The token's Secret was deleted, or has another token.
    #[error(
        "the bearer token of {name} belongs to the Secret {secret}, which was deleted or has another token"
    )]
    Secret {
        /// The token's subject.
        name: String,
        /// Name of the Secret.
        secret: String,
    },
    /// The token was revoked.
    #[error("the tokens of {name} that were issued so far were revoked; ask for a new one")]
    Revoked {
        /// The token's subject.
        name: String,
    },
}
