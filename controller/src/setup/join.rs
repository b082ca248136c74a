//! Joins a member to an existing cluster with a token.

use daemon::join_attempt::{self, JoinAttempt};
use identity::authorities::Authorities;
use identity::config_file::ConfigError;
use rpc::token::JoinToken;
use rpc::v1::JoinMemberRequest;
use rpc::v1::join_client::JoinClient;
use state::SCHEMA_LEVEL;

use super::{MemberIdentity, MemberPaths, RecoveryState, SetupError, SetupFuture};

/// Joins the cluster that `server` belongs to.
pub fn join<'a>(
    paths: &'a MemberPaths,
    server: &'a str,
    token: &'a str,
    name: &'a str,
    address: &'a str,
    peer_address: &'a str,
) -> SetupFuture<'a, MemberIdentity> {
    Box::pin(join_cluster(paths, server, token, name, address, peer_address))
}

async fn join_cluster(
    paths: &MemberPaths,
    server: &str,
    token: &str,
    name: &str,
    address: &str,
    peer_address: &str,
) -> Result<MemberIdentity, SetupError> {
    paths.create_directories()?;
    let parsed: JoinToken = token.parse()?;
    let channel = rpc::tls::channel_pinned(server, parsed.ca_sha256)?;
    let noting = ConfigError::io("record the join attempt in", &paths.config);
    let attempt = JoinAttempt::begin(&paths.config, &parsed.id).map_err(noting)?;
    let request = JoinMemberRequest {
        token: token.trim().to_owned(),
        name: name.to_owned(),
        address: address.to_owned(),
        peer_address: peer_address.to_owned(),
        schema_level: SCHEMA_LEVEL,
        machine: attempt.secret().to_owned(),
    };
    let answer = match JoinClient::new(channel).join_member(request).await {
        Ok(answer) => answer.into_inner(),
        Err(status) => {
            if rpc::token::is_token_unused(&status) {
                attempt.discard().map_err(noting)?;
            }
            return Err(SetupError::Refused {
                server: server.to_owned(),
                message: status_text(&status),
            });
        }
    };
    let authorities = Authorities::from_pem(&answer.ca, &answer.ca_key, &paths.config)?;
    if authorities.get(&hex::encode(parsed.ca_sha256)).is_none() {
        return Err(SetupError::CaMismatch {
            server: server.to_owned(),
        });
    }
    authorities.write()?;
    paths.storage_keys()?;
    let identity = MemberIdentity {
        cluster_id: answer.cluster_id,
        id: answer.member_id,
        name: name.to_owned(),
        address: address.to_owned(),
        peer_address: peer_address.to_owned(),
        began: false,
        standing: RecoveryState::Member,
        former_ids: Vec::new(),
    };
    paths.write_identity(&identity)?;
    join_attempt::remove_secret(&paths.config).map_err(noting)?;
    Ok(identity)
}

/// Returns the message of a failed call, or its root cause if there was no response.
fn status_text(status: &tonic::Status) -> String {
    let root = base::causes(status).last();
    root.map_or_else(|| status.message().to_owned(), ToString::to_string)
}
