//! `ctl token create|list|revoke`: manages the join tokens of nodes and controllers.

use clap::Subcommand;
use rpc::v1::{CreateTokenRequest, ListTokensRequest, RevokeTokenRequest};

use crate::age;
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::{Output, Table};

#[derive(clap::Args)]
pub(crate) struct TokenArgs {
    #[command(subcommand)]
    verb: TokenCommand,
}

#[derive(Subcommand)]
enum TokenCommand {
    /// Create a join token and print it; it cannot be shown again
    Create(CreateTokenArgs),
    /// List the join tokens, without their secrets
    List,
    /// Revoke a join token before it expires
    Revoke {
        /// Id of the token (the part after `bh1.`), or the whole token
        id: String,
    },
}

#[derive(clap::Args)]
struct CreateTokenArgs {
    /// Role of the joining machine: `node` for an agent, `member` for a controller
    #[arg(long, default_value = "node", value_parser = ["node", "member"])]
    role: String,
    /// Accept only the node or controller with this name
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAME")]
    name: String,
    /// Lifetime of the token
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = age::parse_duration)]
    ttl: u64,
    /// Number of machines that may join with the token
    #[arg(long, default_value_t = 1, value_name = "N")]
    uses: u32,
}

/// Runs `ctl token`.
pub(crate) async fn run(args: TokenArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    match args.verb {
        TokenCommand::Create(args) => {
            let request = CreateTokenRequest {
                role: args.role,
                name: args.name,
                ttl_seconds: u32::try_from(args.ttl).unwrap_or(u32::MAX),
                uses: args.uses,
            };
            let response = cluster
                .call_once(request, async |mut api, request| api.create_token(request).await)
                .await
                .map_err(|status| cluster.convert_status(status))?;
            out.line(&response.token)
        }
        TokenCommand::List => {
            let response = cluster
                .call(ListTokensRequest {}, async |mut api, request| {
                    api.list_tokens(request).await
                })
                .await
                .map_err(|status| cluster.convert_status(status))?;
            let mut table = Table::new(["ID", "ROLE", "NAME", "USES-LEFT", "EXPIRES"]);
            for token in &response.tokens {
                let left = age::until(token.expires.as_ref());
                let expires = if left.is_empty() {
                    "expired".to_owned()
                } else {
                    format!("in {left}")
                };
                table.row(vec![
                    token.id.clone(),
                    token.role.clone(),
                    token.name.clone(),
                    token.uses_left.to_string(),
                    expires,
                ]);
            }
            out.table(&table)
        }
        TokenCommand::Revoke { id } => {
            // The whole token is accepted in place of its id.
            let id = id
                .strip_prefix("bh1.")
                .and_then(|rest| rest.split('.').next())
                .unwrap_or(&id)
                .to_owned();
            let request = RevokeTokenRequest { id: id.clone() };
            cluster
                .call_once(request, async |mut api, request| api.revoke_token(request).await)
                .await
                .map_err(|status| cluster.convert_status(status))?;
            out.line(format_args!("token {id} revoked"))
        }
    }
}
