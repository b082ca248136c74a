//! Keeps the objects of a query in memory, and follows their changes across controller failures.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::rc::Rc;
use std::time::Duration;

use client::cluster::{Cluster, Query};
use client::error::is_connection_lost;
use model::object;
use rpc::v1::WatchEvent;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tonic::Code;

use super::Subscription;
use super::entry::Entry;
use crate::error::{ApiError, ErrorCode};
use crate::resource::{self, Resource};

/// Concurrent watches of all tabs. They share one connection, on which a controller allows 256 calls.
const CACHES_MAX: usize = 192;
/// The estimated memory limit of one cache, which is enough for 200,000 pods. At the limit, its streams fail.
const CACHE_BYTES_MAX: usize = 1 << 30;
/// How long an unused cache is kept. A new sort order, filter or window then needs no new list.
const LINGER: Duration = Duration::from_secs(20);
/// The pause before a watch is reopened. A terminating controller may accept each watch and close it immediately.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A namespace and a name.
pub(super) type Key = Rc<(String, String)>;
pub(super) type Entries = BTreeMap<Key, Rc<Entry>>;
/// The resourceVersion of the CRD, whose columns the entries contain, and the parts of the query.
type CacheKey = [String; 5];

pub(crate) struct Caches {
    cluster: Rc<Cluster>,
    open: Rc<RefCell<HashMap<CacheKey, Cache>>>,
}

struct Cache {
    state: watch::Sender<State>,
    task: AbortHandle,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Phase {
    /// The first list is incomplete.
    #[default]
    Listing,
    Watching,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) entries: Entries,
    pub(super) phase: Phase,
    bytes: usize,
    /// During a list, the objects that it has returned. The other entries are removed at its end.
    listed: Option<HashSet<Key>>,
    /// The revision from which the watch can resume, or 0 if it must list.
    revision: u64,
    /// Why the watch has stopped for good.
    failure: Option<ApiError>,
}

/// One stream's access to a cache.
pub(super) struct Reader(watch::Receiver<State>);

impl Caches {
    pub(crate) fn new(cluster: Rc<Cluster>) -> Self {
        Self {
            cluster,
            open: Rc::default(),
        }
    }

    pub(super) async fn subscribe(&self, request: &Subscription) -> Result<(Resource, Reader), ApiError> {
        let resource = Resource::find(&self.cluster, &request.resource).await?;
        let query = resource.query(&request.namespace, &request.labels, &request.fields);
        let version = resource
            .definition
            .as_ref()
            .map_or("", |definition| definition.revision());
        let key = [
            version,
            &query.kind,
            &query.namespace,
            &query.labels,
            &query.fields,
        ]
        .map(str::to_owned);
        let mut open = self.open.borrow_mut();
        if let Some(cache) = open.get(&key) {
            return Ok((resource, Reader(cache.state.subscribe())));
        }
        if open.len() >= CACHES_MAX {
            let unused = open.extract_if(|_, cache| cache.state.is_closed());
            unused.for_each(|(_, cache)| cache.task.abort());
        }
        if open.len() >= CACHES_MAX {
            let message =
                format!("the console has {CACHES_MAX} open watches, which is the limit; close some tabs");
            return Err(ApiError::new(ErrorCode::Limit, message));
        }
        let (state, reader) = watch::channel(State::default());
        let (cluster, all) = (self.cluster.clone(), self.open.clone());
        let (own_key, own_state, watched) = (key.clone(), state.clone(), resource.clone());
        let task = tokio::task::spawn_local(async move {
            tokio::select! {
                failure = follow(&cluster, &watched, &query, &own_state) => own_state.send_modify(|state| state.failure = Some(failure)),
                () = wait_until_unused(&own_state) => {}
            }
            all.borrow_mut().remove(&own_key);
        });
        let task = task.abort_handle();
        open.insert(key, Cache { state, task });
        Ok((resource, Reader(reader)))
    }
}

impl Reader {
    /// Reads the current state, and marks it as seen.
    pub(super) fn read<T>(&mut self, read: impl FnOnce(&State) -> T) -> Result<T, ApiError> {
        let state = self.0.borrow_and_update();
        state.failure.clone().map_or_else(|| Ok(read(&state)), Err)
    }

    pub(super) async fn changed(&mut self) -> Result<(), ApiError> {
        let stopped = |_| ApiError::new(ErrorCode::Failed, "the watch has stopped; reload the page");
        self.0.changed().await.map_err(stopped)
    }

    pub(super) async fn wait_until(&mut self, condition: fn(&State) -> bool) -> Result<(), ApiError> {
        while !self.read(condition)? {
            self.changed().await?;
        }
        Ok(())
    }
}

impl State {
    /// Applies an event, and returns whether readers can see a difference.
    fn apply(&mut self, resource: &Resource, event: WatchEvent) -> bool {
        self.revision = self.revision.max(event.revision);
        let Some(object) = event.object.filter(|object| object::try_kind(object).is_some()) else {
            return event.r#type == "BOOKMARK" && self.finish_list();
        };
        let key = Rc::new((
            object::meta(&object).namespace.clone(),
            resource::displayed_name(&object).to_owned(),
        ));
        if let Some(listed) = &mut self.listed {
            listed.insert(key.clone());
        }
        let old = if event.r#type == "DELETED" {
            self.entries.remove(&key)
        } else if self.entries.get(&key).is_some_and(|old| old.object == object) {
            return false;
        } else {
            let entry = Entry::new(resource, object);
            self.bytes += entry.bytes;
            self.entries.insert(key, Rc::new(entry))
        };
        self.bytes -= old.map_or(0, |old| old.bytes);
        true
    }

    fn finish_list(&mut self) -> bool {
        let Some(listed) = self.listed.take() else {
            return false;
        };
        self.entries.retain(|key, _| listed.contains(key));
        self.bytes = self.entries.values().map(|entry| entry.bytes).sum();
        self.phase = Phase::Watching;
        true
    }

    /// Returns the revision for the next watch. 0 starts a list.
    fn begin_watch(&mut self) -> u64 {
        self.listed = (self.revision == 0).then(HashSet::new);
        self.revision
    }

    fn check_size(&self) -> Result<(), ApiError> {
        if self.bytes <= CACHE_BYTES_MAX {
            return Ok(());
        }
        let message = format!(
            "these objects need more than {} MiB of memory; select a namespace",
            CACHE_BYTES_MAX >> 20
        );
        Err(ApiError::new(ErrorCode::Limit, message))
    }
}

/// Keeps `state` current, and returns the first error that a retry cannot fix.
async fn follow(
    cluster: &Cluster,
    resource: &Resource,
    query: &Query,
    state: &watch::Sender<State>,
) -> ApiError {
    let mut is_expired = false;
    loop {
        let mut revision = 0;
        state.send_if_modified(|state| {
            if is_expired {
                state.revision = 0;
            }
            revision = state.begin_watch();
            false
        });
        let result = async {
            let mut events = cluster.open_watch(query, revision).await?;
            while state.borrow().check_size().is_ok()
                && let Some(event) = events.message().await?
            {
                state.send_if_modified(|state| state.apply(resource, event));
                // Decoding buffered events never yields, so a long list would delay its own first rows.
                tokio::task::consume_budget().await;
            }
            Ok::<_, tonic::Status>(())
        };
        is_expired = match result.await {
            // The revision is too old or, for Event objects, belongs to another controller.
            Err(status) if status.code() == Code::OutOfRange => true,
            Err(status) if !is_connection_lost(&status) && status.code() != Code::DeadlineExceeded => {
                return status.into();
            }
            _ => false,
        };
        if let Err(error) = state.borrow().check_size() {
            return error;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn wait_until_unused(state: &watch::Sender<State>) {
    loop {
        state.closed().await;
        tokio::time::sleep(LINGER).await;
        if state.is_closed() {
            return;
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use model::Kind;
    use proto::v1::Object;

    use super::*;

    fn send(state: &mut State, kind: &str, revision: u64, object: Option<Object>) -> bool {
        let resource = object.as_ref().map_or(Kind::Pod, object::kind).into();
        let event = WatchEvent {
            r#type: kind.to_owned(),
            revision,
            object,
        };
        state.apply(&resource, event)
    }

    /// Returns the state after a complete list.
    pub(in crate::live) fn listed(objects: impl IntoIterator<Item = Object>) -> State {
        let mut state = State::default();
        state.begin_watch();
        for object in objects {
            send(&mut state, "ADDED", 0, Some(object));
        }
        send(&mut state, "BOOKMARK", 5, None);
        state
    }

    fn pod(name: &str) -> Object {
        object::with_key(Kind::Pod, "default", name)
    }

    #[test]
    fn new_list_removes_the_objects_that_were_deleted_meanwhile() {
        let mut state = listed([pod("a"), pod("b"), pod("c")]);
        assert_eq!((state.phase, state.begin_watch()), (Phase::Watching, 5));
        assert!(send(&mut state, "DELETED", 6, Some(pod("c"))));
        assert!(!send(&mut state, "BOOKMARK", 7, None));
        assert_eq!(state.begin_watch(), 7);

        state.revision = 0;
        state.begin_watch();
        assert!(
            !send(&mut state, "ADDED", 0, Some(pod("b"))),
            "an unchanged object is not sent again"
        );
        assert_eq!(state.entries.len(), 2, "old rows stay visible during the list");
        assert!(send(&mut state, "BOOKMARK", 9, None));
        assert_eq!(state.entries.keys().map(|key| &*key.1).collect::<Vec<_>>(), ["b"]);
        assert_eq!(state.bytes, listed([pod("b")]).bytes);
    }

    #[tokio::test]
    async fn watch_over_the_limit_needs_an_unused_one_to_replace() {
        let caches = crate::methods::Backend::unconnected().caches;
        // The tasks of this set never run, so nothing connects.
        let tasks = tokio::task::LocalSet::new();
        let _entered = tasks.enter();
        let subscribe = async |number: usize| {
            let request = Subscription {
                resource: "pods".to_owned(),
                namespace: number.to_string(),
                ..Subscription::default()
            };
            caches.subscribe(&request).await.map_err(|error| error.code)
        };
        let mut readers = Vec::new();
        for number in 0..CACHES_MAX {
            readers.push(subscribe(number).await.unwrap());
        }
        assert!(subscribe(0).await.is_ok(), "an equal query shares the watch");
        assert_eq!(subscribe(CACHES_MAX).await.err(), Some(ErrorCode::Limit));
        readers.pop();
        assert!(subscribe(CACHES_MAX).await.is_ok());
    }

    #[test]
    fn cache_over_the_memory_limit_fails() {
        let mut state = listed([]);
        state.bytes = CACHE_BYTES_MAX;
        state.check_size().unwrap();
        send(&mut state, "ADDED", 6, Some(pod("a")));
        assert_eq!(state.check_size().unwrap_err().code, ErrorCode::Limit);
    }
}
