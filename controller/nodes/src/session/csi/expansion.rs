//! The node's part of a volume expansion. The resizer enlarges the PersistentVolume, and then either completes the claim's status or
//! marks the claim for the node (Kubernetes, pkg/volume/util/operationexecutor/node_expander.go).

use model::kinds::persistent_volume_claim::{STORAGE, requested_bytes};
use model::quantity;
use proto::Timestamp;
use proto::v1::{Condition, PersistentVolumeClaim};
use rpc::v1::ExpansionReport;
use state::State;
use state::fields::conditions;
use state::kinds::storage::capacity_bytes;
use tonic::Status;

use super::view::{BoundClaim, CsiSource, find_volume};

const RESIZING: &str = "Resizing";
const NODE_PENDING: &str = "FileSystemResizePending";
const NODE_ERROR: &str = "NodeResizeError";
const RESIZE_CONDITIONS: [&str; 4] = [RESIZING, NODE_PENDING, NODE_ERROR, "ControllerResizeError"];
const NODE_IN_PROGRESS: &str = "NodeResizeInProgress";
const NODE_INFEASIBLE: &str = "NodeResizeInfeasible";
/// The resizer's annotation for a claim whose driver needs no NodeExpandVolume.
const NOT_REQUIRED_ANNOTATION: &str = "volume.kubernetes.io/node-expansion-not-required";
/// A driver's error message is cut to this length.
const FAILURE_BYTES_MAX: usize = 1024;

/// The progress of an expansion whose PersistentVolume has grown.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Expansion {
    AtResizer,
    AtNode,
    Finished,
}

pub(super) fn progress(bound: &BoundClaim<'_>) -> Expansion {
    let Some(status) = &bound.claim.status else {
        return Expansion::Finished;
    };
    let size = status
        .capacity
        .get(STORAGE)
        .and_then(|size| quantity::from_proto(size).ok());
    let has_grown = size.is_some_and(|size| size.bytes() < capacity_bytes(bound.volume));
    match status
        .allocated_resource_statuses
        .get(STORAGE)
        .map(String::as_str)
    {
        Some("NodeResizePending" | NODE_IN_PROGRESS) => Expansion::AtNode,
        Some("ControllerResizeInProgress" | NODE_INFEASIBLE) if has_grown => Expansion::AtResizer,
        // Older resizers write only conditions.
        None if conditions::is_true(&status.conditions, NODE_PENDING) => Expansion::AtNode,
        None if has_grown && conditions::is_true(&status.conditions, RESIZING) => Expansion::AtResizer,
        Some(_) | None => Expansion::Finished,
    }
}

/// Whether every node must expand its own mount, although the first one completes the claim's status (runPreCheck).
pub(super) fn applies_to_every_node(claim: &PersistentVolumeClaim) -> bool {
    let mut modes = claim.spec.iter().flat_map(|spec| &spec.access_modes);
    let meta = claim.metadata.as_ref();
    modes.any(|mode| mode == "ReadWriteMany")
        && meta.is_none_or(|meta| !meta.annotations.contains_key(NOT_REQUIRED_ANNOTATION))
}

/// Returns the claim with its new status, or `None` if the report changes nothing. The size comes from the PersistentVolume, so a node
/// cannot invent one.
pub(super) fn updated_claim(
    state: &State,
    node: &str,
    report: &ExpansionReport,
    now: &Timestamp,
) -> Result<Option<PersistentVolumeClaim>, Status> {
    let (_, CsiSource::Claim(bound)) = find_volume(state, node, &report.volume.clone().unwrap_or_default())?
    else {
        return Err(Status::invalid_argument("an inline volume cannot be expanded"));
    };
    if progress(&bound) != Expansion::AtNode || report.bytes != capacity_bytes(bound.volume) {
        return Ok(None);
    }
    let mut claim = bound.claim.clone();
    let status = claim.status.get_or_insert_default();
    if let Some(failure) = &report.failure {
        let condition = Condition {
            r#type: NODE_ERROR.to_owned(),
            status: "True".to_owned(),
            message: failure[..failure.floor_char_boundary(FAILURE_BYTES_MAX)].to_owned(),
            ..Condition::default()
        };
        status.conditions = conditions::merge(&status.conditions, &[condition], now);
        if let Some(step) = status.allocated_resource_statuses.get_mut(STORAGE) {
            // The resizer considers a lowered request only after the node has given up (markExpansionInfeasibleOnFailure).
            *step = match is_request_lowered(bound.claim) {
                true => NODE_INFEASIBLE.to_owned(),
                false => NODE_IN_PROGRESS.to_owned(),
            };
        }
    } else {
        status
            .capacity
            .extend(bound.volume.spec.iter().flat_map(|spec| spec.capacity.clone()));
        status.allocated_resource_statuses.remove(STORAGE);
        status
            .conditions
            .retain(|it| !RESIZE_CONDITIONS.contains(&it.r#type.as_str()));
    }
    Ok((claim != *bound.claim).then_some(claim))
}

/// Whether the claim requests less than the size of the current attempt.
fn is_request_lowered(claim: &PersistentVolumeClaim) -> bool {
    let status = claim.status.as_ref();
    let allocated = status.and_then(|it| quantity::from_proto(it.allocated_resources.get(STORAGE)?).ok());
    let sizes = claim.spec.as_ref().and_then(requested_bytes).zip(allocated);
    sizes.is_some_and(|(requested, allocated)| requested < allocated.bytes())
}
