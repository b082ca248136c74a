//! The calls that an agent makes for CSI volumes. Each call reads the newest state, and affects only the caller's node and its pods.
//!
//! - `report` validates a node's drivers and the volumes that it uses. Pure.
//! - `topology` limits the labels that a node can add to itself. Pure.
//! - `view` collects the objects and credentials for one volume of a pod. Pure.
//! - `expansion` derives a claim's status from the result of NodeExpandVolume. Pure.

mod downgrade;
mod expansion;
mod report;
mod topology;
mod view;

use host::clock;
use leader::Write;
use model::object;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{CsiReport, Put, Transaction, command};
use rpc::v1::{CsiReportResponse, ExpansionReport};
use state::record::timestamp;
use tonic::Status;

pub(super) use self::downgrade::check_downgrade;
pub(super) use self::view::{describe_volume, resolve_claims};
use super::{SessionContext, dispatch, read_state};
use crate::events;

/// Commits a report of the node `name`, or returns the sequence number that the report needs.
pub(super) async fn commit_report(
    context: &SessionContext,
    name: &str,
    mut report: CsiReport,
) -> Result<CsiReportResponse, Status> {
    let state = read_state(&context.node).await?;
    report::remove_foreign_volumes(&mut report, &state, name);
    let node = state.node(name).cloned();
    let update_period_seconds = report::update_periods(&report, &state);
    let node = node.ok_or_else(|| dispatch::node_deleted_error(name))?;
    let sequence = node.status.as_ref().map_or(0, |status| status.csi_reports);
    if report.sequence != sequence {
        return Ok(CsiReportResponse {
            sequence,
            ..CsiReportResponse::default()
        });
    }
    let mut refused_drivers = report::restrict(&mut report, &node);
    refused_drivers.extend(topology::remove_unapproved_drivers(&mut report, &state));
    drop(state);
    commit(context, Write::unconditional([Op::ReportCsi(report)])).await?;
    let node = object::from(node);
    for (driver, reason) in &refused_drivers {
        let message = format!("the CSI driver {driver} is not registered: {reason}");
        let event = events::about(
            &node,
            "Warning",
            "CSIDriverRefused",
            message,
            "node-controller",
            clock::now_ms(),
        );
        context.events.record(vec![event]);
    }
    Ok(CsiReportResponse {
        committed: true,
        sequence: sequence + 1,
        refused_drivers,
        update_period_seconds,
    })
}

/// Records the result of an expansion on the node `name`. A repeated or outdated report changes nothing.
pub(super) async fn commit_expansion(
    context: &SessionContext,
    name: &str,
    report: &ExpansionReport,
) -> Result<(), Status> {
    let state = read_state(&context.node).await?;
    let claim = expansion::updated_claim(&state, name, report, &timestamp(clock::now_ms()))?;
    drop(state); // a live clone forces the state machine to copy on write
    let Some(claim) = claim else { return Ok(()) };
    let write = Write::new(object::from(claim), |it| {
        Op::WriteStatus(Put { object: Some(it) })
    });
    commit(context, write.into()).await
}

async fn commit(context: &SessionContext, transaction: Transaction) -> Result<(), Status> {
    let result = context
        .node
        .execute(command::Kind::Transaction(transaction))
        .await;
    result.map_err(|cause| Status::unavailable(cause.to_string()))
}

#[cfg(test)]
mod tests;
