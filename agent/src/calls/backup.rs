//! The call for a backup job.

use rpc::v1::BackupJob;
use tonic::Status;

use super::CallAbort;

pub(super) fn run(_job: BackupJob) -> Result<(), CallAbort> {
    Err(Status::unimplemented("this agent does not support volume backups; upgrade the node").into())
}
