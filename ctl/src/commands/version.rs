//! `ctl version`: prints the version of the client and, if one is configured, of the cluster.

use rpc::v1::VersionRequest;

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;

#[derive(clap::Args)]
pub(crate) struct VersionArgs {
    /// Print only the client version, without contacting a cluster
    #[arg(long)]
    client: bool,
}

/// Runs `ctl version`.
pub(crate) async fn run(
    args: VersionArgs,
    open: impl FnOnce() -> Result<Cluster, CtlError>,
    out: &mut Output,
) -> Result<(), CtlError> {
    out.line(format_args!("ctl {}", env!("CARGO_PKG_VERSION")))?;
    if args.client {
        return Ok(());
    }
    let cluster = open()?;
    let response = cluster
        .call(VersionRequest {}, async |mut api, request| {
            api.version(request).await
        })
        .await
        .map_err(|status| cluster.convert_status(status))?;
    out.line(format_args!(
        "controller {} (schema level {})",
        response.version, response.schema_level
    ))
}
