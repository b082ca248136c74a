//! Watches of generated EndpointSlices and Endpoints. After a change, the affected objects are generated again and compared with the
//! versions that the client knows.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddrV4;
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};

use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::{EndpointSlice, Object, ObjectMeta};
use state::services::KUBERNETES;
use state::view::slices::{self, PodCache, Slices};
use state::{Change, Happened, State};
use tonic::Status;

use super::Service;
use super::filter::Filter;
use super::watch_body::{Content, Queued};
use crate::session::controllers;

/// The generated objects of one watch.
pub(super) struct Made {
    service: Service,
    kind: Kind,
    /// The endpoints of the `kubernetes` Service. No change of the state reports them.
    controllers: Vec<SocketAddrV4>,
    /// The generated objects that the reader knows, by the namespace and name of their Service. Their `resourceVersion` is empty.
    shown: BTreeMap<(String, String), Vec<Arc<Object>>>,
    /// `shown` reflects all changes up to this revision. A client that resumes from an earlier revision may not have seen them.
    since: u64,
}

/// The latest version of each generated object that some watch holds, by uid. All watches share one copy.
static INTERNED: LazyLock<Mutex<HashMap<String, Weak<Object>>>> = LazyLock::new(Mutex::default);

fn intern(mut object: Object) -> Arc<Object> {
    object::meta_mut(&mut object).resource_version.clear();
    let mut interned = INTERNED.lock().unwrap_or_else(PoisonError::into_inner);
    let uid = object::meta(&object).uid.clone();
    let known = interned.get(&uid).and_then(Weak::upgrade);
    known.filter(|known| **known == object).unwrap_or_else(|| {
        if interned.len() == interned.capacity() {
            interned.retain(|_, object| object.strong_count() > 0);
        }
        let object = Arc::new(object);
        interned.insert(uid, Arc::downgrade(&object));
        object
    })
}

fn name(object: &Object) -> &str {
    &object::meta(object).name
}

/// The object gets the revision that the reader has reached: the reader can resume from there, whatever the object was generated from.
fn event(happened: Happened, revision: u64, object: Arc<Object>) -> Queued {
    Queued::new(revision, Content::Generated(happened, object, revision))
}

impl Made {
    /// Begins with the generated objects of `state` that match the filter.
    pub(super) fn new(service: Service, state: &State, filter: &Filter) -> Self {
        let (controllers, pods) = (controllers(&service.node), PodCache::default());
        let slices = Slices {
            state,
            controllers: &controllers,
        };
        let mut shown: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let generated = slices.generated(filter.scope(), filter.service(), None, &pods);
        for object in generated.filter(|object| filter.matches(object)) {
            let namespace = object::meta(&object).namespace.clone();
            let service = (namespace, slices::service_name(&object).to_owned());
            shown.entry(service).or_default().push(intern(object));
        }
        Self {
            service,
            kind: filter.kind,
            controllers,
            shown,
            since: state.revision(),
        }
    }

    /// Returns the initial events of a new watch.
    pub(super) fn initial_events(&self) -> impl Iterator<Item = Queued> {
        let added = |object: &Arc<Object>| Content::Generated(Happened::Added, object.clone(), self.since);
        self.shown
            .values()
            .flatten()
            .map(move |object| Queued::new(0, added(object)))
    }

    fn slices<'a>(&'a self, state: &'a State) -> Slices<'a> {
        Slices {
            state,
            controllers: &self.controllers,
        }
    }

    /// Returns the events that these changes cause. The state may be newer than the changes; later changes then cause no further events.
    pub(super) fn events(&mut self, changes: &[Change], filter: &Filter) -> Result<Vec<Queued>, Status> {
        let Some(last) = changes.last() else {
            return Ok(Vec::new());
        };
        let unseen = changes.partition_point(|change| change.revision <= self.since);
        let unseen = &changes[..unseen];
        if unseen.iter().any(changes_a_service) {
            return Err(Status::out_of_range(
                "a Service changed after the requested revision: list again",
            ));
        }
        let state = self.service.node.stale();
        let now = controllers(&self.service.node);
        let own = (now != self.controllers).then(|| object::key_of(Kind::Service, "default", KUBERNETES));
        self.controllers = now;
        let slices = self.slices(&state);
        let of = |changes: &[Change]| -> BTreeSet<(String, String)> {
            let touched = changes.iter().flat_map(|change| slices.touched(change));
            touched.map(|key| (key.namespace, key.name)).collect()
        };
        let again = of(unseen);
        let mut touched = of(changes);
        touched.extend(own.map(|key| (key.namespace, key.name)));
        let watched = filter.scope().namespace;
        touched.retain(|(namespace, _)| watched.is_none_or(|watched| watched == namespace));
        let mut events = Vec::new();
        for (namespace, name) in touched {
            let service = object::key_of(Kind::Service, &namespace, &name);
            let now = self.slices(&state).of_service(self.kind, &service);
            let is_again = again.contains(&(namespace, name));
            if is_again {
                events.extend(self.fewer(&service, now.len(), unseen.len(), last.revision));
            }
            let now = now
                .into_iter()
                .filter(|object| filter.matches(object))
                .map(intern)
                .collect();
            events.extend(self.differ(service, now, is_again, last.revision));
        }
        Ok(events)
    }

    /// Reports as deleted the EndpointSlices that a resuming client may still know. Each unseen change removed at most one. Clients ignore
    /// the deletion of an unknown object.
    fn fewer(&self, service: &Key, count: usize, unseen: usize, revision: u64) -> Vec<Queued> {
        if self.kind != Kind::EndpointSlice {
            return Vec::new();
        }
        let gone = (count..count + unseen).map(|index| {
            let slice = object::from(EndpointSlice {
                metadata: Some(ObjectMeta {
                    namespace: service.namespace.clone(),
                    name: slices::name(&service.namespace, &service.name, index),
                    ..ObjectMeta::default()
                }),
                ..EndpointSlice::default()
            });
            event(Happened::Deleted, revision, Arc::new(slice))
        });
        gone.collect()
    }

    /// Compares the objects generated from a Service with the versions that the client knows.
    fn differ(&mut self, service: Key, now: Vec<Arc<Object>>, is_again: bool, revision: u64) -> Vec<Queued> {
        let service = (service.namespace, service.name);
        let before = self.shown.remove(&service).unwrap_or_default();
        let gone = before
            .iter()
            .filter(|old| now.iter().all(|new| name(new) != name(old)));
        let mut events =
            Vec::from_iter(gone.map(|object| event(Happened::Deleted, revision, object.clone())));
        for object in &now {
            let happened = match before.iter().find(|old| name(old) == name(object)) {
                Some(old) if old == object && !is_again => continue,
                Some(_) => Happened::Modified,
                None => Happened::Added,
            };
            events.push(event(happened, revision, object.clone()));
        }
        if !now.is_empty() {
            self.shown.insert(service, now);
        }
        events
    }
}

/// A changed or deleted Service may have removed any number of generated objects.
fn changes_a_service(change: &Change) -> bool {
    change.happened != Happened::Added && change.kind() == Some(Kind::Service)
}

#[cfg(test)]
mod tests {
    use proto::v1::Endpoints;
    use rpc::v1::api_server::Api;
    use rpc::v1::{GetRequest, ListRequest, WatchRequest};
    use tonic::Code;

    use super::super::service_test::{One, by_admin, next};
    use super::*;

    fn read(text: &str) -> Vec<Object> {
        let read = model::read::manifests("m.yaml", text.as_bytes()).unwrap();
        read.into_iter().map(|one| one.object).collect()
    }

    fn service(name: &str, selector: &str) -> Vec<Object> {
        read(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {name}}}, \
             spec: {{selector: {selector}, ports: [{{port: 80}}]}}}}"
        ))
    }

    fn slice(address: &str) -> Vec<Object> {
        read(&format!(
            "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, ports: [{{port: 8080}}], \
             metadata: {{name: outside, labels: {{kubernetes.io/service-name: db}}}}, endpoints: [{{addresses: [{address}]}}]}}"
        ))
    }

    fn endpoints(name: &str) -> Vec<Object> {
        read(&format!(
            "{{apiVersion: v1, kind: Endpoints, metadata: {{name: {name}}}, \
             subsets: [{{addresses: [{{ip: 192.0.2.9}}], ports: [{{port: 8080}}]}}]}}"
        ))
    }

    fn watch(kind: &str, revision: u64) -> WatchRequest {
        WatchRequest {
            kind: kind.to_owned(),
            revision,
            ..Default::default()
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn slices_are_shown_as_services_come_and_go() {
        let one = One::newest().await;
        let first = |service: &str| slices::name("default", service, 0);
        let shown = |happened: &str, name: &str| (happened.to_owned(), name.to_owned());
        let request = by_admin(watch("EndpointSlice", 0));
        let mut all = one.service.watch(request).await.unwrap().into_inner();
        assert_eq!(next(&mut all).await, shown("ADDED", &first("kubernetes")));
        assert_eq!(next(&mut all).await, shown("BOOKMARK", ""));
        let begun = one.service.node.stale().revision();
        one.apply(service("web", "{app: web}"), "r1").await.unwrap();
        assert_eq!(next(&mut all).await, shown("ADDED", &first("web")));
        one.apply(service("db", "{}"), "r2").await.unwrap();
        one.apply(slice("192.0.2.7"), "r3").await.unwrap();
        assert_eq!(next(&mut all).await, shown("ADDED", "outside"));
        one.apply(endpoints("db"), "r4").await.unwrap();
        assert_eq!(next(&mut all).await, shown("ADDED", &first("db")));

        // A watch that resumes from an earlier revision receives the same objects.
        let request = by_admin(watch("EndpointSlice", begun));
        let mut later = one.service.watch(request).await.unwrap().into_inner();
        let mut heard = BTreeSet::new();
        while heard.len() < 3 {
            let (happened, name) = next(&mut later).await;
            if happened != "DELETED" {
                heard.insert(name);
            }
        }
        assert_eq!(heard, [first("web"), first("db"), "outside".to_owned()].into());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_nobody_has_written_is_got_and_listed_beside_the_rest() {
        let one = One::newest().await;
        one.apply(service("web", "{app: web}"), "r1").await.unwrap();
        one.apply(service("db", "{}"), "r2").await.unwrap();
        one.apply(slice("192.0.2.7"), "r3").await.unwrap();
        let get = |name: &str| {
            let request = GetRequest {
                key: Some(object::key_of(Kind::Endpoints, "default", name)),
                stale: false,
            };
            one.service.get(by_admin(request))
        };
        let web = get("web").await.unwrap().into_inner();
        assert_eq!(object::into::<Endpoints>(web).unwrap().subsets, []);
        // Users write the Endpoints of a Service without a selector, so none are generated.
        assert_eq!(get("db").await.unwrap_err().code(), Code::NotFound);

        let list = |limit, go_on: &str| {
            let request = ListRequest {
                kind: "EndpointSlice".to_owned(),
                limit,
                r#continue: go_on.to_owned(),
                ..Default::default()
            };
            one.service.list(by_admin(request))
        };
        let first = list(2, "").await.unwrap().into_inner();
        let second = list(2, &first.r#continue).await.unwrap().into_inner();
        let items = first.items.iter().chain(&second.items);
        let names: Vec<&str> = items.map(|slice| object::meta(slice).name.as_str()).collect();
        let [kubernetes, web] = ["kubernetes", "web"].map(|name| slices::name("default", name, 0));
        assert_eq!(names, [&kubernetes, "outside", &web]);
        assert!(second.r#continue.is_empty());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn nobody_says_who_serves_what_selects_pods_or_leads_in_a_circle() {
        let one = One::newest().await;
        one.apply(service("web", "{app: web}"), "r1").await.unwrap();
        let refused = one.apply(endpoints("web"), "r2").await.unwrap_err();
        assert!(refused.message().contains("selects pods"), "{refused}");
        let circle = one.apply(slice("10.96.0.20"), "r3").await.unwrap_err();
        assert!(circle.message().contains("10.96.0.20"), "{circle}");
        one.apply(endpoints("db"), "r4").await.unwrap();
        let refused = one.apply(service("db", "{app: db}"), "r5").await.unwrap_err();
        assert!(refused.message().contains("delete them"), "{refused}");
    }
}
