//! The `Watch` call: existing objects first, then changes. Each watch pulls from the ring of recent changes as its client reads.

mod node_leases;

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use authorization::access;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use model::Kind;
use nodes::watch::{ChangeBatch, ChangeRing, event_type};
use proto::state::v1::Key;
use proto::v1::Object;
use rpc::v1::{WatchEvent, WatchRequest};
use state::State;
use state::node_view::slices;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Status};

use self::node_leases::NodeLeaseWatch;
use super::conversion::ResponseVersion;
use super::endpoints_watch::GeneratedWatch;
use super::read::SNAPSHOT_LIFETIME;
use crate::Service;
use crate::audited_call::{CallInfo, Requester};
use crate::filter::Filter;
use crate::guard::watch_body::{EventContent, EventStreamSlot, Events, QueuedEvent};

/// Maximum number of changes or objects that a watch examines in one step, before it yields the thread.
const STEP_ITEMS: usize = 256;
/// A step also ends when its queued events have this size. Queued events keep their objects in memory until the client reads them.
const STEP_BYTES: usize = 16 << 10;
/// A watch without events gets a bookmark this often, so that the client can resume from a recent revision.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(30);
/// The interval for checking that the client still has its permission and that this controller is still a member.
const REAUTHORIZE_INTERVAL: Duration = Duration::from_secs(30);

/// The initial objects that are not sent yet.
enum InitialObjects {
    State {
        state: Weak<State>,
        after: Option<Key>,
        /// Keeps the state alive for a limited time.
        kept: AbortOnDropHandle<()>,
    },
    Events(VecDeque<Arc<Object>>),
}

impl InitialObjects {
    /// The snapshot expires after `life`. Otherwise a client that does not read would keep all old object versions in memory.
    fn from_state(state: State, life: Duration) -> Self {
        let whole = Arc::new(state);
        let state = Arc::downgrade(&whole);
        let keeping = tokio::spawn(async move {
            tokio::time::sleep(life).await;
            drop(whole);
        });
        Self::State {
            state,
            after: None,
            kept: AbortOnDropHandle::new(keeping),
        }
    }
}

/// The state of one watch.
struct WatchState {
    ring: ChangeRing,
    /// The kind whose changes it reads. None means all kinds, for generated objects.
    kind: Option<Kind>,
    notifications: watch::Receiver<u64>,
    filter: Filter,
    listing: Option<InitialObjects>,
    /// All events up to this revision are sent or in `queue`.
    revision: u64,
    /// The revision of the last event sent.
    last_sent_revision: u64,
    queue: VecDeque<QueuedEvent>,
    /// Set for EndpointSlices and Endpoints.
    generated: Option<GeneratedWatch>,
    /// Set if the filter can select the Leases of nodes.
    node_leases: Option<NodeLeaseWatch>,
    /// The interval between bookmarks.
    bookmark_interval: Duration,
    /// True when this member stops.
    stopped: watch::Receiver<bool>,
}

impl Service {
    pub(crate) async fn handle_watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<BoxStream<'static, Result<WatchEvent, Status>>, Status> {
        let version = ResponseVersion::from_request(&request);
        let outlet = request.extensions().get::<EventStreamSlot>().cloned();
        let requester = Requester::from_extensions(request.extensions())?;
        let request = request.into_inner();
        let (kind, namespace, fields) = (&request.kind, &request.namespace, &request.field_selector);
        let needs = access::for_collection("watch", kind, namespace, fields)?;
        let (state, kubernetes) = (self.node.local_state(), requester.kubernetes.as_ref());
        let needed = access::for_kubernetes_request(kubernetes, &state, &requester.who, needs.clone());
        drop(state);
        let authorized = self
            .authorize(CallInfo::reads("Watch"), requester, |_| Ok(needs))
            .await?;
        let who = authorized.who.clone();
        let events = self.watch_converted(request, version).await;
        let events = authorized.finish(events).await?;
        let node = self.node.clone();
        let allowed = move || {
            // A removed member receives no more changes, so the client would wait forever.
            if !node.members().iter().any(|info| info.id == node.id()) {
                return Err(Status::unavailable(
                    "this controller was removed from the cluster: watch at another controller",
                ));
            }
            authorization::check(&node.local_state(), &who, &needed)
        };
        let events = end_when_unauthorized(events, REAUTHORIZE_INTERVAL, allowed);
        let Some(outlet) = outlet else {
            return Ok(events.map_ok(QueuedEvent::into_event).boxed());
        };
        outlet.put(events);
        Ok(stream::empty().boxed())
    }

    pub(super) async fn do_watch(&self, request: WatchRequest) -> Result<Events, Status> {
        let filter = Filter::parse(
            &request.kind,
            &request.namespace,
            &request.label_selector,
            &request.field_selector,
        )?;
        let events = filter.kind == Kind::Event;
        let ring = if events { self.events.ring() } else { &self.ring };
        let is_new = request.revision == 0;
        let state = match is_new && !events {
            true => self.state().await?,
            false => self.node.local_state(),
        };
        let (made, next) = match slices::is_generated_kind(filter.kind) {
            true => {
                let (made, next) = self
                    .open_generated(state.clone(), filter.clone(), request.revision)
                    .await?;
                (Some(made), next)
            }
            false => (None, VecDeque::new()),
        };
        let (listing, revision) = match (is_new, events) {
            (true, true) => {
                let (events, revision) = self.events.list();
                (Some(InitialObjects::Events(events.into())), revision)
            }
            (true, false) => {
                let revision = state.revision();
                (
                    Some(InitialObjects::from_state(state, SNAPSHOT_LIFETIME)),
                    revision,
                )
            }
            (false, _) => (None, request.revision),
        };
        let node_leases = NodeLeaseWatch::new(&self.node, &filter);
        let kind = made.is_none().then_some(filter.kind);
        let watching = WatchState {
            ring: ring.clone(),
            kind,
            notifications: ring.subscribe(kind),
            filter,
            listing,
            revision,
            last_sent_revision: revision,
            queue: next,
            generated: made,
            node_leases,
            bookmark_interval: BOOKMARK_INTERVAL,
            stopped: self.stopped.clone(),
        };
        // The error is sent in the stream like every other expiry, so clients need only one code path to relist.
        if events && revision > ring.head() {
            let foreign = Status::out_of_range(format!(
                "revision {revision} of Events belongs to another controller: list again"
            ));
            return Ok(stream::iter([Err(foreign)]).boxed());
        }
        Ok(stream::unfold(Some(watching), next_event).boxed())
    }

    /// Begins a watch of generated objects, and returns it with its first events. `revision` is 0 for a new watch.
    async fn open_generated(
        &self,
        state: State,
        filter: Filter,
        revision: u64,
    ) -> Result<(GeneratedWatch, VecDeque<QueuedEvent>), Status> {
        let mut unseen = Vec::new();
        if revision > 0 {
            // A state is published before its changes.
            let (mut news, mut stopped) = (self.ring.subscribe(None), self.stopped.clone());
            while self.ring.head() < state.revision() {
                tokio::select! {
                    biased;
                    _ = stopped.wait_for(|stopped| *stopped) => return Err(stopping()),
                    changed = news.changed() => changed.map_err(|_| stopping())?,
                }
            }
            // If the revision has expired, the first step of the watch reports that.
            if let Ok(batch) = self.ring.after(revision, None, usize::MAX) {
                unseen.extend(
                    batch
                        .changes
                        .into_iter()
                        .filter(|it| it.revision <= state.revision()),
                );
            }
        }
        let service = self.clone();
        let open = move || {
            let watch = GeneratedWatch::new(service, &state, &filter);
            let first = match revision {
                0 => watch.initial_events().collect(),
                _ => watch
                    .unseen_deletions(&state, &unseen, &filter, revision)
                    .collect(),
            };
            (watch, first)
        };
        self.pages.scan(open).await
    }
}

/// Ends a watch with an error when `allowed` fails.
fn end_when_unauthorized(
    events: Events,
    interval: Duration,
    allowed: impl Fn() -> Result<(), Status> + Send + 'static,
) -> Events {
    let refused = Box::pin(async move {
        loop {
            tokio::time::sleep(interval).await;
            if let Err(status) = allowed() {
                return status;
            }
        }
    });
    let bounded = stream::unfold(Some((events, refused)), |watch| async move {
        let (mut events, mut refused) = watch?;
        tokio::select! {
            biased;
            status = &mut refused => Some((Err(status), None)),
            event = events.next() => Some((event?, Some((events, refused)))),
        }
    });
    bounded.boxed()
}

fn expired(cause: nodes::watch::RevisionTooOld) -> Status {
    Status::out_of_range(cause.to_string())
}

fn stopping() -> Status {
    Status::unavailable("this controller is stopping: watch at another controller")
}

/// Returns the next event and the remaining watch, which is none after the last event.
async fn next_event(
    watching: Option<WatchState>,
) -> Option<(Result<QueuedEvent, Status>, Option<WatchState>)> {
    let mut watching = watching?;
    let mut mark = Instant::now() + watching.bookmark_interval;
    loop {
        if let Some(mut event) = watching.queue.pop_front() {
            event.is_last = watching.queue.is_empty();
            watching.last_sent_revision = event.revision;
            return Some((Ok(event), Some(watching)));
        }
        if watching.listing.is_some() {
            if let Err(status) = watching.queue_initial_events() {
                return Some((Err(status), None));
            }
            if watching.queue.is_empty() {
                // A selector that matches few of many objects must not occupy the thread.
                tokio::task::yield_now().await;
            }
            continue;
        }
        let renewal = watching.node_leases.as_ref().map(NodeLeaseWatch::next_renewal);
        // Mark the notification as seen before reading the ring, so that any later change wakes this task.
        watching.notifications.borrow_and_update();
        match watching.queue_changes() {
            Err(status) => return Some((Err(status), None)),
            Ok(true) => {}
            Ok(false) if renewal.is_some_and(|time| time <= Instant::now()) => {
                if let Some(leases) = &mut watching.node_leases {
                    watching
                        .queue
                        .extend(leases.renew(&watching.filter, watching.revision));
                }
                tokio::task::yield_now().await;
            }
            Ok(false) if mark <= Instant::now() => {
                mark = Instant::now() + watching.bookmark_interval;
                if watching.last_sent_revision < watching.revision {
                    watching.queue.push_back(bookmark(watching.revision));
                }
            }
            Ok(false) => tokio::select! {
                biased;
                // No more events come after the member stops or the ring closes.
                _ = watching.stopped.wait_for(|stopped| *stopped) => return Some((Err(stopping()), None)),
                changed = watching.notifications.changed() => {
                    if changed.is_err() {
                        return Some((Err(stopping()), None));
                    }
                }
                () = tokio::time::sleep_until(renewal.map_or(mark, |time| time.min(mark))) => {}
            },
        }
    }
}

impl WatchState {
    /// Queues the next initial events. It examines at most [`STEP_ITEMS`] objects.
    fn queue_initial_events(&mut self) -> Result<(), Status> {
        let mut bytes = 0;
        // Initial events are ordered by name and not by revision. So they carry no revision: a client that resumed from one would miss
        // other objects.
        let mut queue = |content| {
            let event = QueuedEvent::new(0, content);
            bytes += event.bytes();
            self.queue.push_back(event);
            bytes >= STEP_BYTES
        };
        match self.listing.take() {
            None => {}
            Some(InitialObjects::Events(mut events)) => {
                for event in std::iter::from_fn(|| events.pop_front()).take(STEP_ITEMS) {
                    if self.filter.matches(&event) && queue(EventContent::ListedEvent(event)) {
                        break;
                    }
                }
                self.listing = (!events.is_empty()).then_some(InitialObjects::Events(events));
            }
            Some(InitialObjects::State { state, after, kept }) => {
                let Some(whole) = state.upgrade() else {
                    return Err(Status::out_of_range(
                        "the client did not read the initial events in time: list again",
                    ));
                };
                let after = match self.node_leases {
                    Some(_) => node_leases::queue_initial(&whole, &self.filter, after.as_ref(), queue),
                    None => (1..)
                        .zip(whole.select(self.filter.scope(), after.as_ref()))
                        .find_map(|(count, stored)| {
                            let is_full = self.filter.matches_stored(&stored)
                                && queue(EventContent::Listed(stored.clone()));
                            (is_full || count == STEP_ITEMS).then(|| stored.key())
                        }),
                };
                self.listing = after
                    .is_some()
                    .then_some(InitialObjects::State { state, after, kept });
            }
        }
        if self.listing.is_none() {
            self.queue.push_back(bookmark(self.revision));
        }
        Ok(())
    }

    /// Queues the events of the next changes, and returns whether there were any changes.
    fn queue_changes(&mut self) -> Result<bool, Status> {
        let ChangeBatch { changes, reached } = self
            .ring
            .after(self.revision, self.kind, STEP_ITEMS)
            .map_err(expired)?;
        self.revision = reached;
        let (mut events, mut bytes) = (Vec::new(), 0);
        let last = changes.iter().position(|change| {
            let stored = event_type(change, |object| self.filter.matches(object));
            let stored = stored.map(|happened| EventContent::Changed(happened, change.clone()));
            let lease = self
                .node_leases
                .as_ref()
                .and_then(|leases| leases.event(change, &self.filter));
            for content in stored.into_iter().chain(lease) {
                let event = QueuedEvent::new(change.revision, content);
                bytes += event.bytes();
                events.push((change, event));
            }
            bytes >= STEP_BYTES
        });
        if let Some(last) = last {
            self.revision = changes[last].revision;
        }
        let changes = last.map_or(&changes[..], |last| &changes[..=last]);
        if let Some(generated) = &mut self.generated {
            self.queue.extend(generated.events(changes, &self.filter));
            events.retain(|(change, _)| !generated.supersedes(change.object()));
        }
        self.queue.extend(events.into_iter().map(|(_, event)| event));
        Ok(!changes.is_empty())
    }
}

fn bookmark(revision: u64) -> QueuedEvent {
    QueuedEvent::new(revision, EventContent::Bookmark)
}

#[cfg(test)]
mod tests;
