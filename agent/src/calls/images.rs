//! Imports an image archive from a client, and lists the node's images.

use std::io::Write;
use std::sync::Arc;

use base::error_chain;
use proto::Timestamp;
use rpc::v1::import_input::Input;
use rpc::v1::{ImageInfo, ImportProgress, ImportStart, NodeImages, carry_down, carry_up};
use tonic::Status;

use super::{CallAbort, FromClient, ToClient};
use crate::pod::NodeContext;
use agent_image::{Image, ImportError, RootfsDefaults};

/// Largest archive. The client gets an error beyond it.
const ARCHIVE_BYTES_MAX: u64 = 64 << 30;
/// Bytes that are buffered before a write, because each write is a task on another thread.
const WRITE_BYTES: usize = 1 << 20;

/// Imports an archive into the store. An incomplete archive is discarded.
pub(super) async fn import(
    node: &Arc<NodeContext>,
    start: ImportStart,
    up: &ToClient,
    down: &mut FromClient,
) -> Result<(), CallAbort> {
    let result = match receive_archive(node, up, down).await {
        Ok(spool) => {
            send_progress(node, up, "unpacking", String::new(), Vec::new()).await?;
            let (store, reference) = (node.images.clone(), start.reference);
            let work = move || {
                let name = Some(&*reference).filter(|name| !name.is_empty());
                // As with `docker import`, the default command is an interactive shell.
                let defaults = RootfsDefaults {
                    cmd: vec!["/bin/sh".to_owned()],
                };
                store.import(&spool.file, name, &defaults)
            };
            let done = tokio::task::spawn_blocking(work).await;
            done.map_err(|error| Status::internal(format!("a task of the agent failed: {error}")))?
                .map_err(|error| import_failed(&error))
        }
        Err(CallAbort::Failed(status)) => Err(status.message().to_owned()),
        Err(CallAbort::Disconnected) => return Err(CallAbort::Disconnected),
    };
    match result {
        Ok(images) => {
            let references: Vec<String> = images.into_iter().map(|image| image.reference).collect();
            tracing::info!(?references, "images were imported");
            send_progress(node, up, "done", String::new(), references).await
        }
        Err(message) => {
            tracing::info!(message, "an import failed");
            send_progress(node, up, "failed", message, Vec::new()).await
        }
    }
}

fn import_failed(error: &ImportError) -> String {
    error_chain(error)
}

async fn receive_archive(
    node: &Arc<NodeContext>,
    up: &ToClient,
    down: &mut FromClient,
) -> Result<agent_image::Spool, CallAbort> {
    let failed = |error: String| {
        CallAbort::Failed(Status::unavailable(format!(
            "failed to store the archive: {error}"
        )))
    };
    let mut spool = node.images.spool().map_err(|error| failed(error_chain(&error)))?;
    send_progress(node, up, "receiving", String::new(), Vec::new()).await?;
    let mut bytes: u64 = 0;
    let mut gathered = Vec::new();
    loop {
        let frame = tokio::select! {
            frame = down.next() => frame?,
            () = up.closed() => return Err(CallAbort::Disconnected),
        };
        let last = frame.is_none();
        match frame {
            None => {}
            Some(carry_down::Frame::ImportImage(input)) => match input.input {
                Some(Input::Data(data)) => {
                    bytes += data.len() as u64;
                    gathered.extend_from_slice(&data);
                }
                Some(Input::Start(_)) | None => {}
            },
            Some(_) => {
                return Err(Status::invalid_argument("unexpected frame type in an image import").into());
            }
        }
        if bytes > ARCHIVE_BYTES_MAX {
            let message = format!("the archive has more than {} GiB", ARCHIVE_BYTES_MAX >> 30);
            return Err(Status::resource_exhausted(message).into());
        }
        if gathered.len() >= WRITE_BYTES || (last && !gathered.is_empty()) {
            let piece = std::mem::take(&mut gathered);
            let written = tokio::task::spawn_blocking(move || {
                let mut spool = spool;
                spool.file.write_all(&piece).map(|()| spool)
            });
            let written = written.await.map_err(|error| failed(error.to_string()))?;
            spool = written.map_err(|error| failed(error.to_string()))?;
        }
        if last {
            return Ok(spool);
        }
    }
}

async fn send_progress(
    node: &NodeContext,
    up: &ToClient,
    state: &str,
    message: String,
    references: Vec<String>,
) -> Result<(), CallAbort> {
    let step = ImportProgress {
        node: node.name.clone(),
        state: state.to_owned(),
        message,
        references,
    };
    up.send(carry_up::Frame::ImportImage(step)).await
}

/// Sends the list of the node's images.
pub(super) async fn list(node: &Arc<NodeContext>, up: &ToClient) -> Result<(), CallAbort> {
    let store = node.images.clone();
    let listed = tokio::task::spawn_blocking(move || store.list()).await;
    let listed = listed.map_err(|error| Status::internal(format!("a task of the agent failed: {error}")))?;
    let answer = match listed {
        Ok(images) => NodeImages {
            node: node.name.clone(),
            error: String::new(),
            images: images.into_iter().map(image_info).collect(),
        },
        Err(error) => NodeImages {
            node: node.name.clone(),
            error: error_chain(&error),
            images: Vec::new(),
        },
    };
    up.send(carry_up::Frame::Images(answer)).await
}

fn image_info(image: Image) -> ImageInfo {
    ImageInfo {
        reference: image.reference,
        digest: image.digest,
        size_bytes: image.size_bytes,
        created: Some(Timestamp {
            seconds: image.created_ms.div_euclid(1000),
            nanos: (image.created_ms.rem_euclid(1000) * 1_000_000) as i32, // below 1,000,000,000
        }),
    }
}
