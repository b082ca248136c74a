//! Joins a member to an existing cluster with a token.

use super::{Identity, Places, Setup, SetupError, Standing};
use crate::security::authorities::Authorities;
use rpc::token::JoinToken;
use rpc::v1::JoinMemberRequest;
use rpc::v1::join_client::JoinClient;
use service::attempt::{self, Attempt};
use state::SCHEMA_LEVEL;

/// Joins the cluster that `server` belongs to.
pub fn join<'a>(
    places: &'a Places,
    server: &'a str,
    token: &'a str,
    name: &'a str,
    address: &'a str,
    peer_address: &'a str,
) -> Setup<'a, Identity> {
    Box::pin(enter(places, server, token, name, address, peer_address))
}

async fn enter(
    places: &Places,
    server: &str,
    token: &str,
    name: &str,
    address: &str,
    peer_address: &str,
) -> Result<Identity, SetupError> {
    places.begin()?;
    let parsed: JoinToken = token.parse()?;
    let channel = rpc::tls::channel_pinned(server, parsed.ca_sha256)?;
    let noting = |source| SetupError::Io {
        what: "record the join attempt in",
        path: places.config.clone(),
        source,
    };
    let attempt = Attempt::begin(&places.config, &parsed.id).map_err(noting)?;
    let request = JoinMemberRequest {
        token: token.trim().to_owned(),
        name: name.to_owned(),
        address: address.to_owned(),
        peer_address: peer_address.to_owned(),
        schema_level: SCHEMA_LEVEL,
        machine: attempt.machine().to_owned(),
    };
    let answer = match JoinClient::new(channel).join_member(request).await {
        Ok(answer) => answer.into_inner(),
        Err(status) => {
            if rpc::token::is_untouched(&status) {
                attempt.came_to_nothing().map_err(noting)?;
            }
            return Err(SetupError::Refused {
                server: server.to_owned(),
                message: status_text(&status),
            });
        }
    };
    let authorities = Authorities::given(&answer.ca, &answer.ca_key, &places.config)?;
    if authorities.get(&hex::encode(parsed.ca_sha256)).is_none() {
        return Err(SetupError::OtherCa {
            server: server.to_owned(),
        });
    }
    authorities.write()?;
    places.storage_keys()?;
    let identity = Identity {
        cluster_id: answer.cluster_id,
        id: answer.member_id,
        name: name.to_owned(),
        address: address.to_owned(),
        peer_address: peer_address.to_owned(),
        began: false,
        standing: Standing::Member,
        former_ids: Vec::new(),
    };
    places.write_identity(&identity)?;
    attempt::succeeded(&places.config).map_err(noting)?;
    Ok(identity)
}

/// Returns the message of a failed call, or its root cause if there was no response.
fn status_text(status: &tonic::Status) -> String {
    let mut text = status.message().to_owned();
    let mut source = std::error::Error::source(status);
    while let Some(cause) = source {
        text = cause.to_string();
        source = cause.source();
    }
    text
}
