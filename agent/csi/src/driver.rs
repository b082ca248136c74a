//! A connection to a driver or its registrar.

use std::path::Path;
use std::time::{Duration, SystemTime};

use agent_plugin::Client;
use prost::Message;
use tonic::Code;

use crate::error::CsiError;
use crate::protocol::{
    Capability, NodeGetCapabilitiesResponse, NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse, Unit,
    VolumeUsage,
};

/// A driver's error message is truncated to this length, because it becomes part of events and of a pod's status.
pub(crate) const MESSAGE_CHARS_MAX: usize = 1_000;

/// A volume's usage as its driver reports it.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// The time of the measurement.
    pub time: SystemTime,
    /// The usage in bytes.
    pub bytes: VolumeUsage,
    /// The usage in inodes. Zero for a raw block volume.
    pub inodes: VolumeUsage,
}

/// Each operation has its own connection, so it reaches the process that currently owns the socket.
pub(crate) struct Connection {
    client: Client,
    timeout: Duration,
}

impl Connection {
    pub(crate) fn new(socket: &Path, timeout: Duration) -> Self {
        Self {
            client: Client::new(socket),
            timeout,
        }
    }

    /// Sends a call. `()` stands for a message without fields.
    pub(crate) async fn call<R: Message + Default + 'static>(
        &self,
        path: &'static str,
        request: impl Message + 'static,
    ) -> Result<R, CsiError> {
        let response = self.client.call(path, request, self.timeout).await;
        response.map_err(|status| CsiError::Call {
            method: path.rsplit('/').next().unwrap_or(path),
            code: status.code(),
            message: status.message().chars().take(MESSAGE_CHARS_MAX).collect(),
        })
    }

    /// Sends NodeUnpublishVolume or NodeUnstageVolume. NotFound is a success: unpublishing deletes an inline volume, so a repeated
    /// call does not find it. The caller still checks the mount table.
    pub(crate) async fn undo(
        &self,
        path: &'static str,
        request: impl Message + 'static,
    ) -> Result<(), CsiError> {
        match self.call(path, request).await {
            Err(CsiError::Call {
                code: Code::NotFound, ..
            }) => Ok(()),
            result => result,
        }
    }

    /// The result is not cached, because a driver can be upgraded without registering again.
    pub(crate) async fn capabilities(&self) -> Result<Vec<Capability>, CsiError> {
        let response: NodeGetCapabilitiesResponse = self.call("/csi.v1.Node/NodeGetCapabilities", ()).await?;
        Ok(response
            .capabilities
            .iter()
            .filter_map(|capability| Some(capability.rpc?.r#type()))
            .collect())
    }

    /// Returns `None` if the driver does not report usage.
    pub(crate) async fn measure(
        &self,
        request: NodeGetVolumeStatsRequest,
    ) -> Result<Option<Usage>, CsiError> {
        if !self.capabilities().await?.contains(&Capability::GetVolumeStats) {
            return Ok(None);
        }
        let response: NodeGetVolumeStatsResponse =
            self.call("/csi.v1.Node/NodeGetVolumeStats", request).await?;
        let find = |unit| response.usage.iter().find(|usage| usage.unit() == unit).copied();
        Ok(find(Unit::Bytes).map(|bytes| Usage {
            time: SystemTime::now(),
            bytes,
            inodes: find(Unit::Inodes).unwrap_or_default(),
        }))
    }
}
