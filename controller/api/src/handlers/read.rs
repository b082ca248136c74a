//! The `Get`, `List` and `Why` calls.

use std::cell::Cell;
use std::collections::VecDeque;
use std::net::SocketAddrV4;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use host::clock;
use kube_api::{PageItem, PageSlot};
use model::{Kind, object};
use nodes::session::controllers;
use proto::Message;
use proto::state::v1::Key;
use proto::v1::Object;
use rpc::load::{self, Quota, Share};
use rpc::v1::{GetRequest, ListRequest, ListResponse, Refusal, Refusals, WhyResponse};
use state::node_view::node_leases::{self, LeaseGenerator};
use state::node_view::slices::{self, PodCache, SliceGenerator};
use state::rbac::RbacUser;
use state::{NameFilter, State, StoredObject};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::delete::not_found_status;
use super::diagnose::FindingsQuery;
use crate::filter::Filter;
use crate::{Service, blocking};

/// Maximum size of a page, unless a single object is larger.
const PAGE_BYTES_MAX: usize = 16 << 20;
/// Maximum number of objects in a page.
const PAGE_OBJECTS_MAX: usize = 10_000;
/// Maximum number of pages that are assembled concurrently. Each copies its objects before it counts as an unread response.
const SCANS_MAX: usize = 4;
/// Maximum number of pages that are assembled concurrently for one user, out of [`SCANS_MAX`].
const USER_SCANS_MAX: usize = 2;
/// A larger page is encoded on the blocking thread pool.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of snapshots that are kept for paginated lists.
const SNAPSHOTS_MAX: usize = 32;
/// The lifetime of such a snapshot. Clients request the next page within seconds.
pub(crate) const SNAPSHOT_LIFETIME: Duration = Duration::from_secs(120);

tokio::task_local! {
    /// The permit that limits concurrent scans, if the current call holds one.
    static SCAN_PERMIT: Cell<Option<Share>>;
}

/// Runs a call and keeps its scan permit until `call` completes, so that pages cannot pile up while they wait to be encoded and counted.
pub(crate) fn with_scan_permit<F: Future>(call: F) -> impl Future<Output = F::Output> {
    SCAN_PERMIT.scope(Cell::new(None), call)
}

/// The snapshot that a list is read from.
#[derive(Clone)]
enum ListSnapshot {
    State(Box<State>, Arc<PodCache>),
    /// All events, sorted by namespace and name.
    Events(Arc<Vec<Arc<Object>>>, u64),
}

impl ListSnapshot {
    fn revision(&self) -> u64 {
        match self {
            Self::State(state, _) => state.revision(),
            Self::Events(_, revision) => *revision,
        }
    }

    fn is_events(&self) -> bool {
        matches!(self, Self::Events(..))
    }

    /// Counts the objects after a key, for a filter without selectors. None: the kind's objects are generated, so counting is expensive.
    fn count(&self, filter: &Filter, after: &Key) -> Option<usize> {
        match self {
            Self::State(..) if has_generated_objects(filter) => None,
            Self::State(state, _) => Some(state.select(filter.scope(), Some(after)).count()),
            Self::Events(events, _) => {
                let later = events_after(events, Some(after)).iter();
                Some(later.filter(|event| filter.matches(event)).count())
            }
        }
    }

    /// Like [`ListSnapshot::page`], but copies no object. None: the kind's objects are not stored in the state.
    fn referenced_page(
        &self,
        filter: &Filter,
        after: Option<&Key>,
        limit: usize,
    ) -> Option<(Vec<PageItem>, Option<Key>)> {
        let state = match self {
            Self::State(state, _) if !has_generated_objects(filter) => state,
            Self::State(..) | Self::Events(..) => return None,
        };
        let selected = state.select(filter.scope(), after);
        let wanted = selected.filter(|stored| filter.matches_stored(stored));
        let (page, has_more) = take_page(wanted, limit, StoredObject::encoded_bytes);
        let last = page.last().filter(|_| has_more).map(StoredObject::key);
        let items = page.into_iter().map(|stored| PageItem {
            bytes: stored.encoded_bytes(),
            load: Box::new(move || stored.object().into_owned()),
        });
        Some((items.collect(), last))
    }

    /// Returns one page, and the key of its last object if more follow.
    fn page(
        &self,
        filter: &Filter,
        after: Option<&Key>,
        limit: usize,
        controllers: &[SocketAddrV4],
    ) -> (Vec<Object>, Option<Key>) {
        match self {
            Self::State(state, pods) if slices::is_generated_kind(filter.kind) => {
                let objects = SliceGenerator { state, controllers }.select(
                    filter.scope(),
                    filter.service(),
                    after,
                    pods,
                );
                page(objects.filter(|object| filter.matches(object)), limit)
            }
            Self::State(state, _) if node_leases::is_in_scope(filter.scope()) => {
                let now_ms = clock::now_ms();
                let leases = LeaseGenerator { state, now_ms }.select(filter.scope(), after);
                page(leases.filter(|lease| filter.matches(lease)), limit)
            }
            Self::State(state, _) => {
                let wanted = state
                    .select(filter.scope(), after)
                    .filter(|stored| filter.matches_stored(stored));
                page(wanted.map(|stored| stored.object().into_owned()), limit)
            }
            Self::Events(events, _) => {
                let wanted = events_after(events, after)
                    .iter()
                    .filter(|event| filter.matches(event));
                page(wanted.map(|event| event.as_ref().clone()), limit)
            }
        }
    }
}

fn has_generated_objects(filter: &Filter) -> bool {
    slices::is_generated_kind(filter.kind) || node_leases::is_in_scope(filter.scope())
}

fn events_after<'a>(events: &'a [Arc<Object>], after: Option<&Key>) -> &'a [Arc<Object>] {
    let start = events.partition_point(|event| {
        let meta = object::meta(event);
        after.is_some_and(|after| (&meta.namespace, &meta.name) <= (&after.namespace, &after.name))
    });
    &events[start..]
}

/// Takes as many objects as fit a page, and returns the key of the last one if more follow.
fn page(objects: impl Iterator<Item = Object>, limit: usize) -> (Vec<Object>, Option<Key>) {
    let (page, has_more) = take_page(objects, limit, Message::encoded_len);
    let last = page.last().filter(|_| has_more).map(object::key);
    (page, last)
}

/// Takes as many items as fit a page, and returns whether more follow.
fn take_page<T>(items: impl Iterator<Item = T>, limit: usize, size: fn(&T) -> usize) -> (Vec<T>, bool) {
    let mut page = Vec::new();
    let mut bytes = 0;
    for item in items {
        bytes += size(&item) + 8;
        if !page.is_empty() && (page.len() >= limit || bytes > PAGE_BYTES_MAX) {
            return (page, true);
        }
        page.push(item);
    }
    (page, false)
}

/// The snapshots of paginated lists, and the limit on concurrent scans.
#[derive(Clone)]
pub(crate) struct Paginator {
    snapshots: Arc<Mutex<VecDeque<CachedSnapshot>>>,
    scan_permits: Quota,
}

struct CachedSnapshot {
    snapshot: ListSnapshot,
    renewed: Instant,
    /// The `continue` token of the latest request, or empty after a first page.
    token: String,
}

impl Default for Paginator {
    fn default() -> Self {
        Self {
            snapshots: Arc::default(),
            scan_permits: Quota::new(USER_SCANS_MAX, SCANS_MAX),
        }
    }
}

impl Paginator {
    /// Runs a scan of many objects on the blocking thread pool, once the current user gets a scan permit.
    pub(crate) async fn scan<T: Send + 'static>(
        &self,
        scan: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let permit = self.scan_permits.acquire_with_timeout(&load::user(), 1).await?;
        // The scan continues if the client disconnects, so the blocking task holds the permit.
        let (result, permit) = blocking(move || (scan(), permit)).await?;
        if SCAN_PERMIT.try_with(|held| held.set(Some(permit))).is_err() {
            tracing::trace!("releasing a scan permit before the response is encoded");
        }
        Ok(result)
    }

    /// Caches a snapshot and renews its lifetime. A request that repeats the latest `token` renews nothing, so that a token expires.
    fn cache_snapshot(&self, snapshot: ListSnapshot, token: String) {
        let mut kept = self.snapshots.lock().unwrap_or_else(PoisonError::into_inner);
        let is_same = |cached: &CachedSnapshot| cached.is(snapshot.is_events(), snapshot.revision());
        if !token.is_empty() && kept.iter().any(|cached| is_same(cached) && cached.token == token) {
            return;
        }
        kept.retain(|cached| !is_same(cached) && cached.renewed.elapsed() < SNAPSHOT_LIFETIME);
        kept.push_back(CachedSnapshot {
            snapshot,
            renewed: Instant::now(),
            token,
        });
        while kept.len() > SNAPSHOTS_MAX {
            kept.pop_front();
        }
    }

    fn find_snapshot(&self, events: bool, revision: u64) -> Option<ListSnapshot> {
        let mut kept = self.snapshots.lock().unwrap_or_else(PoisonError::into_inner);
        kept.retain(|cached| cached.renewed.elapsed() < SNAPSHOT_LIFETIME);
        let found = kept.iter().find(|cached| cached.is(events, revision));
        found.map(|cached| cached.snapshot.clone())
    }
}

impl CachedSnapshot {
    fn is(&self, events: bool, revision: u64) -> bool {
        self.snapshot.revision() == revision && self.snapshot.is_events() == events
    }
}

/// The position of a paginated list, formatted as `1:REVISION:NAMESPACE/NAME!REMAINING`.
///
/// An older member reads `!REMAINING` as part of the name. That is the same position, because `!` sorts before the characters of a name.
#[derive(Clone, Debug, PartialEq)]
struct ContinueToken {
    /// 0: the list continues at the current revision.
    revision: u64,
    /// The last returned object.
    after: Key,
    /// The number of later objects, so that only the first page has to count them.
    remaining: Option<usize>,
}

impl ContinueToken {
    fn parse(text: &str, kind: Kind) -> Option<Self> {
        let (revision, place) = text.strip_prefix("1:")?.split_once(':')?;
        let (place, remaining) = place.rsplit_once('!').unwrap_or((place, ""));
        let (namespace, name) = place.split_once('/')?;
        Some(Self {
            revision: revision.parse().ok()?,
            after: object::make_key(kind, namespace, name),
            remaining: remaining.parse().ok(),
        })
    }

    /// The error for a token whose snapshot is no longer cached. As in Kubernetes (apiserver/pkg/storage/etcd3/errors.go), it carries a
    /// token for the rest of the list at the current revision.
    fn expired(&self) -> Status {
        let inconsistent = Self {
            revision: 0,
            after: self.after.clone(),
            remaining: None,
        };
        let message = format!(
            "the list at revision {} has expired on this controller: list again",
            self.revision
        );
        let refusals = vec![Refusal {
            message: message.clone(),
            reason: "Expired".to_owned(),
            cause: kube_api::CONTINUE_EXPIRED.to_owned(),
            value: inconsistent.to_string(),
            ..Refusal::default()
        }];
        Status::with_details(
            Code::OutOfRange,
            message,
            Refusals { refusals }.encode_to_vec().into(),
        )
    }
}

impl std::fmt::Display for ContinueToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "1:{}:{}/{}!",
            self.revision, self.after.namespace, self.after.name
        )?;
        self.remaining
            .map_or(Ok(()), |remaining| write!(f, "{remaining}"))
    }
}

/// Whether the response has `remaining`. As in Kubernetes, a list with a selector has none, because every object would be evaluated.
fn counts_remaining(request: &ListRequest, filter: &Filter) -> bool {
    let fields = &request.field_selector;
    let selects_only_crd = matches!(filter.scope().names, NameFilter::Prefix(_)) && !fields.contains(',');
    (1..PAGE_OBJECTS_MAX).contains(&(request.limit as usize))
        && request.label_selector.is_empty()
        && (fields.is_empty() || selects_only_crd)
}

impl Service {
    pub(crate) async fn do_get(&self, request: &GetRequest) -> Result<Object, Status> {
        let (kind, key) = crate::parse_key(request.key.as_ref())?;
        let found = if kind == Kind::Event {
            let event = self.events.get(&key.namespace, &key.name);
            event.map(|event| event.as_ref().clone())
        } else {
            self.look_up(&self.read_state(request.stale).await?, kind, &key)
        };
        found.ok_or_else(|| not_found_status(kind, &key))
    }

    /// Returns one page. With a `slot`, stored objects are put there by reference, and not into the response.
    pub(crate) async fn do_list(
        &self,
        request: ListRequest,
        slot: Option<PageSlot>,
    ) -> Result<ListResponse, Status> {
        let filter = Filter::parse(
            &request.kind,
            &request.namespace,
            &request.label_selector,
            &request.field_selector,
        )?;
        let invalid = || Status::invalid_argument("the `continue` token is invalid");
        let token = match request.r#continue.as_str() {
            "" => None,
            text => Some(ContinueToken::parse(text, filter.kind).ok_or_else(invalid)?),
        };
        let source = match &token {
            Some(token) if token.revision > 0 => self.continued_snapshot(filter.kind, token)?,
            _ => self.new_snapshot(filter.kind, request.stale).await?,
        };
        let limit = match request.limit {
            0 => PAGE_OBJECTS_MAX,
            limit => (limit as usize).min(PAGE_OBJECTS_MAX),
        };
        let (read, counts) = (source.clone(), counts_remaining(&request, &filter));
        let controllers = controllers(&self.node);
        let make = move || {
            let after = token.as_ref().map(|token| &token.after);
            let referenced = slot.and_then(|slot| Some((slot, read.referenced_page(&filter, after, limit)?)));
            let (referenced_count, (items, last)) = match referenced {
                Some((slot, (references, last))) => {
                    let count = references.len();
                    slot.put(references);
                    (count, (Vec::new(), last))
                }
                None => (0, read.page(&filter, after, limit, &controllers)),
            };
            let bytes: usize = items.iter().map(Message::encoded_len).sum();
            let known = token.and_then(|token| token.remaining?.checked_sub(items.len() + referenced_count));
            let next = last.map(|after| ContinueToken {
                revision: read.revision(),
                remaining: counts
                    .then(|| known.or_else(|| read.count(&filter, &after)))
                    .flatten(),
                after,
            });
            (items, next, bytes)
        };
        let (items, next, bytes) = self.pages.scan(make).await?;
        if bytes > INLINE_BYTES_MAX {
            load::leave_serving_thread().await;
        }
        let revision = source.revision();
        if next.is_some() {
            self.pages.cache_snapshot(source, request.r#continue);
        }
        Ok(ListResponse {
            items,
            revision,
            remaining: next
                .as_ref()
                .and_then(|next| next.remaining)
                .map(|count| count as u64),
            r#continue: next.map_or_else(String::new, |next| next.to_string()),
        })
    }

    pub(crate) async fn do_why(&self, who: &RbacUser, request: &GetRequest) -> Result<WhyResponse, Status> {
        let (kind, key) = crate::parse_key(request.key.as_ref())?;
        if kind == Kind::Event {
            return Err(Status::invalid_argument(
                "an Event has no diagnosis: specify the object that it is about",
            ));
        }
        let state = self.read_state(request.stale).await?;
        let object = self
            .look_up(&state, kind, &key)
            .ok_or_else(|| not_found_status(kind, &key))?;
        let events = self.events.clone();
        let caller = who.clone();
        let diagnosed = blocking(move || {
            let diagnoser = diagnose::Diagnoser {
                state: &state,
                events: &|uid: &str| events.for_object(uid),
                now_ms: clock::now_ms(),
            };
            let pods = diagnose::isolation::sample_pods(&state, &object);
            let queries = pods
                .iter()
                .filter_map(|pod| FindingsQuery::new(&state, &caller, pod));
            (diagnoser.reasons(&object), Vec::from_iter(queries))
        });
        let (mut reasons, queries) = diagnosed.await?;
        let findings = Vec::from_iter(queries.iter().map(|query| self.query_findings(who, query)));
        let findings = futures_util::future::join_all(findings).await;
        let pods = queries.iter().map(FindingsQuery::pod_name);
        diagnose::isolation::add_findings(&mut reasons, pods.zip(findings));
        Ok(WhyResponse { reasons })
    }

    async fn read_state(&self, stale: bool) -> Result<State, Status> {
        if stale {
            Ok(self.node.local_state())
        } else {
            self.state().await
        }
    }

    /// Returns the stored or generated object with this key.
    fn look_up(&self, state: &State, kind: Kind, key: &Key) -> Option<Object> {
        if kind == Kind::Lease {
            let now_ms = clock::now_ms();
            return LeaseGenerator { state, now_ms }.get(key);
        }
        if !slices::is_generated_kind(kind) {
            return state.get(key);
        }
        let controllers = &controllers(&self.node);
        SliceGenerator { state, controllers }.get(kind, key)
    }

    async fn new_snapshot(&self, kind: Kind, stale: bool) -> Result<ListSnapshot, Status> {
        if kind == Kind::Event {
            let (events, revision) = self.events.list();
            return Ok(ListSnapshot::Events(Arc::new(events), revision));
        }
        let state = self.read_state(stale).await?;
        let kept = self.pages.find_snapshot(false, state.revision());
        Ok(kept.unwrap_or_else(|| ListSnapshot::State(Box::new(state), Arc::default())))
    }

    /// Returns the snapshot of a list's first page. A list that began at another member can continue here if nothing has changed.
    fn continued_snapshot(&self, kind: Kind, token: &ContinueToken) -> Result<ListSnapshot, Status> {
        let (events, revision) = (kind == Kind::Event, token.revision);
        if let Some(source) = self.pages.find_snapshot(events, revision) {
            return Ok(source);
        }
        let state = self.node.local_state();
        if !events && state.revision() == revision {
            return Ok(ListSnapshot::State(Box::new(state), Arc::default()));
        }
        Err(token.expired())
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::{ConfigMap, ObjectMeta};

    use super::*;

    fn config_map(number: usize, bytes: usize) -> Object {
        object::from(ConfigMap {
            metadata: Some(ObjectMeta {
                name: format!("map-{number:05}"),
                namespace: "default".to_owned(),
                labels: [("even".to_owned(), number.is_multiple_of(2).to_string())].into(),
                ..Default::default()
            }),
            data: [("key".to_owned(), "x".repeat(bytes))].into(),
            ..Default::default()
        })
    }

    #[test]
    fn full_page_returns_its_last_key() {
        let (page_of, last) = page((0..10).map(|number| config_map(number, 1)), 4);
        assert_eq!(page_of.len(), 4);
        assert_eq!(last.unwrap().name, "map-00003");
        let (page_of, last) = page((0..4).map(|number| config_map(number, 1)), 4);
        assert_eq!((page_of.len(), last), (4, None));
    }

    #[test]
    fn a_page_is_bounded_in_bytes_and_never_empty() {
        let (page_of, last) = page((0..100).map(|number| config_map(number, 1 << 20)), 1000);
        let bytes: usize = page_of.iter().map(Message::encoded_len).sum();
        assert!(bytes <= PAGE_BYTES_MAX && last.is_some());
        let (page_of, _) = page((0..2).map(|number| config_map(number, PAGE_BYTES_MAX + 1)), 1000);
        assert_eq!(page_of.len(), 1);
    }

    #[test]
    fn events_are_paginated() {
        let events = (0..5).map(|number| Arc::new(config_map(number, 1))).collect();
        let source = ListSnapshot::Events(Arc::new(events), 7);
        let filter = Filter::parse("ConfigMap", "", "even=true", "").unwrap();
        let (first, last) = source.page(&filter, None, 2, &[]);
        assert_eq!(first.len(), 2);
        let (rest, last) = source.page(&filter, last.as_ref(), 2, &[]);
        assert_eq!((rest.len(), last), (1, None));
    }

    #[test]
    fn continue_token_round_trips() {
        for remaining in [None, Some(7)] {
            let token = ContinueToken {
                revision: 12,
                after: object::make_key(Kind::ClusterRole, "", "a!1"),
                remaining,
            };
            assert_eq!(
                ContinueToken::parse(&token.to_string(), Kind::ClusterRole),
                Some(token)
            );
        }
        let older = ContinueToken::parse("1:12:web/a.b-1", Kind::Pod).unwrap();
        assert_eq!((older.after.name.as_str(), older.remaining), ("a.b-1", None));
        for damaged in ["", "1:", "1:x:a/b", "1:5:ab", "2:5:a/b"] {
            assert_eq!(ContinueToken::parse(damaged, Kind::Pod), None, "{damaged}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_progress_renews_a_snapshot() {
        let pages = Paginator::default();
        for token in ["", "second", "third", "third"] {
            pages.cache_snapshot(ListSnapshot::Events(Arc::default(), 1), token.to_owned());
            assert!(pages.find_snapshot(true, 1).is_some());
            tokio::time::advance(SNAPSHOT_LIFETIME * 2 / 3).await;
        }
        assert!(pages.find_snapshot(true, 1).is_none());
    }

    #[test]
    fn cached_snapshots_are_limited() {
        let pages = Paginator::default();
        for revision in 0..SNAPSHOTS_MAX as u64 + 5 {
            pages.cache_snapshot(ListSnapshot::Events(Arc::default(), revision), String::new());
        }
        assert!(pages.find_snapshot(true, 4).is_none());
        assert!(pages.find_snapshot(true, 5).is_some());
        assert!(pages.find_snapshot(false, 5).is_none());
    }
}
