//! `ctl cluster lease`: shows or changes the node lease.

use base::duration;
use proto::LEASE_RANGE_MS;
use rpc::v1::{MembersRequest, SetNodeLeaseRequest};
use tonic::{Code, Status};

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;

#[derive(clap::Args)]
pub(super) struct LeaseArgs {
    /// The new lease, from 3s to 3m. A node gets it with its next heartbeat; an agent below schema level 21 gets a longer lease only when
    /// it reconnects
    #[arg(value_name = "DURATION", value_parser = parse_lease_ms)]
    lease_ms: Option<u32>,
}

/// Runs `ctl cluster lease`.
pub(super) async fn run(args: LeaseArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let Some(lease_ms) = args.lease_ms else {
        return show(cluster, out).await;
    };
    cluster
        .call(SetNodeLeaseRequest { lease_ms }, async |mut api, request| {
            api.set_node_lease(request).await
        })
        .await
        .map_err(|status| match status.code() {
            Code::Unimplemented => old_controller_error(cluster),
            _ => cluster.convert_status(status),
        })?;
    out.line(format_args!("node lease set to {}", format_lease(lease_ms)))
}

async fn show(cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let response = cluster
        .call(MembersRequest {}, async |mut api, request| {
            api.members(request).await
        })
        .await
        .map_err(|status| cluster.convert_status(status))?;
    if response.lease_ms == 0 {
        return Err(old_controller_error(cluster));
    }
    out.line(format_args!("{}", format_lease(response.lease_ms)))?;
    if response.previous_lease_ms != 0 {
        let previous = format_lease(response.previous_lease_ms);
        out.note(format!("nodes may still hold the previous lease of {previous}"));
    }
    Ok(())
}

fn old_controller_error(cluster: &Cluster) -> CtlError {
    let message = "this controller can neither show nor change the node lease; upgrade all controllers first";
    cluster.convert_status(Status::failed_precondition(message))
}

fn format_lease(lease_ms: u32) -> String {
    format!("{}s", f64::from(lease_ms) / 1000.0)
}

fn parse_lease_ms(text: &str) -> Result<u32, String> {
    let lease_ms = duration::parse_go(text).and_then(|nanos| u32::try_from(nanos / 1_000_000).ok());
    lease_ms.filter(|it| LEASE_RANGE_MS.contains(it)).ok_or_else(|| {
        let (shortest, longest) = LEASE_RANGE_MS.into_inner();
        format!(
            "expected a duration from {} to {}",
            format_lease(shortest),
            format_lease(longest)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_needs_a_unit_and_must_be_in_range() {
        for (text, shown) in [
            ("3s", "3s"),
            ("4567ms", "4.567s"),
            ("4.5s", "4.5s"),
            ("3m", "180s"),
        ] {
            assert_eq!(format_lease(parse_lease_ms(text).unwrap()), shown);
        }
        for text in ["", "0", "6000", "2999ms", "181s", "-6s", "4294973296ms", "soon"] {
            assert_eq!(
                parse_lease_ms(text).unwrap_err(),
                "expected a duration from 3s to 180s"
            );
        }
    }
}
