//! The agent's session with a controller. The agent connects to any available controller, reports the node's state, receives the
//! desired state, and sends status updates.
//!
//! A session may break at any time: the desired state is written to the ledger before a pod's actor receives it, and every new
//! session starts with a full report.
//!
//! The session has its own thread (`run`) and never waits for pods or the ledger (`updates`), because a late heartbeat would cost the
//! node its pods. A heartbeat asserts that the agent is responsive, so none is sent while the agent is stalled (`health`).

mod deeds;
#[cfg(test)]
mod heartbeat_test;
mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use proto::v1::NodeStatus;
use rpc::tls::Reached;
use rpc::v1::node_client::NodeClient;
use rpc::v1::{
    AgentMessage, ControllerMessage, EventReports, Heartbeat, Hello, PodReports, Welcome, agent_message,
    controller_message,
};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

pub(crate) use self::deeds::Reach;
use self::deeds::{Deed, Deeds, Done};
use self::usage::Meter;
use crate::calls::Calls;
use crate::cluster::ClusterFacts;
use crate::health::{Health, STILL_MAX};
use crate::join::causes;
use crate::ledger::LedgerError;
use crate::link::{Link, random};
use crate::node::Node;
use crate::node_status::NodeStatuses;
use crate::pods::Pods;

/// Time limit for a controller's response to a Hello, including the search for a controller that accepts the connection.
const HELLO_TIMEOUT: Duration = Duration::from_secs(15);
/// The first and the longest backoff after a session failed or closed.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Length of the send queue. Reports are merged while it is full, so a longer queue would only hold older data.
const OUTGOING_MAX: usize = 4;
/// Most events per message.
const EVENTS_MAX: usize = 64;
/// How often the node's status is checked, and how often it is reported without a change (as by the kubelet).
const NODE_LOOK: Duration = Duration::from_secs(10);
const NODE_TELL: Duration = Duration::from_secs(300);
/// How often pods are reported without a change; the first time after a quarter of this interval. An earlier session's report may
/// have been delayed at a partitioned controller and applied after newer reports.
const PODS_TELL: Duration = Duration::from_secs(60);
/// After a refused heartbeat, the next one follows after the heartbeat interval divided by this number.
const REFUSED_PART: u64 = 4;
/// The agent leaves a controller that is silent for this many quarters of the interval after a heartbeat: it is down or hung. A
/// controller that only lacks a leader responds in time. Another controller then receives a heartbeat before the lease expires.
const MUTE_QUARTERS: u64 = 5;
/// Most unanswered heartbeats whose send time is recorded. A session without responses closes long before that.
const SENT_MAX: usize = 256;
/// Lowest schema level of controllers that accept `Reached` messages. Older controllers close the session on receiving one.
const HEARS_REACHED: u32 = 8;
/// The same for `Usage` messages.
const HEARS_USAGE: u32 = 10;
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
    Silent,
    #[error("the controller did not begin the session with a Welcome message")]
    NoWelcome,
    #[error("the controller closed the session")]
    Closed,
    #[error("the controller does not answer heartbeats")]
    Mute,
    #[error("no lease was granted for {} ms: the controller does not reach a leader", .0.as_millis())]
    NoLease(Duration),
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    #[error("the controller sent invalid cluster settings: {0}")]
    Facts(String),
    #[error("a task of this agent failed")]
    Task(#[from] tokio::task::JoinError),
    #[error("this agent has not reconciled its pods for {} s", STILL_MAX.as_secs())]
    Still,
}

impl SessionError {
    /// Whether rustls reports that one side does not trust the issuer of the other side's certificate.
    fn is_of_trust(&self) -> bool {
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
enum End {
    /// The certificate was renewed, so the agent reconnects at once.
    Renewed,
}

/// The state that is shared by consecutive sessions.
pub(crate) struct Session {
    node: Arc<Node>,
    pods: Arc<Pods>,
    link: Arc<Link>,
    calls: Calls,
    statuses: NodeStatuses,
    health: Arc<Health>,
    deeds: Deeds,
    meter: Meter,
    /// The revision of the items that this node has fully applied.
    reached: watch::Receiver<u64>,
    /// The revision that all nodes have applied.
    settled: watch::Sender<u64>,
}

/// A session that a controller has accepted.
struct Opened {
    reached: Reached,
    outgoing: mpsc::Sender<AgentMessage>,
    inbound: Streaming<ControllerMessage>,
    welcome: Welcome,
    /// The node status that was sent in the Hello.
    told: Option<NodeStatus>,
}

impl Session {
    pub(crate) fn new(
        node: Arc<Node>,
        reach: Reach,
        calls: Calls,
        statuses: NodeStatuses,
        health: Arc<Health>,
        (reached, settled): (watch::Receiver<u64>, watch::Sender<u64>),
    ) -> Self {
        Self {
            reached,
            settled,
            meter: Meter::new(node.context.clone()),
            node,
            pods: reach.pods.clone(),
            link: reach.link.clone(),
            calls,
            statuses,
            health,
            deeds: Deeds::new(reach),
        }
    }

    /// Runs one session after another, until the task is dropped.
    pub(crate) async fn run(mut self) {
        let mut failures: u32 = 0;
        let mut first = random() as usize % 1024; // nodes spread over the controllers
        let mut said = String::new();
        loop {
            let mut settled = false;
            let ended = self.once(first, &mut settled).await;
            self.health.disconnected();
            if settled {
                failures = 0;
                said.clear();
            }
            match ended {
                Ok(End::Renewed) => continue,
                Err(error) => {
                    let cause = runtime::monitor::chain(&error);
                    // Each cause is logged once, not at every attempt.
                    if said != cause {
                        tracing::warn!(cause, "no session with a controller; trying again");
                        if error.is_of_trust() {
                            tracing::error!(
                                "controllers and this node do not have the same CA: if the cluster's was changed while the node \
                                 was away, join again with a token from `ctl token create --name {}`",
                                self.node.context.name
                            );
                        }
                        said = cause;
                    }
                }
            }
            first = first.wrapping_add(1);
            tokio::time::sleep(pause(failures, random())).await;
            failures = failures.saturating_add(1);
        }
    }

    async fn open(&mut self, first: usize) -> Result<Opened, SessionError> {
        // Unfinished work of the previous session must not change the ledger after the Hello has described it.
        self.deeds.settle().await?;
        if !self.health.acts() {
            return Err(SessionError::Still);
        }
        let (channel, reached) = self.link.channel_reaching(first)?;
        let (outgoing, messages) = mpsc::channel(OUTGOING_MAX);
        let hello = self.hello().await?;
        let told = hello.node.clone();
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
        let (inbound, welcome) = opened.map_err(|_| SessionError::Silent)??;
        Ok(Opened {
            reached,
            outgoing,
            inbound,
            welcome,
            told,
        })
    }

    async fn once(&mut self, first: usize, settled: &mut bool) -> Result<End, SessionError> {
        let mut identity = self.link.changes();
        let certificate = identity.borrow_and_update().certificate.clone();
        let Opened {
            reached,
            outgoing,
            mut inbound,
            welcome,
            told,
        } = self.open(first).await?;
        let beat = u64::from(welcome.heartbeat_ms).clamp(*HEARTBEAT_MS.start(), *HEARTBEAT_MS.end());
        let mut sent = Sent::new(welcome.lease_ms);
        let lease = Duration::from_millis(u64::from(welcome.lease_ms).max(2 * beat));
        let hears_reached = welcome.schema_level >= HEARS_REACHED;
        let hears_usage = welcome.schema_level >= HEARS_USAGE;
        self.deeds.push(Deed::Welcome(welcome));
        self.health.connected();
        tracing::info!("in session with a controller");
        if let Err(error) = self.link.has_joined() {
            tracing::warn!(%error, "failed to remove the record of the join attempt");
        }
        self.pods.report_all();

        let mut beats = ticks(Duration::ZERO, Duration::from_millis(beat));
        let mut looks = ticks(Duration::ZERO, NODE_LOOK);
        let mut tells = ticks(PODS_TELL / 4, PODS_TELL);
        let mut granted = Instant::now();
        // The send time of the oldest heartbeat since the controller's last message.
        let mut unheard: Option<Instant> = None;
        let mute = Duration::from_millis(beat * MUTE_QUARTERS / 4);
        let mut told = (told, Instant::now());
        let mut travel = self.node.travel.subscribe();
        let mut pressure = self.node.pressure.subscribe();
        let mut sequence = 0;
        let mut beat_due = false;
        let mut node_due: Option<NodeStatus> = None;
        let mut events_due = true;
        let mut reached_due = hears_reached;
        let mut usage_due = self.meter.last().filter(|_| hears_usage);
        loop {
            let reports_due = self.pods.has_reports();
            let figures_due = node_due.is_some() || usage_due.is_some();
            let something = beat_due || reached_due || reports_due || events_due || figures_due;
            tokio::select! {
                biased;
                received = next(&mut inbound), if self.deeds.has_room() => match received.inspect(|_| unheard = None)? {
                    controller_message::Message::Heartbeat(reply) => {
                        if reply.renew {
                            self.link.replace(&certificate);
                        }
                        let until_ms = sent.answered(reply.sequence);
                        if reply.granted {
                            granted = Instant::now();
                            self.health.granted();
                            until_ms.into_iter().for_each(|until| self.deeds.push(Deed::Lease(until)));
                        } else {
                            // There is no leader, or the node must first be marked ready. Both are transient.
                            beats.reset_after(Duration::from_millis(beat / REFUSED_PART));
                        }
                    }
                    controller_message::Message::Desired(desired) => self.deeds.push(Deed::Desired(desired)),
                    controller_message::Message::Open(open) => {
                        self.calls.open(self.link.clone(), reached.address(), open);
                    }
                    controller_message::Message::Welcome(welcome) => self.deeds.push(Deed::Welcome(welcome)),
                    controller_message::Message::Settled(settled) => {
                        self.settled.send_if_modified(|known| {
                            let news = settled.revision > *known;
                            *known = settled.revision.max(*known);
                            news
                        });
                    }
                },
                // The backoff is reset only here. Otherwise a failing ledger would cause reconnects without a pause.
                done = self.deeds.next() => *settled |= done? == Done::Desired,
                _ = beats.tick() => {
                    self.may_beat(granted, lease)?;
                    beat_due = true;
                }
                permit = outgoing.reserve(), if something => {
                    let permit = permit.map_err(|_| SessionError::Closed)?;
                    let words = if std::mem::take(&mut beat_due) {
                        sequence += 1;
                        sent.note(sequence, sys::time::boottime_ms());
                        unheard = unheard.or_else(|| Some(Instant::now()));
                        let wall_clock_ms = jiff::Timestamp::now().as_millisecond();
                        Some(agent_message::Message::Heartbeat(Heartbeat { sequence, wall_clock_ms }))
                    } else if std::mem::take(&mut reached_due) {
                        let revision = *self.reached.borrow_and_update();
                        Some(agent_message::Message::Reached(rpc::v1::Reached { revision }))
                    } else {
                        let news = self.news(reports_due, &mut node_due, &mut events_due);
                        news.or_else(|| usage_due.take().map(agent_message::Message::Usage))
                    };
                    if let Some(words) = words {
                        permit.send(message(words));
                    }
                }
                // The timeout applies only while the agent is reading messages.
                () = tokio::time::sleep_until(unheard.unwrap_or(granted) + mute),
                    if unheard.is_some() && self.deeds.has_room() =>
                {
                    return Err(SessionError::Mute);
                }
                Ok(()) = self.reached.changed(), if hears_reached => reached_due = true,
                () = self.pods.reported() => {}
                () = self.node.context.events.filled() => events_due = true,
                () = self.node.context.volumes.news() => looks.reset_immediately(),
                // Other nodes are waiting for this node's WireGuard keys.
                Ok(()) = travel.changed() => looks.reset_immediately(),
                Ok(()) = pressure.changed() => looks.reset_immediately(),
                _ = tells.tick() => self.pods.report_active(),
                usage = self.meter.next(), if hears_usage => usage_due = Some(usage),
                _ = looks.tick() => {
                    let status = self.look().await;
                    if told.0.as_ref() != Some(&status) || told.1.elapsed() >= NODE_TELL {
                        told = (Some(status.clone()), Instant::now());
                        node_due = Some(status);
                    }
                }
                Ok(()) = identity.changed() => {
                    if identity.borrow_and_update().certificate != certificate {
                        return Ok(End::Renewed);
                    }
                }
            }
        }
    }

    /// Returns the current node status.
    async fn look(&mut self) -> NodeStatus {
        let pressure = self.node.pressure.borrow().clone();
        let mut status = self.statuses.look(&pressure, &self.node.context.images).await;
        status.volumes = self.node.context.volumes.told();
        status.conditions.extend(self.node.entrance.borrow().clone());
        self.node.travel.borrow().tell(&mut status);
        status
    }

    /// Fails if no lease was granted for a whole lease period, or if the agent is stalled.
    fn may_beat(&self, granted: Instant, lease: Duration) -> Result<(), SessionError> {
        if granted.elapsed() > lease {
            return Err(SessionError::NoLease(lease));
        }
        match self.health.acts() && !self.deeds.is_stuck() {
            true => Ok(()),
            false => Err(SessionError::Still),
        }
    }

    /// Returns the next report to send, other than a heartbeat.
    fn news(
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

    async fn hello(&mut self) -> Result<Hello, SessionError> {
        Ok(Hello {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            schema_level: proto::SCHEMA_LEVEL,
            revision: self.node.context.ledger.revision()?,
            pods: self.pods.held(),
            node: Some(self.look().await),
            address: self.node.context.settings.node_address.to_string(),
            items_revision: self.deeds.items_revision(),
        })
    }
}

/// The send times of a session's unanswered heartbeats. A lease counts from the send time, because the leader can only have
/// received the heartbeat later.
struct Sent {
    lease_ms: u64,
    /// By sequence; milliseconds since the machine started.
    at: BTreeMap<u64, u64>,
}

impl Sent {
    fn new(lease_ms: u32) -> Self {
        Self {
            lease_ms: lease_ms.into(),
            at: BTreeMap::new(),
        }
    }

    fn note(&mut self, sequence: u64, now_ms: u64) {
        self.at.insert(sequence, now_ms);
        if self.at.len() > SENT_MAX {
            self.at.pop_first();
        }
    }

    /// Returns the expiry of the lease that this heartbeat requested, or `None` if it was never sent. Earlier heartbeats count as
    /// answered too.
    fn answered(&mut self, sequence: u64) -> Option<u64> {
        let sent = self.at.remove(&sequence);
        self.at.retain(|other, _| *other > sequence);
        sent.map(|at| at.saturating_add(self.lease_ms))
    }
}

/// Returns an interval in which a late tick delays the following ticks.
fn ticks(first: Duration, every: Duration) -> Interval {
    let mut ticks = interval_at(Instant::now() + first, every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

async fn next(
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

fn facts(welcome: &Welcome) -> Result<ClusterFacts, String> {
    let range = |text: &str| text.parse().map_err(|error| format!("`{text}`: {error}"));
    Ok(ClusterFacts {
        pod_range: range(&welcome.pod_cidr)?,
        cluster_range: range(&welcome.cluster_pod_cidr)?,
        domain: welcome.cluster_domain.clone(),
        service_range: match welcome.service_cidr.as_str() {
            "" => None,
            text => Some(range(text)?),
        },
    })
}

/// Returns the backoff after consecutive failures: exponential, with jitter between half and all of the value.
fn pause(failures: u32, random: u32) -> Duration {
    let whole = PAUSE_FIRST.saturating_mul(1 << failures.min(16)).min(PAUSE_MAX);
    whole / 2 + (whole / 2).mul_f64(f64::from(random) / f64::from(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_a_limit_and_are_spread() {
        assert_eq!(pause(0, 0), PAUSE_FIRST / 2);
        assert_eq!(pause(0, u32::MAX), PAUSE_FIRST);
        assert_eq!(pause(1, u32::MAX), PAUSE_FIRST * 2);
        for failures in [10, 100, u32::MAX] {
            assert_eq!(pause(failures, u32::MAX), PAUSE_MAX);
            assert!(pause(failures, 7) >= PAUSE_MAX / 2);
        }
    }

    #[test]
    fn a_lease_counts_from_the_sending_of_the_heartbeat_that_was_granted() {
        let mut sent = Sent::new(6000);
        for (sequence, at) in [(1, 100), (2, 2100), (3, 4100)] {
            sent.note(sequence, at);
        }
        assert_eq!(sent.answered(2), Some(8100));
        assert_eq!(sent.answered(2), None, "once");
        assert_eq!(sent.answered(1), None, "it was answered with the second");
        assert_eq!(sent.answered(4), None, "never sent");
        for sequence in 5..1000 {
            sent.note(sequence, sequence);
        }
        assert!(sent.at.len() <= SENT_MAX);
        assert_eq!(sent.answered(999), Some(6999));
    }

    #[test]
    fn facts_are_read_or_refused_with_the_text() {
        let welcome = Welcome {
            pod_cidr: "10.244.1.0/24".to_owned(),
            cluster_pod_cidr: "10.244.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            ..Welcome::default()
        };
        let told = facts(&welcome).unwrap();
        assert_eq!((told.pod_range.prefix_len(), told.service_range), (24, None));
        let broken = Welcome {
            pod_cidr: "ten".to_owned(),
            ..welcome
        };
        assert!(facts(&broken).unwrap_err().contains("`ten`"));
    }
}
