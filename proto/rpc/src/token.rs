//! The text format of join tokens: `bh1.ID.SECRET.CAHASH`.
//!
//! The hash pins the cluster's CA, so the token alone authenticates the first connection. This module only parses and formats tokens. The
//! controllers verify the secret.

use std::fmt;
use std::str::FromStr;

use tonic::{Code, Status};

use crate::tls::ConnectError;

/// The maximum input length, about ten times that of a real token.
pub const TOKEN_BYTES_MAX: usize = 1024;
/// The number of characters in an ID.
const ID_LEN: usize = 10;
/// The number of hexadecimal digits in a 128-bit secret.
const SECRET_LEN: usize = 32;

/// A parsed join token.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// Identifies the token in lists and logs. It is not secret.
    pub id: String,
    /// The secret in hexadecimal.
    pub secret: String,
    /// SHA-256 of the CA's SubjectPublicKeyInfo.
    pub ca_sha256: [u8; 32],
}

/// Why a join token could not be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The prefix or the number of parts is wrong.
    #[error("not a join token: expected bh1.ID.SECRET.CAHASH")]
    Form,
    /// A part is malformed.
    #[error("the join token's {part} is damaged: was it copied whole?")]
    Part {
        /// The name of the part.
        part: &'static str,
    },
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        if text.len() > TOKEN_BYTES_MAX {
            return Err(TokenError::Form);
        }
        let mut parts = text.split('.');
        let (Some("bh1"), Some(id), Some(secret), Some(hash), None) = (
            parts.next(),
            parts.next(),
            parts.next(),
            parts.next(),
            parts.next(),
        ) else {
            return Err(TokenError::Form);
        };
        if id.len() != ID_LEN || !id.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit()) {
            return Err(TokenError::Part { part: "id" });
        }
        if secret.len() != SECRET_LEN || !secret.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(TokenError::Part { part: "secret" });
        }
        let mut ca_sha256 = [0; 32];
        hex::decode_to_slice(hash, &mut ca_sha256).map_err(|_| TokenError::Part { part: "CA hash" })?;
        Ok(Self {
            id: id.to_owned(),
            secret: secret.to_owned(),
            ca_sha256,
        })
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "bh1.{}.{}.{}",
            self.id,
            self.secret,
            hex::encode(self.ca_sha256)
        )
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken")
            .field("id", &self.id)
            .finish_non_exhaustive() // the secret stays out of logs
    }
}

/// Whether a failed join definitely left the token unused, because the connection failed or the request was rejected. After any other
/// failure, such as a lost response, the token may have been consumed.
pub fn is_token_unused(status: &Status) -> bool {
    let refused = matches!(
        status.code(),
        Code::Unauthenticated
            | Code::PermissionDenied
            | Code::AlreadyExists
            | Code::InvalidArgument
            | Code::OutOfRange
    );
    refused || base::find_cause::<ConnectError>(status).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> JoinToken {
        JoinToken {
            id: "abcde01234".into(),
            secret: "0123456789abcdef0123456789abcdef".into(),
            ca_sha256: [7; 32],
        }
    }

    #[test]
    fn token_round_trips_through_text() {
        assert_eq!(format!(" {}\n", token()).parse(), Ok(token()));
    }

    #[test]
    fn damaged_tokens_name_the_part() {
        let text = token().to_string();
        assert_eq!(
            text[..text.len() - 1].parse::<JoinToken>(),
            Err(TokenError::Part { part: "CA hash" })
        );
        assert_eq!("bh2.a.b.c".parse::<JoinToken>(), Err(TokenError::Form));
        assert_eq!("bh1.a.b.c.d".parse::<JoinToken>(), Err(TokenError::Form));
        assert_eq!(
            "bh1.A.b.c".parse::<JoinToken>(),
            Err(TokenError::Part { part: "id" })
        );
        assert_eq!(
            "bh1.abcde01234.b.c".parse::<JoinToken>(),
            Err(TokenError::Part { part: "secret" })
        );
        assert_eq!("x".repeat(5000).parse::<JoinToken>(), Err(TokenError::Form));
    }

    #[test]
    fn debug_output_omits_the_secret() {
        assert!(!format!("{:?}", token()).contains("0123456789abcdef"));
    }
}
