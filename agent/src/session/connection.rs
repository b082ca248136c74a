//! The message loop of one session that a controller has accepted.

use std::convert::Infallible;
use std::time::Duration;

use model::status::node_problems;
use proto::Feature;
use proto::v1::NodeStatus;
use rpc::tls::ConnectedAddress;
use rpc::v1::agent_message::Message as Up;
use rpc::v1::controller_message::Message as Down;
use rpc::v1::{AgentMessage, ControllerMessage, EventReports, HeartbeatReply, PodReports, Reached};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Streaming;

use super::heartbeats::Heartbeats;
use super::updates::{Update, UpdateKind};
use super::{Session, SessionError, delayed_interval, message, next_message};

/// Most events per message.
const EVENTS_MAX: usize = 64;
/// How often the node's status is checked, and how often it is reported without a change (as by the kubelet).
const NODE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const NODE_REPORT_INTERVAL: Duration = Duration::from_secs(300);
/// How often pods are reported without a change; the first time after a quarter of this interval. An earlier session's report may
/// have been delayed at a partitioned controller and applied after newer reports.
const POD_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The messages that wait for capacity in the send queue. The pod manager tracks the pods' reports.
#[derive(Default)]
struct DueMessages {
    heartbeat: bool,
    reached: bool,
    events: bool,
    status: Option<NodeStatus>,
    usage: Option<Up>,
}

impl DueMessages {
    fn any(&self) -> bool {
        self.heartbeat || self.reached || self.events || self.status.is_some() || self.usage.is_some()
    }
}

/// The state of one session.
pub(super) struct Connection<'a> {
    pub(super) session: &'a mut Session,
    pub(super) controller: ConnectedAddress,
    /// The controller's schema level.
    pub(super) member_level: u32,
    /// The certificate with which the session was opened.
    pub(super) certificate: &'a str,
    pub(super) heartbeats: Heartbeats,
    /// The node status that was last reported, and the time of that report.
    pub(super) reported: (Option<NodeStatus>, Instant),
}

impl Connection<'_> {
    /// Exchanges messages until the session fails. Sets `settled` once desired state is applied.
    pub(super) async fn run(
        mut self,
        outgoing: mpsc::Sender<AgentMessage>,
        mut inbound: Streaming<ControllerMessage>,
        settled: &mut bool,
    ) -> Result<Infallible, SessionError> {
        let (node, pods) = (self.session.node.clone(), self.session.pods.clone());
        let accepts_reached = Feature::NodeItems.is_in(self.member_level);
        let accepts_usage = Feature::UsageReports.is_in(self.member_level);
        let mut status_checks = delayed_interval(Duration::ZERO, NODE_CHECK_INTERVAL);
        let mut pod_reports = delayed_interval(POD_REPORT_INTERVAL / 4, POD_REPORT_INTERVAL);
        let mut transport = node.pod_transport.subscribe();
        let mut conditions = node.conditions.subscribe();
        let mut pressure = node.pressure.subscribe();
        let mut kubelet_port = node.kubelet_port.subscribe();
        let mut announcements = node.announcements.subscribe();
        let mut usage = node.usage.latest.subscribe();
        usage.mark_changed();
        let mut due = DueMessages {
            reached: accepts_reached,
            events: true,
            ..DueMessages::default()
        };
        loop {
            // The reply timeout applies only while the agent is reading messages.
            let is_reading = self.session.updates.has_capacity();
            let deadline = self.heartbeats.reply_deadline().filter(|_| is_reading);
            tokio::select! {
                biased;
                received = next_message(&mut inbound), if is_reading => self.handle_message(received?),
                // Only successfully applied desired state resets the reconnect backoff. Otherwise a failing ledger would cause reconnects
                // without a pause.
                done = self.session.updates.apply_next() => *settled |= done? == UpdateKind::Desired,
                tick = self.heartbeats.wait_until_due() => {
                    tick.and_then(|()| self.check_responsive())?;
                    due.heartbeat = true;
                }
                permit = outgoing.reserve(), if due.any() || pods.has_reports() => {
                    let permit = permit.map_err(|_| SessionError::Closed)?;
                    if let Some(payload) = self.take_next(&mut due) {
                        permit.send(message(payload));
                    }
                }
                () = tokio::time::sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    return Err(SessionError::HeartbeatTimeout);
                }
                Ok(()) = self.session.reached.changed(), if accepts_reached => due.reached = true,
                () = pods.wait_for_reports() => {}
                () = node.context.events.wait_until_due() => due.events = true,
                () = node.context.devices.wait_for_change() => status_checks.reset_immediately(),
                () = node.context.volumes.wait_for_change() => status_checks.reset_immediately(),
                // Other nodes are waiting for this node's WireGuard keys.
                Ok(()) = transport.changed() => status_checks.reset_immediately(),
                Ok(()) = conditions.changed() => status_checks.reset_immediately(),
                Ok(()) = pressure.changed() => status_checks.reset_immediately(),
                Ok(()) = kubelet_port.changed() => status_checks.reset_immediately(),
                Ok(()) = announcements.changed() => status_checks.reset_immediately(),
                _ = pod_reports.tick() => pods.report_active(),
                Ok(()) = usage.changed(), if accepts_usage => due.usage = usage.borrow_and_update().clone().map(Up::Usage),
                _ = status_checks.tick() => self.check_status(&mut due).await,
            }
        }
    }

    fn handle_message(&mut self, received: Down) {
        self.heartbeats.record_message();
        let session = &mut *self.session;
        match received {
            Down::Heartbeat(reply) => self.handle_reply(&reply),
            Down::Desired(desired) => session.updates.push(Update::Desired(desired)),
            Down::Welcome(welcome) => session.updates.push(Update::Welcome(welcome)),
            Down::Open(open) => {
                let (link, address) = (session.link.clone(), self.controller.address());
                session.calls.open(link, address, self.member_level, open);
            }
            Down::Settled(settled) => {
                session.settled.send_if_modified(|known| {
                    let has_advanced = settled.revision > *known;
                    *known = settled.revision.max(*known);
                    has_advanced
                });
            }
        }
    }

    fn handle_reply(&mut self, reply: &HeartbeatReply) {
        if reply.renew {
            self.session.link.request_renewal(self.certificate);
        }
        if let Some(sent_ms) = self.heartbeats.sent_ms(reply.sequence) {
            self.session.link.clock_skew.record(reply.time_ms, sent_ms);
        }
        if let Some(until_ms) = self.heartbeats.acknowledge(reply) {
            self.session.updates.push(Update::Lease(until_ms));
        }
        if reply.granted {
            self.session.health.record_lease();
            self.session.granted_interval = self.heartbeats.interval();
        } else {
            // There is no leader, or the node must first be marked ready. Both are transient.
            self.heartbeats.retry_soon(self.session.granted_interval);
        }
    }

    fn check_responsive(&self) -> Result<(), SessionError> {
        match self.session.health.is_responsive() && !self.session.updates.is_stuck() {
            true => Ok(()),
            false => Err(SessionError::Stalled),
        }
    }

    /// Queues the node's status if it has changed, or if its periodic report is due.
    async fn check_status(&mut self, due: &mut DueMessages) {
        let mut status = self.session.node_status().await;
        node_problems::add_resolved(&mut status.conditions, self.member_level, |_| true);
        let (reported, at) = &self.reported;
        if reported.as_ref() != Some(&status) || at.elapsed() >= NODE_REPORT_INTERVAL {
            self.reported = (Some(status.clone()), Instant::now());
            due.status = Some(status);
        }
    }

    /// Returns the most urgent message that is due.
    fn take_next(&mut self, due: &mut DueMessages) -> Option<Up> {
        if std::mem::take(&mut due.heartbeat) {
            return Some(Up::Heartbeat(self.heartbeats.create(sys::time::boottime_ms())));
        }
        if std::mem::take(&mut due.reached) {
            let revision = *self.session.reached.borrow_and_update();
            return Some(Up::Reached(Reached { revision }));
        }
        if self.session.pods.has_reports() {
            let pods = self.session.pods.take_reports();
            return (!pods.is_empty()).then_some(Up::Pods(PodReports { pods }));
        }
        if let Some(status) = due.status.take() {
            return Some(Up::Node(status));
        }
        let events = self.session.node.context.events.take(EVENTS_MAX);
        due.events = !events.is_empty();
        match due.events {
            true => Some(Up::Events(EventReports { events })),
            false => due.usage.take(),
        }
    }
}
