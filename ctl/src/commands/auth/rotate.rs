//! `ctl auth rotate-ca`: replaces the cluster's CA without downtime.

use std::time::{Duration, Instant};

use rpc::v1::{RotateCaRequest, RotateCaResponse};
use state::rotation::{FINISHED, SPREADING};

use crate::age;
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::{Output, Table};

/// The polling interval for the progress of the rotation.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub(super) struct RotateCaArgs {
    /// Only show the progress, and the controllers and nodes that still use the old CA
    #[arg(long, conflicts_with_all = ["finish", "force"])]
    status: bool,
    /// Retire the old CA; its certificates are rejected from then on
    #[arg(long)]
    finish: bool,
    /// Restart the rotation with another new CA if no controller has the key of the pending one. With --finish: proceed even if nodes must
    /// join again
    #[arg(long)]
    force: bool,
    /// How long to wait until all controllers have the new CA
    #[arg(long, default_value = "60s", value_name = "DURATION", value_parser = age::parse_duration)]
    timeout: u64,
}

pub(super) async fn run(args: RotateCaArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    if args.status {
        return print_progress(&send_step(cluster, "", false).await?, out);
    }
    if args.finish {
        let done = send_step(cluster, "FINISH", args.force).await?;
        out.line("the old CA is retired: what it signed is refused")?;
        return print_rejoin_hints(
            &done.lost_nodes.into_iter().chain(done.nodes).collect::<Vec<_>>(),
            out,
        );
    }
    let began = Instant::now();
    let mut progress = send_step(cluster, "BEGIN", args.force).await?;
    while progress.phase == SPREADING {
        if began.elapsed() >= Duration::from_secs(args.timeout) {
            let what = match progress.members.as_slice() {
                [] => "the new CA to start signing".to_owned(),
                members => format!(
                    "these controllers to receive the new CA: {}; start them, or remove them with `ctl cluster remove`",
                    members.join(", ")
                ),
            };
            return Err(CtlError::TimedOut {
                what,
                seconds: args.timeout,
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        progress = send_step(cluster, "", false).await?;
    }
    out.line("a new CA signs from now on, the old one is trusted as before; nodes renew their certificates by themselves")?;
    let finish = out.scope.complete("`ctl auth rotate-ca --finish`");
    out.line(format_args!(
        "next: `ctl auth renew` in each context, then {finish} retires the old CA"
    ))
}

async fn send_step(cluster: &Cluster, step: &str, force: bool) -> Result<RotateCaResponse, CtlError> {
    let step = step.to_owned();
    let request = RotateCaRequest { step, force };
    // Steps are idempotent, except a forced BEGIN, which replaces the new CA again.
    let response = match request.step == "BEGIN" && force {
        true => {
            cluster
                .call_once(request, async |mut api, request| api.rotate_ca(request).await)
                .await
        }
        false => {
            cluster
                .call(request, async |mut api, request| api.rotate_ca(request).await)
                .await
        }
    };
    response.map_err(|status| cluster.convert_status(status))
}

fn print_progress(progress: &RotateCaResponse, out: &mut Output) -> Result<(), CtlError> {
    let since = progress
        .since
        .as_ref()
        .map(age::format_timestamp)
        .unwrap_or_default();
    match progress.phase.as_str() {
        "" => return out.line("the cluster has its first CA"),
        FINISHED => out.line(format_args!(
            "the CA was changed; the one before was retired at {since}"
        ))?,
        phase => out.line(format_args!("{phase} since {since}"))?,
    }
    let mut table = Table::new(["WHO", "WAITS-FOR"]);
    let mut rows = |kind: &str, names: &[String], what: &str| {
        for name in names {
            table.row(vec![format!("{kind}/{name}"), what.to_owned()]);
        }
    };
    rows("controller", &progress.members, "the key of the new CA");
    let lost = match progress.phase.as_str() {
        FINISHED => "to join again",
        _ => "its machine: it has to join again once the old CA is retired",
    };
    let live_node_status = match progress.phase.as_str() {
        FINISHED => lost,
        _ => "a certificate of the new CA",
    };
    rows("node", &progress.nodes, live_node_status);
    rows("node", &progress.lost_nodes, lost);
    out.table(&table)
}

/// Prints how to rejoin each node that has no certificate from the new CA.
fn print_rejoin_hints(nodes: &[String], out: &mut Output) -> Result<(), CtlError> {
    for node in nodes {
        out.line(format_args!(
            "node/{node} has to join again: ctl token create --name {node}"
        ))?;
    }
    Ok(())
}
