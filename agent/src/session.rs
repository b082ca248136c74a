//! The agent's session with a controller. The agent connects to any available controller, reports the node's state, receives the
//! desired state, and sends status updates.
//!
//! A session may break at any time: the desired state is written to the ledger before a pod's actor receives it, and every new
//! session starts with a full report.
//!
//! The session has its own thread (`run`) and never waits for pods or the ledger (`updates`), because a late heartbeat would cost the
//! node its pods. A heartbeat asserts that the agent is responsive, so none is sent while the agent is stalled (`health`).

mod updates;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{Backoff, error_chain};
use model::status::node_problems;
use proto::Feature;
use proto::v1::NodeStatus;
use rpc::tls::ConnectedAddress;
use rpc::v1::node_client::NodeClient;
use rpc::v1::{
    AgentMessage, ControllerMessage, EventReports, Heartbeat, Hello, PodReports, Welcome, agent_message,
    controller_message,
};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

pub(crate) use self::updates::UpdateTargets;
use self::updates::{Update, UpdateKind, UpdateQueue};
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
/// Most events per message.
const EVENTS_MAX: usize = 64;
/// How often the node's status is checked, and how often it is reported without a change (as by the kubelet).
const NODE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const NODE_REPORT_INTERVAL: Duration = Duration::from_secs(300);
/// How often pods are reported without a change; the first time after a quarter of this interval. An earlier session's report may
/// have been delayed at a partitioned controller and applied after newer reports.
const POD_REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// After a refused heartbeat, the next one follows after the heartbeat interval divided by this number.
const REFUSED_RETRY_DIVISOR: u64 = 4;
/// The time limit for a reply to a heartbeat, in quarters of the heartbeat interval. A controller that stays silent for longer is down or
/// hung; one that only lacks a leader still replies in time. The agent then reconnects, so that another controller receives a heartbeat
/// before the lease expires.
const REPLY_TIMEOUT_QUARTERS: u64 = 5;
/// Most unanswered heartbeats whose send time is recorded. A session without responses closes long before that.
const SENT_MAX: usize = 256;
/// The heartbeat intervals that a controller may request.
const HEARTBEAT_MS: std::ops::RangeInclusive<u64> = 50..=60_000;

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
        let OpenSession {
            reached,
            outgoing,
            mut inbound,
            welcome,
            reported_status: reported,
        } = self.open(first).await?;
        let beat = u64::from(welcome.heartbeat_ms).clamp(*HEARTBEAT_MS.start(), *HEARTBEAT_MS.end());
        let mut sent = PendingHeartbeats::new(welcome.lease_ms);
        let lease = Duration::from_millis(u64::from(welcome.lease_ms).max(2 * beat));
        let member_level = welcome.schema_level;
        let accepts_reached = Feature::NodeItems.is_in(welcome.schema_level);
        let accepts_usage = Feature::UsageReports.is_in(welcome.schema_level);
        self.updates.push(Update::Welcome(welcome));
        self.health.record_connect();
        tracing::info!("in session with a controller");
        if let Err(error) = self.link.confirm_join() {
            tracing::warn!(%error, "failed to remove the record of the join attempt");
        }
        self.pods.report_all();

        let mut beats = delayed_interval(Duration::ZERO, Duration::from_millis(beat));
        let mut status_checks = delayed_interval(Duration::ZERO, NODE_CHECK_INTERVAL);
        let mut pod_reports = delayed_interval(POD_REPORT_INTERVAL / 4, POD_REPORT_INTERVAL);
        let mut granted = Instant::now();
        // The send time of the oldest heartbeat since the controller's last message.
        let mut unanswered_since: Option<Instant> = None;
        let reply_timeout = Duration::from_millis(beat * REPLY_TIMEOUT_QUARTERS / 4);
        let mut reported = (reported, Instant::now());
        let mut travel = self.node.pod_transport.subscribe();
        let mut conditions = self.node.conditions.subscribe();
        let mut pressure = self.node.pressure.subscribe();
        let mut kubelet_port = self.node.kubelet_port.subscribe();
        let mut announcements = self.node.announcements.subscribe();
        let mut usage = self.node.usage.latest.subscribe();
        let mut sequence = 0;
        let mut beat_due = false;
        let mut node_due: Option<NodeStatus> = None;
        let mut events_due = true;
        let mut reached_due = accepts_reached;
        let mut usage_due = usage.borrow().clone().filter(|_| accepts_usage);
        loop {
            let reports_due = self.pods.has_reports();
            let status_or_usage_due = node_due.is_some() || usage_due.is_some();
            let something = beat_due || reached_due || reports_due || events_due || status_or_usage_due;
            tokio::select! {
                biased;
                received = next_message(&mut inbound), if self.updates.has_capacity() => match received.inspect(|_| unanswered_since = None)? {
                    controller_message::Message::Heartbeat(reply) => {
                        if reply.renew {
                            self.link.request_renewal(&certificate);
                        }
                        let until_ms = sent.acknowledge(reply.sequence);
                        if reply.granted {
                            granted = Instant::now();
                            self.health.record_lease();
                            until_ms.into_iter().for_each(|until| self.updates.push(Update::Lease(until)));
                        } else {
                            // There is no leader, or the node must first be marked ready. Both are transient.
                            beats.reset_after(Duration::from_millis(beat / REFUSED_RETRY_DIVISOR));
                        }
                    }
                    controller_message::Message::Desired(desired) => self.updates.push(Update::Desired(desired)),
                    controller_message::Message::Open(open) => {
                        self.calls.open(self.link.clone(), reached.address(), member_level, open);
                    }
                    controller_message::Message::Welcome(welcome) => self.updates.push(Update::Welcome(welcome)),
                    controller_message::Message::Settled(settled) => {
                        self.settled.send_if_modified(|known| {
                            let news = settled.revision > *known;
                            *known = settled.revision.max(*known);
                            news
                        });
                    }
                },
                // Only successfully applied desired state resets the reconnect backoff. Otherwise a failing ledger would cause reconnects
                // without a pause.
                done = self.updates.apply_next() => *settled |= done? == UpdateKind::Desired,
                _ = beats.tick() => {
                    self.check_may_heartbeat(granted, lease)?;
                    beat_due = true;
                }
                permit = outgoing.reserve(), if something => {
                    let permit = permit.map_err(|_| SessionError::Closed)?;
                    let payload = if std::mem::take(&mut beat_due) {
                        sequence += 1;
                        sent.record(sequence, sys::time::boottime_ms());
                        unanswered_since = unanswered_since.or_else(|| Some(Instant::now()));
                        let wall_clock_ms = jiff::Timestamp::now().as_millisecond();
                        Some(agent_message::Message::Heartbeat(Heartbeat { sequence, wall_clock_ms }))
                    } else if std::mem::take(&mut reached_due) {
                        let revision = *self.reached.borrow_and_update();
                        Some(agent_message::Message::Reached(rpc::v1::Reached { revision }))
                    } else {
                        let news = self.next_report(reports_due, &mut node_due, &mut events_due);
                        news.or_else(|| usage_due.take().map(agent_message::Message::Usage))
                    };
                    if let Some(payload) = payload {
                        permit.send(message(payload));
                    }
                }
                // The timeout applies only while the agent is reading messages.
                () = tokio::time::sleep_until(unanswered_since.unwrap_or(granted) + reply_timeout),
                    if unanswered_since.is_some() && self.updates.has_capacity() =>
                {
                    return Err(SessionError::HeartbeatTimeout);
                }
                Ok(()) = self.reached.changed(), if accepts_reached => reached_due = true,
                () = self.pods.wait_for_reports() => {}
                () = self.node.context.events.wait_until_due() => events_due = true,
                () = self.node.context.volumes.wait_for_change() => status_checks.reset_immediately(),
                // Other nodes are waiting for this node's WireGuard keys.
                Ok(()) = travel.changed() => status_checks.reset_immediately(),
                Ok(()) = conditions.changed() => status_checks.reset_immediately(),
                Ok(()) = pressure.changed() => status_checks.reset_immediately(),
                Ok(()) = kubelet_port.changed() => status_checks.reset_immediately(),
                Ok(()) = announcements.changed() => status_checks.reset_immediately(),
                _ = pod_reports.tick() => self.pods.report_active(),
                Ok(()) = usage.changed(), if accepts_usage => usage_due = usage.borrow_and_update().clone(),
                _ = status_checks.tick() => {
                    let mut status = self.node_status().await;
                    node_problems::add_resolved(&mut status.conditions, member_level, |_| true);
                    if reported.0.as_ref() != Some(&status) || reported.1.elapsed() >= NODE_REPORT_INTERVAL {
                        reported = (Some(status.clone()), Instant::now());
                        node_due = Some(status);
                    }
                }
                Ok(()) = identity.changed() => {
                    if identity.borrow_and_update().certificate != certificate {
                        return Ok(CloseReason::Renewed);
                    }
                }
            }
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

    /// Fails if no lease was granted for a whole lease period, or if the agent is stalled.
    fn check_may_heartbeat(&self, granted: Instant, lease: Duration) -> Result<(), SessionError> {
        if granted.elapsed() > lease {
            return Err(SessionError::NoLease(lease));
        }
        match self.health.is_responsive() && !self.updates.is_stuck() {
            true => Ok(()),
            false => Err(SessionError::Stalled),
        }
    }

    /// Returns the next report to send, other than a heartbeat.
    fn next_report(
        &self,
        reports_due: bool,
        node_due: &mut Option<NodeStatus>,
        events_due: &mut bool,
    ) -> Option<agent_message::Message> {
        if reports_due {
            let pods = self.pods.take_reports();
            return (!pods.is_empty()).then_some(agent_message::Message::Pods(PodReports { pods }));
        }
        if let Some(status) = node_due.take() {
            return Some(agent_message::Message::Node(status));
        }
        let events = self.node.context.events.take(EVENTS_MAX);
        *events_due = !events.is_empty();
        (!events.is_empty()).then_some(agent_message::Message::Events(EventReports { events }))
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

/// The send times of a session's unanswered heartbeats. A lease counts from the send time, because the leader can only have
/// received the heartbeat later.
struct PendingHeartbeats {
    lease_ms: u64,
    /// The send times in milliseconds since boot, by the heartbeat's sequence number.
    at: BTreeMap<u64, u64>,
}

impl PendingHeartbeats {
    fn new(lease_ms: u32) -> Self {
        Self {
            lease_ms: lease_ms.into(),
            at: BTreeMap::new(),
        }
    }

    fn record(&mut self, sequence: u64, now_ms: u64) {
        self.at.insert(sequence, now_ms);
        if self.at.len() > SENT_MAX {
            self.at.pop_first();
        }
    }

    /// Returns the expiry of the lease that this heartbeat requested, or `None` if it was never sent. Earlier heartbeats count as
    /// answered too.
    fn acknowledge(&mut self, sequence: u64) -> Option<u64> {
        let sent = self.at.remove(&sequence);
        self.at.retain(|other, _| *other > sequence);
        sent.map(|at| at.saturating_add(self.lease_ms))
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
    fn lease_counts_from_the_send_time_of_its_heartbeat() {
        let mut sent = PendingHeartbeats::new(6000);
        for (sequence, at) in [(1, 100), (2, 2100), (3, 4100)] {
            sent.record(sequence, at);
        }
        assert_eq!(sent.acknowledge(2), Some(8100));
        assert_eq!(sent.acknowledge(2), None, "once");
        assert_eq!(sent.acknowledge(1), None, "it was answered with the second");
        assert_eq!(sent.acknowledge(4), None, "never sent");
        for sequence in 5..1000 {
            sent.record(sequence, sequence);
        }
        assert!(sent.at.len() <= SENT_MAX);
        assert_eq!(sent.acknowledge(999), Some(6999));
    }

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
