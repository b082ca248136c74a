//! The calls that copy a volume between nodes, and that fill a volume from a tar archive.

mod link;

use std::cell::Cell;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use agent_transfer::archive::{self, ArchiveError};
use agent_transfer::copy::{self, CopyError, Pass, Target};
use base::error_chain;
use rpc::v1::{ReceiveVolume, SendVolume, StagedVolume};
use tonic::Status;

use self::link::{FRAME_BYTES_MAX, FrameReader, Link, run};
use super::{CallAbort, FromClient, ToClient};
use crate::pod::NodeContext;
use crate::volumes::{Resume, Staging};

/// Runs the source's side of a pass.
pub(super) async fn send(
    node: &Arc<NodeContext>,
    request: SendVolume,
    up: &ToClient,
    down: &mut FromClient,
) -> Result<(), CallAbort> {
    let (node, volume) = (node.clone(), request.volume.unwrap_or_default());
    let work = move |mut link: Link| {
        let reader = node.volumes.open_for_reading(&node.ledger, &volume)?;
        link.stop_with(reader.job().cancellation());
        let mut pass = Pass::Live;
        if request.final_pass {
            let is_cancelled = || link.progress.check().is_err();
            node.volumes
                .fence(&volume.uid, request.held_since, is_cancelled)?;
            pass = Pass::Final;
        } else {
            link.total_bytes
                .store(node.volumes.estimate_bytes(&volume.uid), Relaxed);
        }
        let total_bytes = link.total_bytes.load(Relaxed);
        let (input, output) = (&mut link.input, &mut link.output);
        copy::send(reader.root(), pass, total_bytes, input, output, &link.progress).map_err(copy_status)?;
        Ok(Vec::new())
    };
    run(Box::new(work), up, down).await
}

/// Runs the target's side of a pass.
pub(super) async fn receive(
    node: &Arc<NodeContext>,
    request: ReceiveVolume,
    up: &ToClient,
    down: &mut FromClient,
) -> Result<(), CallAbort> {
    let (node, volume) = (node.clone(), request.volume.unwrap_or_default());
    let work = move |mut link: Link| {
        let Some(staging) = node.volumes.stage(&node.ledger, &volume, Resume::Yes)? else {
            return Ok(Vec::new());
        };
        link.stop_with(staging.job().cancellation());
        let progress = link.progress.clone();
        receive_pass(&node, &staging, link)?;
        if request.final_pass {
            Target::remove_index(staging.directory()).map_err(copy_status)?;
            staging.commit(&node.ledger)?;
            node.volumes.record_size(&volume.uid, progress.counts().bytes);
        }
        Ok(Vec::new())
    };
    run(Box::new(work), up, down).await
}

/// Fills a new volume from an archive, and commits it.
pub(super) async fn import(
    node: &Arc<NodeContext>,
    volume: StagedVolume,
    up: &ToClient,
    down: &mut FromClient,
) -> Result<(), CallAbort> {
    let node = node.clone();
    let work = move |mut link: Link| {
        let staging = node.volumes.stage(&node.ledger, &volume, Resume::No)?;
        let staging = staging.ok_or_else(|| Status::already_exists("the volume to import into exists"))?;
        link.stop_with(staging.job().cancellation());
        let warnings = guard_space(&node, &staging, link.input, |input| {
            archive::unpack(input, staging.root(), &link.progress).map_err(archive_status)
        })?;
        staging.commit(&node.ledger)?;
        node.volumes
            .record_size(&volume.uid, link.progress.counts().bytes);
        Ok(warnings)
    };
    run(Box::new(work), up, down).await
}

fn receive_pass(node: &NodeContext, staging: &Staging, link: Link) -> Result<(), Status> {
    let failed = |error: io::Error| Status::internal(format!("failed to start a pass: {error}"));
    let (mut output, progress, stop) = (link.output, link.progress, staging.job().cancellation());
    let root = staging.root().try_clone_to_owned().map_err(failed)?;
    let (target, index) = Target::open(root, staging.directory(), &progress).map_err(copy_status)?;
    // The source responds while it reads the index. The thread exits at the latest when the call ends.
    let send_index = move || {
        if let Err(error) = io::copy(
            &mut io::BufReader::with_capacity(FRAME_BYTES_MAX, index),
            &mut output,
        ) {
            tracing::debug!(%error, "failed to send the index of a volume");
            stop.cancel();
        }
    };
    std::thread::Builder::new().spawn(send_index).map_err(failed)?;
    let shortage = Cell::new(None);
    let available = || {
        staging.spare_bytes(&node.settings).unwrap_or_else(|error| {
            shortage.set(Some(error));
            0
        })
    };
    let mut input = link.input;
    match (target.receive(&mut input, &available, &progress), shortage.take()) {
        (Err(error), Some(cause)) if error.is_out_of_space() => Err(cause.into()),
        (received, _) => received.map_err(copy_status),
    }
}

/// Runs `write` with an input that fails when the node's disk is nearly full.
fn guard_space<T>(
    node: &NodeContext,
    staging: &Staging,
    mut input: FrameReader,
    write: impl FnOnce(&mut dyn Read) -> Result<T, Status>,
) -> Result<T, Status> {
    struct Guarded<'a>(&'a mut dyn FnMut(&mut [u8]) -> io::Result<usize>);
    impl Read for Guarded<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            (self.0)(buffer)
        }
    }
    let mut shortage = None;
    let written = write(&mut Guarded(&mut |buffer| {
        if input.is_between_frames()
            && let Err(error) = staging.spare_bytes(&node.settings)
        {
            shortage = Some(error);
            return Err(io::ErrorKind::StorageFull.into());
        }
        input.read(buffer)
    }));
    shortage.map_or(written, |error| Err(error.into()))
}

/// ABORTED and UNAVAILABLE make the controller repeat the pass.
fn copy_status(error: CopyError) -> Status {
    let message = error_chain(&error);
    match error {
        _ if error.is_out_of_space() => out_of_space(&message),
        CopyError::Cancelled(_) | CopyError::Damaged { .. } | CopyError::SpaceFreed => {
            Status::aborted(message)
        }
        CopyError::Stream(_) => Status::unavailable(message),
        CopyError::Mismatch { .. } => Status::data_loss(message),
        CopyError::Tree(_)
        | CopyError::Index(_)
        | CopyError::Version { .. }
        | CopyError::TooLarge { .. }
        | CopyError::NoSpace => Status::failed_precondition(message),
    }
}

fn archive_status(error: ArchiveError) -> Status {
    let message = error_chain(&error);
    match error {
        ArchiveError::Tree(error) if error.is_out_of_space() => out_of_space(&message),
        ArchiveError::Cancelled(_) | ArchiveError::Read(_) => Status::aborted(message),
        ArchiveError::Tree(_)
        | ArchiveError::Empty
        | ArchiveError::Truncated { .. }
        | ArchiveError::Invalid { .. }
        | ArchiveError::Compression { .. } => Status::invalid_argument(message),
    }
}

fn out_of_space(message: &str) -> Status {
    Status::resource_exhausted(format!(
        "{message}; free space on the node or choose another one, or request more storage in the claim"
    ))
}
