//! Connections to the other members. They use mTLS with each member's server name, and are opened at first use.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use http::{Request, Response};
use identity::MemberId;
use identity::principal::member_server_name;
use rpc::tls::TlsError;
use rustls::ClientConfig;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use crate::generation::SUPERSEDED;
use crate::types::Member;

/// The purpose of a connection. Each lane has its own connection, so that bulk data cannot delay a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    /// The log, and votes.
    Log,
    /// Heartbeats only.
    Heartbeat,
    /// Snapshots.
    Snapshot,
    /// Forwarded calls.
    Calls,
}

/// A gRPC channel to another member.
pub type Channel = BoxCloneSyncService<Request<Body>, Response<Body>, Status>;

/// How members are reached: over mTLS, or over a simulated network.
pub trait Transport: Send + Sync + 'static {
    /// Returns a channel to a member, which connects at first use.
    fn channel(&self, id: MemberId, member: &Member, lane: Lane) -> Result<Channel, TlsError>;
}

/// Channels to members.
#[derive(Clone)]
pub struct Peers {
    transport: Arc<dyn Transport>,
    known: Arc<Mutex<HashMap<MemberId, PeerChannels>>>,
    /// Cancelled when a response has the header [`SUPERSEDED`].
    superseded: CancellationToken,
}

struct PeerChannels {
    member: Member,
    channels: HashMap<Lane, Channel>,
}

impl Peers {
    /// Creates the set without any connection.
    pub fn new(transport: impl Transport) -> Self {
        Self {
            transport: Arc::new(transport),
            known: Arc::default(),
            superseded: CancellationToken::new(),
        }
    }

    /// Whether a member has reported that the cluster was recovered without the caller.
    pub fn is_superseded(&self) -> bool {
        self.superseded.is_cancelled()
    }

    /// Resolves when [`Self::is_superseded`] becomes true.
    pub(crate) async fn superseded(&self) {
        self.superseded.cancelled().await;
    }

    fn lock_channels(&self) -> MutexGuard<'_, HashMap<MemberId, PeerChannels>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a member's address for later calls.
    pub fn set_address(&self, id: MemberId, member: &Member) {
        let mut entries = self.lock_channels();
        if entries.get(&id).is_none_or(|there| there.member != *member) {
            let (member, channels) = (member.clone(), HashMap::new());
            entries.insert(id, PeerChannels { member, channels });
        }
    }

    /// Returns the channel to a member, or `None` if the member is unknown.
    pub fn channel(&self, id: MemberId, lane: Lane) -> Option<Result<Channel, TlsError>> {
        let mut entries = self.lock_channels();
        let PeerChannels { member, channels } = entries.get_mut(&id)?;
        if let Some(channel) = channels.get(&lane) {
            return Some(Ok(channel.clone()));
        }
        let channel_result = self.transport.channel(id, member, lane);
        Some(channel_result.inspect(|channel| {
            channels.insert(lane, channel.clone());
        }))
    }

    /// Returns a channel with a connection of its own, which closes after the channel's last call.
    pub fn dedicated_channel(&self, id: MemberId, member: &Member) -> Result<Channel, TlsError> {
        self.transport.channel(id, member, Lane::Calls)
    }

    /// Makes later calls open new connections, which present the current certificate. Open calls continue.
    pub fn reset_channels(&self) {
        for entries in self.lock_channels().values_mut() {
            entries.channels.clear();
        }
    }

    /// Forgets a member that was removed.
    pub fn forget(&self, id: MemberId) {
        self.lock_channels().remove(&id);
    }
}

/// Uses mTLS with this client configuration.
impl From<ClientConfig> for Peers {
    fn from(tls: ClientConfig) -> Self {
        let superseded = CancellationToken::new();
        let transport = Tls {
            config: Arc::new(tls),
            runtime: Handle::current(),
            superseded: superseded.clone(),
        };
        Self {
            superseded,
            ..Self::new(transport)
        }
    }
}

/// The transport over mTLS.
struct Tls {
    config: Arc<ClientConfig>,
    /// Runs all connections, whichever thread opens them.
    runtime: Handle,
    superseded: CancellationToken,
}

impl Transport for Tls {
    fn channel(&self, id: MemberId, member: &Member, _: Lane) -> Result<Channel, TlsError> {
        let _there = self.runtime.enter();
        let endpoints = [member.peer_address.clone()];
        let channel = rpc::tls::channel_with(&endpoints, self.config.clone(), &member_server_name(id))?;
        let superseded = self.superseded.clone();
        let channel = channel.map_response(move |response: Response<Body>| {
            if response.headers().contains_key(SUPERSEDED) {
                superseded.cancel();
            }
            response
        });
        Ok(Channel::new(
            channel.map_err(|cause| Status::from_error(Box::new(cause))),
        ))
    }
}
