//! The agent's session with a controller. The agent connects to any available controller, reports the node's state, receives the
//! desired state, and sends status updates.
//!
//! A session may break at any time: the desired state is written to the ledger before a pod's actor receives it, and every new
//! session starts with a full report.
//!
//! The session has its own thread (`run`) and never waits for pods or the ledger (`updates`), because a late heartbeat would cost the
//! node its pods. A heartbeat asserts that the agent is responsive, so none is sent while the agent is stalled (`health`).

mod connection;
mod heartbeats;
mod updates;

use std::sync::Arc;
use std::time::Duration;

use base::{Backoff, error_chain};
use proto::v1::NodeStatus;
use rpc::tls::ConnectedAddress;
use rpc::v1::node_client::NodeClient;
use rpc::v1::{AgentMessage, ControllerMessage, Hello, Welcome, agent_message, controller_message};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use self::connection::Connection;
use self::heartbeats::Heartbeats;
pub(crate) use self::updates::UpdateTargets;
use self::updates::{Update, UpdateQueue};
use crate::auth::controller_link::{ControllerLink, random};
use crate::auth::join::causes;
use crate::calls::CallHandler;
use crate::cluster::ClusterSettings;
use crate::health::{Health, STALL_TIMEOUT};
use crate::ledger::LedgerError;
use crate::node::Node;
use crate::node_status::NodeStatusBuilder;
use crate::pod_manager::PodManager;

/// Time limit for a controller's response to a Hello, including the search for a controller that accepts the connection.
const HELLO_TIMEOUT: Duration = Duration::from_secs(15);
/// The backoff after a session failed or closed.
const BACKOFF: Backoff = Backoff::from_millis(100, 5_000);
/// Length of the send queue. Reports are merged while it is full, so a longer queue would only hold older data.
const OUTGOING_MAX: usize = 4;

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error("failed to set up a channel")]
    Tls(#[from] rpc::tls::TlsError),
    #[error("{}", .0.message())]
    Refused(Status),
    #[error("no answer within {} s", HELLO_TIMEOUT.as_secs())]
    HelloTimeout,
    #[error("the controller did not begin the session with a Welcome message")]
    NoWelcome,
    #[error("the controller closed the session")]
    Closed,
    #[error("the controller does not answer heartbeats")]
    HeartbeatTimeout,
    #[error("no lease was granted for {} ms: the controller does not reach a leader", .0.as_millis())]
    NoLease(Duration),
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    #[error("the controller sent invalid cluster settings: {0}")]
    InvalidClusterSettings(String),
    #[error("a task of this agent failed")]
    Task(#[from] tokio::task::JoinError),
    #[error("this agent has not reconciled its pods for {} s", STALL_TIMEOUT.as_secs())]
    Stalled,
}

impl SessionError {
    /// Whether rustls reports that one side does not trust the issuer of the other side's certificate.
    fn is_untrusted_ca(&self) -> bool {
        let Self::Refused(status) = self else {
            return false;
        };
        let unknown = |cause: &String| cause.contains("UnknownCA") || cause.contains("UnknownIssuer");
        causes(status).iter().any(unknown)
    }
}

impl From<Status> for SessionError {
    fn from(status: Status) -> Self {
        Self::Refused(status)
    }
}

/// The reason why a session closed without a failure.
enum CloseReason {
    /// The certificate was renewed, so the agent reconnects at once.
    Renewed,
}

/// The state that is shared by consecutive sessions.
pub(crate) struct Session {
    node: Arc<Node>,
    pods: Arc<PodManager>,
    link: Arc<ControllerLink>,
    calls: CallHandler,
    status_builder: NodeStatusBuilder,
    health: Arc<Health>,
    updates: UpdateQueue,
    /// The revision of the items that this node has fully applied.
    reached: watch::Receiver<u64>,
    /// The revision that all nodes have applied.
    settled: watch::Sender<u64>,
    /// The heartbeat interval at the last granted lease.
    granted_interval: Duration,
}

/// A session that a controller has accepted.
struct OpenSession {
    reached: ConnectedAddress,
    outgoing: mpsc::Sender<AgentMessage>,
    inbound: Streaming<ControllerMessage>,
    welcome: Welcome,
    /// The node status that was sent in the Hello.
    reported_status: Option<NodeStatus>,
}

impl Session {
    pub(crate) fn new(
        node: Arc<Node>,
        targets: UpdateTargets,
        calls: CallHandler,
        statuses: NodeStatusBuilder,
        health: Arc<Health>,
        (reached, settled): (watch::Receiver<u64>, watch::Sender<u64>),
    ) -> Self {
        Self {
            reached,
            settled,
            node,
            pods: targets.pods.clone(),
            link: targets.link.clone(),
            calls,
            status_builder: statuses,
            health,
            updates: UpdateQueue::new(targets),
            granted_interval: Duration::MAX,
        }
    }

    /// Runs one session after another, until the task is dropped.
    pub(crate) async fn run(mut self) {
        let mut failures: u32 = 0;
        let mut first = random() as usize % 1024; // nodes spread over the controllers
        let mut last_cause = String::new();
        loop {
            let mut settled = false;
            let ended = self.run_once(first, &mut settled).await;
            self.health.record_disconnect();
            if settled {
                failures = 0;
                last_cause.clear();
            }
            match ended {
                Ok(CloseReason::Renewed) => continue,
                Err(error) => {
                    let cause = error_chain(&error);
                    // Each cause is logged once, not at every attempt.
                    if last_cause != cause {
                        tracing::warn!(cause, "no session with a controller; trying again");
                        if error.is_untrusted_ca() {
                            tracing::error!(
                                "controllers and this node do not have the same CA: if the cluster's was changed while the node \
                                 was away, join again with a token from `ctl token create --name {}`",
                                self.node.context.name
                            );
                        }
                        last_cause = cause;
                    }
                }
            }
            first = first.wrapping_add(1);
            tokio::time::sleep(BACKOFF.jittered_delay(failures, random())).await;
            failures = failures.saturating_add(1);
        }
    }

    async fn open(&mut self, first: usize) -> Result<OpenSession, SessionError> {
        // Unfinished work of the previous session must not change the ledger after the Hello has described it.
        self.updates.reset().await?;
        if !self.health.is_responsive() {
            return Err(SessionError::Stalled);
        }
        let (channel, reached) = self.link.channel_with_peer(first)?;
        let (outgoing, messages) = mpsc::channel(OUTGOING_MAX);
        let hello = self.build_hello().await?;
        let reported = hello.node.clone();
        let greeting = message(agent_message::Message::Hello(hello));
        outgoing.try_send(greeting).map_err(|_| SessionError::Closed)?; // the channel is new, so it has capacity
        let mut client = NodeClient::new(channel);
        let opening = async {
            let mut inbound = client.session(ReceiverStream::new(messages)).await?.into_inner();
            let welcome = inbound.message().await?.and_then(|message| message.message);
            match welcome {
                Some(controller_message::Message::Welcome(welcome)) => Ok((inbound, welcome)),
                _ => Err(SessionError::NoWelcome),
            }
        };
        let opened = tokio::time::timeout(HELLO_TIMEOUT, opening).await;
        let (inbound, welcome) = opened.map_err(|_| SessionError::HelloTimeout)??;
        Ok(OpenSession {
            reached,
            outgoing,
            inbound,
            welcome,
            reported_status: reported,
        })
    }

    async fn run_once(&mut self, first: usize, settled: &mut bool) -> Result<CloseReason, SessionError> {
        let mut identity = self.link.watch_identity();
        let certificate = identity.borrow_and_update().certificate.clone();
        let open = self.open(first).await?;
        let (heartbeats, member_level) = (Heartbeats::new(&open.welcome), open.welcome.schema_level);
        self.node.context.csi_link.report_again(open.welcome.csi_reports);
        self.updates.push(Update::Welcome(open.welcome));
        self.health.record_connect();
        tracing::info!("in session with a controller");
        if let Err(error) = self.link.confirm_join() {
            tracing::warn!(%error, "failed to remove the record of the join attempt");
        }
        self.pods.report_all();

        let connection = Connection {
            session: self,
            controller: open.reached,
            member_level,
            certificate: &certificate,
            heartbeats,
            reported: (open.reported_status, Instant::now()),
        };
        tokio::select! {
            biased;
            Err(error) = connection.run(open.outgoing, open.inbound, settled) => Err(error),
            Ok(_) = identity.wait_for(|identity| identity.certificate != certificate) => Ok(CloseReason::Renewed),
        }
    }

    /// Returns the current node status.
    async fn node_status(&mut self) -> NodeStatus {
        let pressure = self.node.pressure.borrow().clone();
        let mut status = self
            .status_builder
            .build(&pressure, &self.node.context.images)
            .await;
        status.volumes = self.node.context.volumes.statuses();
        crate::devices::add_to_status(&self.node.context.devices, &mut status);
        status.kubelet_port = (*self.node.kubelet_port.borrow()).into();
        status.announcements = self.node.announcements.borrow().clone();
        status
            .conditions
            .extend(self.node.ingress_condition.borrow().clone());
        self.node.pod_transport.borrow().add_to_status(&mut status);
        for condition in self.node.conditions.current() {
            if status.conditions.iter().all(|it| it.r#type != condition.r#type) {
                status.conditions.push(condition);
            }
        }
        status
    }

    async fn build_hello(&mut self) -> Result<Hello, SessionError> {
        Ok(Hello {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            schema_level: proto::SCHEMA_LEVEL,
            revision: self.node.context.ledger.revision()?,
            pods: self.pods.pod_versions(),
            node: Some(self.node_status().await),
            address: self.node.context.settings.node_address.to_string(),
            items_revision: self.updates.items_revision(),
        })
    }
}

/// Returns an interval in which a late tick delays the following ticks.
fn delayed_interval(first: Duration, every: Duration) -> Interval {
    let mut ticks = interval_at(Instant::now() + first, every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

async fn next_message(
    inbound: &mut Streaming<ControllerMessage>,
) -> Result<controller_message::Message, SessionError> {
    loop {
        match inbound.message().await? {
            Some(ControllerMessage {
                message: Some(message),
            }) => return Ok(message),
            Some(_) => tracing::debug!("ignoring an unknown message from a controller"),
            None => return Err(SessionError::Closed),
        }
    }
}

fn message(message: agent_message::Message) -> AgentMessage {
    AgentMessage {
        message: Some(message),
    }
}

fn parse_cluster_settings(welcome: &Welcome) -> Result<ClusterSettings, String> {
    let range = |text: &str| text.parse().map_err(|error| format!("`{text}`: {error}"));
    Ok(ClusterSettings {
        pod_range: range(&welcome.pod_cidr)?,
        cluster_range: range(&welcome.cluster_pod_cidr)?,
        domain: welcome.cluster_domain.clone(),
        service_range: match welcome.service_cidr.as_str() {
            "" => None,
            text => Some(range(text)?),
        },
    })
}

#[cfg(test)]
mod tests {
    mod heartbeat;

    use super::*;

    #[test]
    fn invalid_cluster_settings_are_rejected_with_their_value() {
        let welcome = Welcome {
            pod_cidr: "10.244.1.0/24".to_owned(),
            cluster_pod_cidr: "10.244.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            ..Welcome::default()
        };
        let reported = parse_cluster_settings(&welcome).unwrap();
        assert_eq!(
            (reported.pod_range.prefix_len(), reported.service_range),
            (24, None)
        );
        let broken = Welcome {
            pod_cidr: "ten".to_owned(),
            ..welcome
        };
        assert!(parse_cluster_settings(&broken).unwrap_err().contains("`ten`"));
    }
}
