//! `bulkhead-agent join`: registers this machine as a node, with a join token.
//!
//! The token's last part is the hash of the CA's key, so the first connection is already authenticated. The identity is written
//! only when it is complete. The data directory, whose presence starts the unit, is created last.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use daemon::join_attempt::JoinAttempt;
use rpc::tls::TlsError;
use rpc::token::{JoinToken, TokenError, is_token_unused};
use rpc::v1::JoinNodeRequest;
use rpc::v1::join_client::JoinClient;
use tonic::{Code, Status};

use crate::auth::identity::{Identity, IdentityError, SigningRequest};
use crate::host::files::{FileError, create_missing_dirs};

/// Time limit for one controller, which has to commit the join to a quorum.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The parameters of a join.
#[derive(Clone, Debug)]
pub struct JoinOptions {
    /// HOST:PORT of controllers. The first one that responds is used.
    pub servers: Vec<String>,
    /// The token's text.
    pub token: String,
    /// The node's name.
    pub name: String,
    /// The node's initial labels.
    pub labels: BTreeMap<String, String>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The directory for the identity.
    pub config_dir: PathBuf,
}

/// Why the join failed. A failed join leaves only the record of the attempt on disk, which allows a retry.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The token is damaged.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// No usable address.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The key cannot be generated or written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// No controller responded.
    #[error(
        "{reason}; is a controller running there? If so, `ctl doctor` on that machine checks its firewall"
    )]
    Unreachable {
        /// Each address with its reason.
        reason: String,
    },
    /// The server does not belong to the token's cluster.
    #[error(
        "{server} is not a controller of the cluster that issued this token, or the cluster has changed its CA since: the CA does not \
         have the hash in the token's last part"
    )]
    ForeignCa {
        /// The server's address.
        server: String,
    },
    /// The token was refused.
    #[error("{server} refused the join token: {message}")]
    TokenRefused {
        /// The controller's address.
        server: String,
        /// The controller's message.
        message: String,
    },
    /// The request was refused for another reason.
    #[error("{server} refused: {message}")]
    Refused {
        /// The controller's address.
        server: String,
        /// The controller's message.
        message: String,
    },
    /// The record that permits a retry cannot be written or removed.
    #[error("failed to record the join attempt in {}", .path.display())]
    Attempt {
        /// The directory of the record.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// A directory cannot be created.
    #[error(transparent)]
    Directory(#[from] FileError),
}

/// Registers this machine as a node.
pub async fn join(join: &JoinOptions) -> Result<Identity, JoinError> {
    let token: JoinToken = join.token.parse()?;
    if join.servers.is_empty() {
        return Err(TlsError::Endpoints { count: 0 }.into());
    }
    let request = SigningRequest::new()?;
    // The directory is created before the token is used, because an identity that cannot be written would be lost.
    create_missing_dirs(&join.config_dir, 0o755)?;
    let noting = |source| JoinError::Attempt {
        path: join.config_dir.clone(),
        source,
    };
    let attempt = JoinAttempt::begin(&join.config_dir, &token.id).map_err(noting)?;
    let message = JoinNodeRequest {
        token: join.token.trim().to_owned(),
        name: join.name.clone(),
        csr: request.csr.clone(),
        labels: join.labels.clone(),
        machine: attempt.secret().to_owned(),
    };
    let mut failures: Vec<String> = Vec::new();
    let mut untouched = true;
    let mut refused = None;
    for server in &join.servers {
        let channel = rpc::tls::channel_pinned(server, token.ca_sha256)?;
        let mut client = JoinClient::new(channel);
        let call = client.join_node(message.clone());
        let status = match tokio::time::timeout(JOIN_TIMEOUT, call).await {
            Ok(Ok(answer)) => {
                let answer = answer.into_inner();
                let identity = Identity {
                    name: join.name.clone(),
                    cluster_id: answer.cluster_id,
                    endpoints: if answer.endpoints.is_empty() {
                        join.servers.clone()
                    } else {
                        answer.endpoints
                    },
                    ca: answer.ca,
                    certificate: answer.certificate,
                    key: request.key,
                };
                identity.save(&join.config_dir)?;
                create_missing_dirs(&join.data_dir, 0o700)?;
                // The record of the attempt stays until the first session, because the certificate may still be refused.
                return Ok(identity);
            }
            Ok(Err(status)) => status,
            Err(_) => Status::deadline_exceeded(format!("no answer within {} s", JOIN_TIMEOUT.as_secs())),
        };
        untouched &= is_token_unused(&status);
        match classify_failure(server, &status) {
            FailureAction::Abort(error) => {
                refused = Some(error);
                break;
            }
            FailureAction::TryNextServer(reason) => failures.push(reason),
        }
    }
    if untouched {
        attempt.discard().map_err(noting)?;
    }
    Err(refused.unwrap_or_else(|| JoinError::Unreachable {
        reason: failures.join("; "),
    }))
}

/// The consequence of a failed call.
enum FailureAction {
    Abort(JoinError),
    /// Another controller may succeed.
    TryNextServer(String),
}

fn classify_failure(server: &str, status: &Status) -> FailureAction {
    let causes = causes(status);
    // rustls::CertificateError::UnknownIssuer, wrapped in an io::Error. tonic preserves it only in the chain of sources.
    if causes.iter().any(|cause| cause.contains("UnknownIssuer")) {
        let server = server.to_owned();
        return FailureAction::Abort(JoinError::ForeignCa { server });
    }
    let (server, message) = (server.to_owned(), status.message().to_owned());
    match status.code() {
        // A status with a source is a connection failure. A status without one is the controller's response.
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => {
            let reached = causes.iter().find(|cause| cause.starts_with("cannot reach"));
            FailureAction::TryNextServer(match (reached, causes.last()) {
                (Some(reached), _) => reached.clone(),
                (None, Some(cause)) => format!("{server}: {cause}"),
                (None, None) => format!("{server}: {message}"),
            })
        }
        Code::Unauthenticated | Code::PermissionDenied => {
            FailureAction::Abort(JoinError::TokenRefused { server, message })
        }
        _ => FailureAction::Abort(JoinError::Refused { server, message }),
    }
}

/// The causes of an error, the nearest first.
pub(crate) fn causes(error: &dyn std::error::Error) -> Vec<String> {
    base::causes(error).map(ToString::to_string).collect()
}

/// The reason why the value of `--label` is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidLabel(&'static str);

/// Parses the KEY=VALUE of `--label`.
pub fn parse_label(text: &str) -> Result<(String, String), InvalidLabel> {
    let (key, value) = text.split_once('=').ok_or(InvalidLabel("expected KEY=VALUE"))?;
    if key.is_empty() {
        return Err(InvalidLabel("the label has no key"));
    }
    Ok((key.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_aborts_and_unavailability_tries_the_next_server() {
        let refused = classify_failure("c1:7443", &Status::unauthenticated("the token has been used"));
        let FailureAction::Abort(error) = refused else {
            panic!("a refusal is final")
        };
        assert_eq!(
            error.to_string(),
            "c1:7443 refused the join token: the token has been used"
        );
        assert!(matches!(
            classify_failure("c1:7443", &Status::already_exists("there already is a node")),
            FailureAction::Abort(JoinError::Refused { .. })
        ));
        let silent = classify_failure("c1:7443", &Status::unavailable("no leader"));
        let FailureAction::TryNextServer(reason) = silent else {
            panic!("another controller may answer")
        };
        assert_eq!(reason, "c1:7443: no leader");
    }

    #[test]
    fn label_parses_as_key_and_value() {
        assert_eq!(
            parse_label("zone=a").unwrap(),
            ("zone".to_owned(), "a".to_owned())
        );
        assert_eq!(parse_label("zone=").unwrap().1, "");
        assert!(parse_label("zone").is_err() && parse_label("=a").is_err());
    }

    #[tokio::test]
    async fn join_without_a_reachable_controller_leaves_no_files() {
        let top = tempfile::tempdir().unwrap();
        let request = JoinOptions {
            servers: vec!["127.0.0.1:1".to_owned()],
            token: JoinToken {
                id: "abcde01234".to_owned(),
                secret: "0123456789abcdef0123456789abcdef".to_owned(),
                ca_sha256: [7; 32],
            }
            .to_string(),
            name: "n1".to_owned(),
            labels: BTreeMap::new(),
            data_dir: top.path().join("data"),
            config_dir: top.path().join("config"),
        };
        let refused = join(&request).await.unwrap_err().to_string();
        assert!(refused.contains("127.0.0.1:1"), "{refused}");
        assert!(!request.data_dir.exists());
        assert_eq!(std::fs::read_dir(&request.config_dir).unwrap().count(), 0);
    }
}
