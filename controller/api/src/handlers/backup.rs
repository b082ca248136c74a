//! The `Backup` and `Restore` calls, which stream the replicated state as snapshot records. The client encrypts the records before it
//! writes them to a disk.

use std::time::Duration;

use admission::refusal::{Reason, from_state_machine, reject, rejection_status};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use host::new_uuid;
use model::{Kind, object};
use proto::Feature;
use proto::state::v1::Restore;
use proto::state::v1::command::Kind as Body;
use proto::v1::Object;
use rpc::v1::backup_part::Part;
use rpc::v1::{BackupEnd, BackupPart, BackupStart, RestoreResponse};
use state::{State, identity};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::{Author, Service, backup_records, blocking};

/// Concurrent backups on one member. Each keeps an old version of the state in memory.
pub(crate) const BACKUPS_MAX: usize = 2;
/// Buffered chunks of one backup. A chunk has 256 KiB, or the size of the largest object.
const PARTS_MAX: usize = 4;
/// The call fails if the client reads or sends no chunk for this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit for a whole backup, so that a slow client cannot keep its slot forever: a gigabyte at 300 KB per second.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// The last part of a restore decodes and validates all parts. In a large cluster that exceeds the timeout of a proposal, so the
/// proposal is retried with the same request id for this long.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause between those retries.
const SWITCH_PAUSE: Duration = Duration::from_secs(1);

impl Service {
    pub(crate) async fn do_backup(&self) -> Result<BoxStream<'static, Result<BackupPart, Status>>, Status> {
        let permit = self.backups.clone().try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "{BACKUPS_MAX} backups are already running on this controller; try again when one has finished"
            ))
        })?;
        let state = self.state().await?.for_backup();
        if state.settings().is_none() {
            return Err(Status::unavailable("the cluster is still being set up"));
        }
        let (start, state) = blocking(move || (backup_records::describe(&state), state)).await?;
        let (parts, reader) = mpsc::channel(PARTS_MAX);
        let mut stopped = self.stopped.clone();
        tokio::spawn(async move {
            let sent = tokio::select! {
                biased;
                _ = stopped.wait_for(|stopped| *stopped) => {
                    Err(Status::unavailable("this controller is stopping: repeat the backup at another controller"))
                }
                sent = tokio::time::timeout(TOTAL_TIMEOUT, stream_backup(start, state, &parts, STALL_TIMEOUT)) => {
                    sent.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out before the client read the whole backup")))
                }
            };
            if let Err(status) = sent {
                tracing::warn!(%status, "a backup did not complete");
                // If the buffer is full, the client detects the failure by the missing `end`.
                drop(parts.try_send(Err(status)));
            }
            drop::<OwnedSemaphorePermit>(permit);
        });
        Ok(ReceiverStream::new(reader).boxed())
    }

    pub(crate) async fn do_restore(
        &self,
        mut input: Streaming<BackupPart>,
        by: &Author,
    ) -> Result<RestoreResponse, Status> {
        let Some(Part::Start(start)) = receive_part(&mut input).await? else {
            return Err(Status::invalid_argument(
                "the first message of a restore must be `start`",
            ));
        };
        // An early check, before the client sends much data. Each part is checked again when it is applied.
        let state = self.state().await?;
        if start.schema_level > state.level() {
            return Err(Status::failed_precondition(format!(
                "the backup needs schema level {}, but the cluster is at level {}: finish the upgrade; `ctl cluster members` shows the controllers that are older or hold the level",
                start.schema_level,
                state.level()
            )));
        }
        if let Some(message) = state.restore_obstacle() {
            return Err(reject(Reason::Conflict, message));
        }
        let id = new_uuid();
        tracing::info!(
            id,
            cluster = start.cluster_id,
            revision = start.revision,
            "starting a restore"
        );
        let restored = self.restore_parts(&id, &start, &mut input, by).await;
        if restored.is_err() {
            let abandon = Restore {
                id: id.clone(),
                abandon: true,
                ..Default::default()
            };
            // Leftover parts are dropped after ten minutes, or by the next restore.
            if let Err(cause) = self.propose_part(abandon, by).await {
                tracing::warn!(id, %cause, "cannot discard the staged parts of a failed restore");
            }
        }
        let volume_restores = restored?;
        let state = self.state().await?;
        let (counts, state) = blocking(move || (backup_records::count(&state), state)).await?;
        tracing::info!(id, revision = state.revision(), "the cluster was restored");
        Ok(RestoreResponse {
            revision: state.revision(),
            counts,
            volume_restores,
        })
    }

    /// Proposes the parts in order. The last part replaces the state. Returns the VolumeRestores that it has created.
    async fn restore_parts(
        &self,
        id: &str,
        start: &BackupStart,
        input: &mut Streaming<BackupPart>,
        by: &Author,
    ) -> Result<Vec<Object>, Status> {
        let mut part = 0;
        loop {
            let restore = |records, last| Restore {
                id: id.to_owned(),
                part,
                records,
                last,
                ..Restore::default()
            };
            match receive_part(input).await? {
                Some(Part::Records(mut records)) => {
                    if part == 0 {
                        records = backup_records::restore_level(records, start);
                    }
                    self.propose_part(restore(records, false), by).await?;
                }
                Some(Part::End(end)) if end.parts == part => {
                    let mut last = restore(Vec::new(), true);
                    if self.state().await?.supports(Feature::VolumeLineage) {
                        last.volume_restores = prepare_volume_restores(id, end.volume_restores)?;
                    }
                    let created = last.volume_restores.clone();
                    return self.propose_part(last, by).await.map(|()| created);
                }
                Some(Part::End(BackupEnd { parts, .. })) => {
                    let message = format!("received {part} parts of the backup, expected {parts}");
                    return Err(Status::invalid_argument(message));
                }
                Some(Part::Start(_)) => {
                    return Err(Status::invalid_argument(
                        "a restore must have only one `start` message",
                    ));
                }
                None => {
                    return Err(Status::aborted(
                        "the client closed the stream before the end of the backup",
                    ));
                }
            }
            part += 1;
        }
    }

    async fn propose_part(&self, restore: Restore, by: &Author) -> Result<(), Status> {
        // A retry has the same request id, and so gets the first reply.
        let request = match restore.abandon {
            true => format!("{}/abandon", restore.id),
            false => format!("{}/{}", restore.id, restore.part),
        };
        let deadline = Instant::now()
            + if restore.last {
                SWITCH_TIMEOUT
            } else {
                Duration::ZERO
            };
        let mut stopped = self.stopped.clone();
        loop {
            let body = Body::Restore(restore.clone());
            match self.propose(by, request.clone(), body).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(refusal)) => return Err(rejection_status(vec![from_state_machine(0, &refusal)])),
                Err(status) if status.code() == Code::Unavailable && Instant::now() < deadline => {
                    tracing::info!(%status, "waiting for the last step of a restore");
                }
                Err(status) => return Err(status),
            }
            tokio::select! {
                biased;
                _ = stopped.wait_for(|stopped| *stopped) => {
                    return Err(Status::unavailable("this controller is stopping, and the restore may still complete"));
                }
                () = tokio::time::sleep(SWITCH_PAUSE) => {}
            }
        }
    }
}

/// Names and validates new VolumeRestores. Like the restored objects, they pass no webhook, because its pods cannot run yet.
fn prepare_volume_restores(id: &str, mut restores: Vec<Object>) -> Result<Vec<Object>, Status> {
    for (index, restore) in restores.iter_mut().enumerate() {
        if object::try_kind(restore) != Some(Kind::VolumeRestore) {
            return Err(Status::invalid_argument(format!(
                "volumeRestores[{index}] is not a VolumeRestore"
            )));
        }
        let meta = object::meta_mut(restore);
        (meta.name, meta.uid) = identity::name_and_uid(&meta.generate_name, &[id, &index.to_string()]);
        object::set_type_meta(restore);
        model::default::apply_defaults(restore);
        if let Some(error) = model::validate::object(restore).first() {
            let message = format!("volumeRestores[{index}].{}: {}", error.path, error.message);
            return Err(Status::invalid_argument(message));
        }
    }
    Ok(restores)
}

/// Returns the next message, or `None` at the end of the stream. Fails if the client stalls.
async fn receive_part(input: &mut Streaming<BackupPart>) -> Result<Option<Part>, Status> {
    let message = tokio::time::timeout(STALL_TIMEOUT, input.message()).await;
    let message = message
        .map_err(|_| Status::deadline_exceeded("timed out waiting for the next part of the backup"))??;
    match message {
        Some(BackupPart { part: Some(part) }) => Ok(Some(part)),
        Some(BackupPart { part: None }) => Err(Status::invalid_argument("the backup contains an empty part")),
        None => Ok(None),
    }
}

type PartSender = mpsc::Sender<Result<BackupPart, Status>>;

/// Streams the state. Each chunk is encoded only when the buffer has space.
async fn stream_backup(
    start: BackupStart,
    state: State,
    parts: &PartSender,
    stall: Duration,
) -> Result<(), Status> {
    let send_part = async |part| {
        let part = Ok(BackupPart { part: Some(part) });
        match parts.send_timeout(part, stall).await {
            Ok(()) => Ok(()),
            Err(mpsc::error::SendTimeoutError::Closed(_)) => {
                Err(Status::cancelled("the client disconnected"))
            }
            Err(mpsc::error::SendTimeoutError::Timeout(_)) => {
                Err(Status::deadline_exceeded("the backup was read too slowly"))
            }
        }
    };
    send_part(Part::Start(start)).await?;
    let mut chunks = blocking(move || backup_records::encode(&state)).await?;
    let mut count = 0;
    loop {
        let encoding = blocking(move || {
            let chunk = chunks.next();
            (chunks, chunk)
        });
        let (rest, chunk) = encoding.await?;
        let Some(chunk) = chunk else {
            return send_part(Part::End(BackupEnd {
                parts: count,
                ..BackupEnd::default()
            }))
            .await;
        };
        send_part(Part::Records(chunk)).await?;
        chunks = rest;
        count += 1;
    }
}

#[cfg(test)]
mod tests {
    mod integration;

    use super::*;

    fn state() -> State {
        let mut state = State::new();
        let settings = proto::state::v1::ClusterSettings {
            cluster_id: "c".to_owned(),
            pod_cidr: "10.244.0.0/16".to_owned(),
            ..Default::default()
        };
        let command = proto::state::v1::Command {
            kind: Some(Body::Settings(settings)),
            ..Default::default()
        };
        assert!(state.apply(&command).is_applied());
        state
    }

    #[tokio::test]
    async fn backup_stream_has_start_records_and_end() {
        let (parts, mut reader) = mpsc::channel(PARTS_MAX);
        let sent = state();
        let sending = tokio::spawn({
            let sent = sent.clone();
            async move { stream_backup(BackupStart::default(), sent, &parts, STALL_TIMEOUT).await }
        });
        let mut records = Vec::new();
        let mut count = 0;
        while let Some(part) = reader.recv().await {
            count += 1;
            match part.unwrap().part.unwrap() {
                Part::Start(_) => assert_eq!(count, 1),
                Part::Records(chunk) => records.push(chunk),
                Part::End(end) => assert_eq!(end.parts, records.len() as u64),
            }
        }
        sending.await.unwrap().unwrap();
        assert_eq!(count, records.len() + 2);
        let read = State::decode(&records).unwrap();
        assert!(read.encode().eq(sent.encode()));
    }

    #[tokio::test]
    async fn stalled_reader_times_out() {
        let (parts, _reader) = mpsc::channel(1);
        let stall = Duration::from_millis(10);
        let dropped = stream_backup(BackupStart::default(), state(), &parts, stall).await;
        assert_eq!(dropped.unwrap_err().code(), Code::DeadlineExceeded);
    }

    #[tokio::test]
    async fn disconnect_cancels_the_backup() {
        let (parts, reader) = mpsc::channel(1);
        drop(reader);
        let ended = stream_backup(BackupStart::default(), state(), &parts, STALL_TIMEOUT).await;
        assert_eq!(ended.unwrap_err().code(), Code::Cancelled);
    }
}
