//! Streams a container's log, and resumes the stream if a controller or the agent restarts.

use std::time::{Duration, Instant};

use rpc::v1::{LogChunk, LogsRequest};
use tonic::{Code, Status, Streaming};

use crate::cluster::{Api, Cluster};
use crate::error;

/// How long to retry resuming an interrupted stream. A node reconnects within seconds after its controller fails or its agent restarts.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay between retries.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// An open log.
pub struct LogStream<'c> {
    cluster: &'c Cluster,
    request: LogsRequest,
    chunks: Streaming<LogChunk>,
    /// An older agent sends no resume position. Before the first chunk, resuming from the beginning is always possible.
    is_resumable: bool,
}

impl<'c> LogStream<'c> {
    /// Opens the log.
    pub async fn open(cluster: &'c Cluster, request: LogsRequest) -> Result<Self, Status> {
        let chunks = cluster.call_once(request.clone(), open_stream).await?;
        Ok(Self {
            cluster,
            request,
            chunks,
            is_resumable: true,
        })
    }

    /// Returns the next bytes, which may be none, or `None` at the end of the log.
    pub async fn read(&mut self) -> Result<Option<Vec<u8>>, Status> {
        loop {
            match self.chunks.message().await {
                Ok(Some(chunk)) => {
                    self.is_resumable = !chunk.position.is_empty();
                    if self.is_resumable {
                        self.request.position = chunk.position;
                    }
                    return Ok(Some(chunk.data));
                }
                Ok(None) => return Ok(None),
                // The controller or the agent has stopped or crashed.
                Err(status) if error::is_connection_lost(&status) && self.is_resumable => {
                    self.chunks = resume_stream(self.cluster, &self.request).await?;
                }
                Err(status) => return Err(status),
            }
        }
    }
}

async fn open_stream(
    mut api: Api,
    request: LogsRequest,
) -> Result<tonic::Response<Streaming<LogChunk>>, Status> {
    api.logs(request).await
}

/// Reopens the stream at the last received position, through any controller that reaches the node.
async fn resume_stream(cluster: &Cluster, request: &LogsRequest) -> Result<Streaming<LogChunk>, Status> {
    let began = Instant::now();
    loop {
        let status = match cluster.call(request.clone(), open_stream).await {
            Ok(chunks) => return Ok(chunks),
            Err(status) => status,
        };
        // NotFound is transient too, because an agent that has just started adopts its pods one by one.
        let is_transient = error::is_connection_lost(&status)
            || error::is_older_controller(&status)
            || status.code() == Code::NotFound;
        if !is_transient || began.elapsed() >= RESUME_TIMEOUT {
            return Err(status);
        }
        if error::is_older_controller(&status) {
            cluster.switch_controller();
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
