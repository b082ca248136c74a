//! One agent session, from its Hello to its end.
//!
//! Only the next messages are queued for an agent. While the agent reads slowly, changes of the state only increment the session's
//! `ChangeCounters`. When the agent continues to read, it receives one diff to the newest state.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use host::clock::{self, unix_now};
use identity::authorities::Authorities;
use identity::principal::Authenticated;
use model::object;
use model::status::node_problems;
use proto::Feature;
use proto::v1::{Node as NodeObject, NodeStatus};
use rpc::v1::agent_message::Message as Up;
use rpc::v1::controller_message::Message as Down;
use rpc::v1::{
    AgentMessage, ControllerMessage, Desired, Heartbeat, HeartbeatReply, Hello, Open, Reached, Settled,
    Welcome, item,
};
use state::State;
use state::node_view::{Items, is_selection_key_for_node};
use state::record::timestamp;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::desired::{AgentView, Peers};
use super::items::AgentItems;
use super::registry::{ChangeCounters, Inbox};
use super::{SessionContext, dispatch, node_key, read_state, reports};
use crate::leases;

/// The time limit for the Hello, which the agent sends as it opens the session.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// The session ends if the agent reads no message for this time. The agent then opens a new session.
const STALLED_MAX: Duration = Duration::from_secs(10);
/// The session ends if the agent sends nothing for this many lease durations, even if its connection is open.
const SILENT_LEASES_MAX: u32 = 3;
/// The number of keepalive replies per lease duration while a heartbeat waits for the leader. An agent switches to another member after
/// less than half a lease duration of silence.
const KEEPALIVES_PER_LEASE: u32 = 4;
/// The session ends if the leader grants no lease for this many lease durations, because another member may be able to reach the leader.
const UNGRANTED_LEASES_MAX: u32 = 2;
/// Calls that are queued behind other messages. Further calls wait in the registry, which has its own limit.
const OPENS_MAX: usize = 16;
/// Batches of events that one agent may send per minute. An agent collects each batch for at least a second.
const EVENT_BATCHES_MAX: u32 = 120;
/// The period of that limit.
const MINUTE: Duration = Duration::from_secs(60);

type Outbox = mpsc::Sender<Result<ControllerMessage, Status>>;

/// Runs the session of node `name` until either side ends it.
pub(super) async fn serve(
    context: SessionContext,
    name: String,
    authenticated: Arc<Authenticated>,
    authorities: Authorities,
    inbound: Streaming<AgentMessage>,
    outbox: Outbox,
) {
    let result = match open_session(context, name.clone(), authenticated, authorities, inbound).await {
        Ok(mut session) => {
            tracing::info!(node = name, address = %session.agent.address, "a session has begun");
            session.run(&outbox).await
        }
        Err(status) => Err(status),
    };
    match result {
        Ok(()) => tracing::info!(node = name, "a session was ended by the agent"),
        Err(status) => {
            tracing::info!(node = name, %status, "a session has ended");
            let sent = tokio::time::timeout(STALLED_MAX, outbox.send(Err(status))).await;
            if !matches!(sent, Ok(Ok(()))) {
                tracing::debug!(node = name, "failed to send the reason to the agent");
            }
        }
    }
}

/// A granted heartbeat. The agent receives the grant only after all earlier decisions.
#[derive(Clone, Copy)]
struct Grant {
    sequence: u64,
    lease: Duration,
    /// Whether the desired state was compared since the grant.
    is_compared: bool,
}

struct Session {
    context: SessionContext,
    name: String,
    /// The Node at the start of the session.
    object: NodeObject,
    agent: reports::AgentInfo,
    /// The lease duration that the agent uses. An agent without `Feature::LeaseChanges` keeps that of the session's first Welcome.
    lease: Duration,
    authenticated: Arc<Authenticated>,
    authorities: Authorities,
    /// The controller addresses that the agent last received.
    endpoints: Vec<String>,
    /// The cluster's level when the node status was last forwarded, and the agent's complete status, including fields above that level.
    node_status: (u32, NodeStatus),
    /// The condition types of the last forwarded status, which this member may not have applied yet. Unused from `Feature::NodeProblems` on.
    forwarded_conditions: Vec<String>,
    inbound: Streaming<AgentMessage>,
    inbox: Inbox,
    peers: watch::Receiver<Arc<Peers>>,
    items: watch::Receiver<Items>,
    seen: ChangeCounters,
    view: AgentView,
    /// `None` for an agent that does not support items.
    known_items: Option<AgentItems>,
    settled: watch::Receiver<u64>,
    /// Revisions for which this node waits until all nodes have applied them.
    awaited: BTreeSet<u64>,
    /// The next messages, in order.
    pending_diffs: VecDeque<Desired>,
    replies: VecDeque<Down>,
    opens: VecDeque<Open>,
    /// The heartbeat that waits for the leader. `waiting` is the newest heartbeat that arrived since.
    renewal: Option<(u64, oneshot::Receiver<Option<Duration>>)>,
    waiting: Option<u64>,
    granted: Option<Grant>,
    granted_at: Instant,
    /// The time of the last keepalive reply, or of the start of the lease renewal.
    alive_at: Instant,
    last_received_at: Instant,
    sent_at: Instant,
    event_batches: (Instant, u32),
}

async fn open_session(
    desk: SessionContext,
    name: String,
    authenticated: Arc<Authenticated>,
    authorities: Authorities,
    mut inbound: Streaming<AgentMessage>,
) -> Result<Session, Status> {
    let first = tokio::time::timeout(HELLO_TIMEOUT, inbound.message()).await;
    let first = first.map_err(|_| Status::deadline_exceeded("timed out waiting for Hello"))??;
    let Some(Up::Hello(hello)) = first.and_then(|message| message.message) else {
        return Err(Status::invalid_argument("the first message has to be Hello"));
    };
    let agent = reports::AgentInfo {
        address: reports::check_address(&hello)?,
        schema_level: hello.schema_level,
        issuer: authenticated.issuer.clone(),
        certificate_expires: authenticated.not_after,
    };
    let opening = desk.openings.clone().acquire_owned().await;
    // The agent has acted on acknowledged writes. An older state would undo them.
    let state = read_state(&desk.node).await?;
    if state.revision() < hello.revision {
        return Err(Status::unavailable(format!(
            "the agent knows revision {}, this controller only {}",
            hello.revision,
            state.revision()
        )));
    }
    reports::check_level(&hello, state.level_needed_on(&name))?;
    let object = state.get(&node_key(&name)).and_then(object::into::<NodeObject>);
    let object = object.ok_or_else(|| dispatch::node_deleted_error(&name))?;
    super::csi::check_downgrade(&hello, &object, state.pods_on(&name))?;
    let Hello {
        revision,
        pods,
        node,
        items_revision,
        ..
    } = hello;
    let now = Instant::now();
    let knows_items = Feature::NodeItems.is_in(agent.schema_level);
    let welcome = welcome(&desk, &state, &object);
    let mut session = Session {
        // Other nodes do not wait for an agent that cannot report its progress.
        inbox: desk
            .sessions
            .register(&name, if knows_items { 0 } else { u64::MAX })?,
        peers: desk.peers.clone(),
        items: desk.items.clone(),
        settled: desk.settled.clone(),
        // The revisions that the agent awaited in its previous session are unknown here, so it awaits the revision of its items.
        awaited: (items_revision > 0)
            .then_some(items_revision)
            .into_iter()
            .collect(),
        known_items: knows_items.then(|| AgentItems::new(items_revision)),
        seen: ChangeCounters::default(),
        view: AgentView::new(revision, pods),
        pending_diffs: VecDeque::new(),
        endpoints: welcome.endpoints.clone(),
        node_status: (0, node.unwrap_or_default()),
        forwarded_conditions: Vec::new(),
        replies: VecDeque::from([Down::Welcome(welcome)]),
        opens: VecDeque::new(),
        renewal: None,
        waiting: None,
        granted: None,
        granted_at: now,
        alive_at: now,
        last_received_at: now,
        sent_at: now,
        event_batches: (now, 0),
        context: desk,
        name,
        object,
        agent,
        lease: leases::lease_duration(&state),
        authenticated,
        authorities,
        inbound,
    };
    session.update_certificates();
    // The session is notified of changes since `register` above, and this first diff covers all earlier changes.
    session.queue_diff(true);
    session.queue_item_diff();
    drop(opening);
    session.forward_status(state.level());
    // A Hello counts as a heartbeat, so the node becomes ready immediately. The reply is not needed.
    drop(session.context.renewals.renew(&session.name));
    Ok(session)
}

fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

fn welcome(context: &SessionContext, state: &State, object: &NodeObject) -> Welcome {
    let settings = state.settings().cloned().unwrap_or_default();
    Welcome {
        heartbeat_ms: millis(leases::heartbeat_interval(state)),
        lease_ms: millis(leases::lease_duration(state)),
        pod_cidr: object
            .spec
            .as_ref()
            .map(|spec| spec.pod_cidr.clone())
            .unwrap_or_default(),
        cluster_pod_cidr: settings.pod_cidr,
        cluster_domain: settings.cluster_domain,
        endpoints: context.node.endpoints(),
        schema_level: proto::SCHEMA_LEVEL,
        service_cidr: settings.service_cidr,
        csi_reports: object.status.as_ref().map_or(0, |status| status.csi_reports),
    }
}

impl Session {
    async fn run(&mut self, outbox: &Outbox) -> Result<(), Status> {
        loop {
            self.queue_grant();
            let ready = self.has_next();
            if !ready {
                self.sent_at = Instant::now();
            }
            let opens_room = self.opens.len() < OPENS_MAX;
            let compare = self.pending_diffs.is_empty();
            let renewing = self.renewal.is_some();
            let renewal = async {
                match &mut self.renewal {
                    Some((_, granted)) => granted.await.unwrap_or(None),
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                end = &mut self.inbox.end => {
                    return Err(end.unwrap_or_else(|_| Status::unavailable("this controller is stopping")));
                }
                permit = outbox.reserve(), if ready => {
                    let Ok(permit) = permit else { return Ok(()) };
                    if let Some(message) = next_message(&mut self.replies, &mut self.opens, &mut self.pending_diffs) {
                        permit.send(Ok(ControllerMessage { message: Some(message) }));
                    }
                    self.sent_at = Instant::now();
                }
                () = tokio::time::sleep_until(self.sent_at + STALLED_MAX), if ready => {
                    return Err(Status::resource_exhausted("the agent is not reading its messages"));
                }
                Some(open) = self.inbox.opens.recv(), if opens_room => self.opens.push_back(open),
                granted = renewal, if renewing => self.handle_renewal(granted)?,
                () = tokio::time::sleep_until(self.alive_at + self.lease / KEEPALIVES_PER_LEASE), if renewing => {
                    self.alive_at = Instant::now();
                    // Sequence numbers start at 1, so this reply does not answer the pending heartbeat.
                    self.reply(0, false);
                }
                changed = self.inbox.marks.changed(), if compare => {
                    if changed.is_err() {
                        return Err(Status::unavailable("this controller is stopping"));
                    }
                    self.queue_diff(false);
                }
                changed = self.peers.changed(), if compare => {
                    if changed.is_err() {
                        return Err(Status::unavailable("this controller is stopping"));
                    }
                    self.queue_diff(false);
                }
                changed = self.items.changed(), if compare && self.known_items.is_some() => {
                    if changed.is_err() {
                        return Err(Status::unavailable("this controller is stopping"));
                    }
                    self.queue_item_diff();
                }
                Ok(()) = self.settled.changed(), if !self.awaited.is_empty() => self.queue_settled(),
                message = self.inbound.message() => match message? {
                    Some(AgentMessage { message: Some(message) }) => self.handle_message(message)?,
                    Some(AgentMessage { message: None }) => {
                        return Err(Status::invalid_argument("an empty message, or one of a newer agent"));
                    }
                    None => return Ok(()),
                },
                () = outbox.closed() => return Ok(()),
                () = tokio::time::sleep_until(self.last_received_at + SILENT_LEASES_MAX * self.lease) => {
                    return Err(Status::deadline_exceeded("the agent is silent"));
                }
            }
        }
    }

    fn reply(&mut self, sequence: u64, granted: bool) {
        // An agent with a certificate of the old CA must renew it before that CA is retired.
        let rotation = self.context.node.ca_rotation();
        let issuing = self.authorities.issuing(rotation.borrow().as_ref());
        let renew = issuing.name() != self.authenticated.issuer;
        let reply = HeartbeatReply {
            sequence,
            granted,
            renew,
            lease_ms: millis(self.lease),
            time_ms: clock::now_ms(),
        };
        self.replies.push_back(Down::Heartbeat(reply));
    }

    /// Queues a lease grant after the diffs with all earlier decisions of the leader. A grant lets the agent start at-most-once pods, and
    /// those must not include a pod that was replaced.
    fn queue_grant(&mut self) {
        while let Some(grant) = self.granted
            && self.pending_diffs.is_empty()
        {
            if grant.is_compared {
                self.granted = None;
                self.lease = grant.lease;
                self.reply(grant.sequence, true);
            } else {
                self.granted = Some(Grant {
                    is_compared: true,
                    ..grant
                });
                self.queue_diff(false);
            }
        }
    }

    fn has_next(&self) -> bool {
        !(self.replies.is_empty() && self.opens.is_empty() && self.pending_diffs.is_empty())
    }

    /// Queues the changes that the agent has not received.
    fn queue_diff(&mut self, first: bool) {
        let marks = *self.inbox.marks.borrow_and_update();
        let peers = self.peers.borrow_and_update().clone();
        let used_changed = first || marks.used != self.seen.used;
        self.seen = marks;
        let state = self.context.node.local_state();
        let before = self.view.revision();
        let parts = self.view.diff(&state, &self.name, &peers, used_changed);
        if let Some(known) = &self.known_items {
            let leaving = parts.iter().flat_map(|part| &part.leaving);
            self.awaited.extend(leaving.map(|leaving| leaving.revision));
            if parts.iter().any(|part| !part.pods.is_empty()) {
                self.pending_diffs.extend(known.policies(&state, before));
            }
        }
        self.pending_diffs.extend(parts);
        self.queue_settled();
    }

    /// Sends the settled revision only if the agent awaits it.
    fn queue_settled(&mut self) {
        let revision = *self.settled.borrow_and_update();
        let waiting = self.awaited.split_off(&revision.saturating_add(1));
        if !std::mem::replace(&mut self.awaited, waiting).is_empty() {
            self.replies.push_back(Down::Settled(Settled { revision }));
        }
    }

    /// Updates the TLS Secrets that the agent needs, and returns whether they changed. Older agents serve no Ingress.
    fn update_certificates(&mut self) -> bool {
        let serves = Feature::Ingresses.is_in(self.agent.schema_level);
        serves
            && self
                .view
                .set_certificates(self.items.borrow().certificates(&self.name))
    }

    /// As `queue_diff`, for the items.
    fn queue_item_diff(&mut self) {
        // The Secrets must precede the Ingresses that reference them.
        if self.update_certificates() {
            self.queue_diff(false);
        }
        let Some(known) = &mut self.known_items else {
            return;
        };
        let items = self.items.borrow_and_update().clone();
        let parts = known.diff(&items, self.view.revision());
        if parts.iter().any(|part| is_awaited_by(part, &self.name)) {
            self.awaited.insert(items.revision());
        }
        self.pending_diffs.extend(parts);
        self.queue_settled();
    }

    fn handle_message(&mut self, message: Up) -> Result<(), Status> {
        self.last_received_at = Instant::now();
        match message {
            Up::Hello(_) => return Err(Status::invalid_argument("a session has one Hello")),
            Up::Heartbeat(Heartbeat {
                sequence,
                wall_clock_ms,
            }) => {
                self.inbox.record_clock(wall_clock_ms);
                // A session can outlive its certificate, so each heartbeat checks it.
                if let Err(ended) = self.authenticated.valid_identity(unix_now()) {
                    return Err(Status::unauthenticated(ended.to_string()));
                }
                self.queue_endpoints();
                self.forward_status_if_level_changed();
                match self.renewal {
                    Some(_) => self.waiting = Some(sequence),
                    None => self.renew(sequence),
                }
            }
            Up::Pods(reports) => {
                let mut own = reports::filter_pod_reports(reports.pods, &self.view);
                reports::clear_newer_fields(&mut own, self.context.node.applied().borrow().state.level());
                self.context.reports.submit_pods(&self.name, own);
            }
            Up::Node(status) => {
                self.node_status = (0, status);
                self.forward_status_if_level_changed();
            }
            Up::Events(reports) => self.record_events(reports.events),
            Up::Reached(Reached { revision }) => self.inbox.record_applied_revision(revision),
            Up::Usage(usage) => self.inbox.record_usage(reports::filter_usage(usage, &self.view)),
        }
        Ok(())
    }

    /// Forwards the node status again if the cluster's level has changed. The agent sends its status only once, and the level can rise
    /// later.
    fn forward_status_if_level_changed(&mut self) {
        let level = self.context.node.applied().borrow().state.level();
        if self.node_status.0 != level {
            self.forward_status(level);
        }
    }

    fn forward_status(&mut self, level: u32) {
        self.node_status.0 = level;
        let mut status = self.node_status.1.clone();
        if !Feature::NodeProblems.is_in(level) {
            let stored = self.context.node.local_state().get(&node_key(&self.name));
            let stored = stored.as_ref().map_or(&[][..], object::conditions);
            node_problems::add_resolved(&mut status.conditions, level, |name| {
                stored.iter().any(|it| it.r#type == name)
                    || self.forwarded_conditions.iter().any(|it| it == name)
            });
            self.forwarded_conditions = status.conditions.iter().map(|it| it.r#type.clone()).collect();
        }
        let status = reports::node_status(status, &self.agent, level);
        self.context.reports.submit_node(&self.name, status);
    }

    /// Sends changed controller addresses. All controllers can move during one session, and the agent must find one afterwards.
    fn queue_endpoints(&mut self) {
        if self.context.node.endpoints() != self.endpoints {
            let welcome = welcome(&self.context, &self.context.node.local_state(), &self.object);
            self.endpoints.clone_from(&welcome.endpoints);
            self.replies.push_back(Down::Welcome(welcome));
        }
    }

    fn record_events(&mut self, events: Vec<proto::v1::Event>) {
        let (since, count) = &mut self.event_batches;
        if since.elapsed() >= MINUTE {
            (*since, *count) = (Instant::now(), 0);
        }
        *count = count.saturating_add(1);
        if *count > EVENT_BATCHES_MAX {
            tracing::debug!(
                node = self.name,
                "an agent sends events too often; some are dropped"
            );
            return;
        }
        let state = self.context.node.local_state();
        let now = timestamp(clock::now_ms());
        let own = reports::filter_events(events, &self.view, &state, &self.object, now);
        self.context.events.record(own);
    }

    fn renew(&mut self, sequence: u64) {
        self.alive_at = Instant::now();
        self.renewal = Some((sequence, self.context.renewals.renew(&self.name)));
    }

    /// Adapts the session to the cluster's lease, and returns the duration that the agent will use for a granted lease.
    fn follow_lease_change(&mut self, granted: Option<Duration>) -> Result<Option<Duration>, Status> {
        let current = leases::lease_duration(&self.context.node.applied().borrow().state);
        if Feature::LeaseChanges.is_in(self.agent.schema_level) {
            // A lost node needs the shorter heartbeat interval before its first grant, or it would be lost again at each heartbeat.
            self.lease = self.lease.min(current);
            return Ok(granted);
        }
        // An older agent may keep a shorter lease, but only a new session replaces a longer one.
        if self.lease > current {
            return Err(Status::unavailable("the node lease was shortened"));
        }
        Ok(granted.filter(|lease| *lease >= self.lease).map(|_| self.lease))
    }

    /// Handles the leader's reply, and forwards the heartbeats that arrived meanwhile as one.
    fn handle_renewal(&mut self, granted: Option<Duration>) -> Result<(), Status> {
        let granted = self.follow_lease_change(granted)?;
        if let Some((sequence, _)) = self.renewal.take() {
            match granted {
                // A grant that is about to be sent is not delayed by later changes.
                Some(_) if self.granted.is_some_and(|grant| grant.is_compared) => {}
                Some(lease) => {
                    self.granted = Some(Grant {
                        sequence,
                        lease,
                        is_compared: false,
                    })
                }
                None => self.reply(sequence, false),
            }
        }
        if granted.is_some() {
            self.granted_at = Instant::now();
        } else if self.granted_at.elapsed() > UNGRANTED_LEASES_MAX * self.lease {
            return Err(Status::unavailable("this controller does not reach the leader"));
        }
        if let Some(sequence) = self.waiting.take() {
            self.renew(sequence);
        }
        Ok(())
    }
}

/// Whether the node must be notified once all nodes have applied this message. Its pods wait until the NetworkPolicies on all nodes admit
/// them, or until their addresses can be reused. An encryption key is replaced only after no node uses it.
fn is_awaited_by(part: &Desired, node: &str) -> bool {
    let is_told = part.items.iter().any(|item| match &item.item {
        Some(item::Item::Selected(pods)) => pods.node == node,
        Some(item::Item::Encryption(_)) => true,
        _ => false,
    });
    is_told
        || part
            .removed_items
            .iter()
            .any(|key| is_selection_key_for_node(key, node))
}

/// Returns the next message; short messages have priority.
fn next_message(
    replies: &mut VecDeque<Down>,
    opens: &mut VecDeque<Open>,
    parts: &mut VecDeque<Desired>,
) -> Option<Down> {
    let reply = replies.pop_front();
    let open = || opens.pop_front().map(Down::Open);
    reply
        .or_else(open)
        .or_else(|| parts.pop_front().map(Down::Desired))
}
