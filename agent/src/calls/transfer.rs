//! The calls that copy a volume between nodes, and that fill a volume from a tar archive.

use tonic::Status;

use super::CallAbort;

pub(super) fn refuse() -> Result<(), CallAbort> {
    Err(Status::unimplemented("this agent cannot transfer volumes; upgrade the node").into())
}
