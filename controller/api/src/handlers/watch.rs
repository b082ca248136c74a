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
        let kind = (made.is_none() && node_leases.is_none()).then_some(filter.kind);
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
mod tests {
    use model::object;
    use proto::v1::{ConfigMap, ObjectMeta};
    use state::Change;
    use tonic::Code;

    use super::*;

    fn added(revision: u64, namespace: &str) -> Change {
        let map = ConfigMap {
            metadata: Some(ObjectMeta {
                name: format!("map-{revision}"),
                namespace: namespace.to_owned(),
                resource_version: revision.to_string(),
                ..Default::default()
            }),
            ..Default::default()
        };
        Change::for_external_put(revision, None, Arc::new(object::from(map)))
    }

    fn new_watch(ring: &ChangeRing, revision: u64, namespace: &str) -> (WatchState, watch::Sender<bool>) {
        let (stop, stopped) = watch::channel(false);
        let watching = WatchState {
            ring: ring.clone(),
            kind: Some(Kind::ConfigMap),
            notifications: ring.subscribe(Some(Kind::ConfigMap)),
            filter: Filter::parse("ConfigMap", namespace, "", "").unwrap(),
            listing: None,
            revision,
            last_sent_revision: revision,
            queue: VecDeque::new(),
            generated: None,
            node_leases: None,
            bookmark_interval: Duration::from_millis(1),
            stopped,
        };
        (watching, stop)
    }

    #[tokio::test]
    async fn watch_sends_matching_events_and_bookmarks() {
        let ring = ChangeRing::new(10);
        ring.push(vec![added(11, "web"), added(12, "other")]);
        let (watch, _stop) = new_watch(&ring, 10, "web");
        let (first, watch) = next_event(Some(watch)).await.unwrap();
        let first = first.unwrap().into_event();
        assert_eq!((first.r#type.as_str(), first.revision), ("ADDED", 11));
        // No further change matches, so a bookmark for revision 12 follows.
        let (event, watch) = next_event(watch).await.unwrap();
        let event = event.unwrap().into_event();
        assert_eq!((event.r#type.as_str(), event.revision), ("BOOKMARK", 12));
        ring.push(vec![added(13, "web")]);
        let (next, _) = next_event(watch).await.unwrap();
        assert_eq!(next.unwrap().revision, 13);
    }

    #[tokio::test(start_paused = true)]
    async fn bookmarks_are_sent_despite_constant_unrelated_changes() {
        let ring = ChangeRing::new(10);
        let (mut watch, _stop) = new_watch(&ring, 10, "web");
        watch.bookmark_interval = BOOKMARK_INTERVAL;
        let others = async {
            for revision in 11..20 {
                ring.push(vec![added(revision, "other")]);
                tokio::time::sleep(BOOKMARK_INTERVAL * 2 / 5).await;
            }
        };
        let event = tokio::select! {
            event = next_event(Some(watch)) => event.unwrap().0.unwrap().into_event(),
            () = others => panic!("no bookmark was sent"),
        };
        assert_eq!((event.r#type.as_str(), event.revision), ("BOOKMARK", 13));
    }

    /// Reads `count` events of the namespace `web`, and returns their revisions and the last of them.
    async fn read(ring: &ChangeRing, from: u64, count: usize) -> (Vec<u64>, u64) {
        let (mut watch, _stop) = new_watch(ring, from, "web");
        watch.bookmark_interval = Duration::from_secs(3600);
        let (mut seen, mut at, mut watch) = (Vec::new(), from, Some(watch));
        while seen.len() < count {
            let (event, next) = next_event(watch).await.expect("the watch goes on");
            let event = event.expect("nothing is too old");
            at = event.revision;
            seen.push(event.revision);
            watch = next;
        }
        (seen, at)
    }

    #[tokio::test]
    async fn watch_resumes_at_another_member_without_gaps_or_duplicates() {
        let entry = |revision: u64| {
            added(
                revision,
                if revision.is_multiple_of(3) {
                    "other"
                } else {
                    "web"
                },
            )
        };
        let wanted: Vec<u64> = (11_u64..=40)
            .filter(|revision| !revision.is_multiple_of(3))
            .collect();
        for cut in 0..wanted.len() {
            // The second member is behind the client, level with it, or ahead, and received its changes in other batches.
            for ahead in [11, 20, 30, 40] {
                let (first, second) = (ChangeRing::new(10), ChangeRing::new(10));
                first.push((11..=40).map(entry));
                second.push((11..=ahead).map(entry));
                let (mut seen, at) = read(&first, 10, cut).await;
                let later = tokio::spawn(async move {
                    for revision in ahead + 1..=40 {
                        second.push(vec![entry(revision)]);
                    }
                    second
                });
                let second = later.await.expect("the pushes");
                let (rest, _) = read(&second, at, wanted.len() - cut).await;
                seen.extend(rest);
                assert_eq!(seen, wanted, "after {cut} events, the other at {ahead}");
            }
        }
    }

    #[tokio::test]
    async fn large_events_are_queued_one_at_a_time_and_none_is_skipped() {
        let ring = ChangeRing::new(10);
        let large = "x".repeat(STEP_BYTES);
        ring.push((11..=13).map(|revision| added(revision, &large)));
        let (watch, _stop) = new_watch(&ring, 10, "");
        let mut watch = Some(watch);
        for revision in 11..=13 {
            let (event, next) = next_event(watch).await.unwrap();
            let event = event.unwrap();
            assert_eq!((event.revision, event.is_last), (revision, true));
            watch = next;
        }
    }

    #[tokio::test]
    async fn a_reader_that_is_too_slow_is_dropped() {
        let ring = ChangeRing::new(10);
        ring.push(vec![added(11, "web")]);
        let (watch, _stop) = new_watch(&ring, 10, "");
        let (_, watch) = next_event(Some(watch)).await.unwrap();
        ring.reset(50);
        let (dropped, watch) = next_event(watch).await.unwrap();
        assert_eq!(dropped.unwrap_err().code(), Code::OutOfRange);
        assert!(next_event(watch).await.is_none());
    }

    #[tokio::test]
    async fn unread_initial_events_release_their_snapshot() {
        let ring = ChangeRing::new(10);
        let (mut watch, _stop) = new_watch(&ring, 10, "");
        let listing = InitialObjects::from_state(State::new(), Duration::ZERO);
        if let InitialObjects::State { state, .. } = &listing {
            testkit::eventually_true("the release of the snapshot", || state.strong_count() == 0).await;
        }
        watch.listing = Some(listing);
        let (ended, watch) = next_event(Some(watch)).await.unwrap();
        assert_eq!(ended.unwrap_err().code(), Code::OutOfRange);
        assert!(watch.is_none());
    }

    #[tokio::test]
    async fn watch_is_terminated_when_permission_is_revoked() {
        let refused = || Err(Status::permission_denied("no more"));
        let mut watch = end_when_unauthorized(stream::pending().boxed(), Duration::from_millis(1), refused);
        let ended = watch.next().await.unwrap();
        assert_eq!(ended.unwrap_err().code(), Code::PermissionDenied);
        assert!(watch.next().await.is_none());
    }

    #[tokio::test]
    async fn a_watch_ends_when_its_member_stops() {
        let ring = ChangeRing::new(10);
        let (watch, stop) = new_watch(&ring, 10, "");
        let next = tokio::spawn(next_event(Some(watch)));
        stop.send_replace(true);
        let (ended, watch) = next.await.unwrap().unwrap();
        assert_eq!(ended.unwrap_err().code(), Code::Unavailable);
        assert!(watch.is_none());
    }
}
