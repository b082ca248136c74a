//! Watches of generated EndpointSlices and Endpoints. After a change, the affected objects are generated again and compared with the
//! versions that the client knows.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddrV4;
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};

use model::{Kind, object};
use nodes::session::controllers;
use proto::state::v1::Key;
use proto::v1::Object;
use state::key::ObjectKey;
use state::kinds::services::KUBERNETES;
use state::node_view::slices::{self, PodCache, SliceGenerator};
use state::{Change, ChangeType, State};

use crate::Service;
use crate::filter::Filter;
use crate::guard::watch_body::{EventContent, QueuedEvent};

/// The generated objects of one watch.
pub(crate) struct GeneratedWatch {
    service: Service,
    kind: Kind,
    /// The endpoints of the `kubernetes` Service. No change of the state reports them.
    controllers: Vec<SocketAddrV4>,
    /// The generated objects that the reader knows, by the namespace and name of their Service. Their `resourceVersion` is empty.
    sent: BTreeMap<(String, String), Vec<Arc<Object>>>,
    /// `sent` reflects all changes up to this revision. A client that resumes from an earlier revision may not have seen them.
    since: u64,
}

/// The latest version of each generated object that some watch holds, by uid. All watches share one copy.
static INTERNED: LazyLock<Mutex<HashMap<String, Weak<Object>>>> = LazyLock::new(Mutex::default);

fn intern(mut object: Object) -> Arc<Object> {
    object::meta_mut(&mut object).resource_version.clear();
    let mut interned = INTERNED.lock().unwrap_or_else(PoisonError::into_inner);
    let uid = object::meta(&object).uid.clone();
    let interned_object = interned.get(&uid).and_then(Weak::upgrade);
    interned_object
        .filter(|interned_object| **interned_object == object)
        .unwrap_or_else(|| {
            if interned.len() == interned.capacity() {
                interned.retain(|_, object| object.strong_count() > 0);
            }
            let object = Arc::new(object);
            interned.insert(uid, Arc::downgrade(&object));
            object
        })
}

/// Returns the name and the uid. A client's deletion recreates an object with a new uid.
fn identity(object: &Object) -> (&str, &str) {
    let meta = object::meta(object);
    (&meta.name, &meta.uid)
}

/// Builds the event for a generated object. Its `resourceVersion` is the revision that the watch has reached, so that the client can resume
/// from there, whichever objects it was generated from.
fn event(happened: ChangeType, revision: u64, object: Arc<Object>) -> QueuedEvent {
    QueuedEvent::new(revision, EventContent::Generated(happened, object, revision))
}

impl GeneratedWatch {
    /// Begins with the generated objects of `state` that match the filter.
    pub(crate) fn new(service: Service, state: &State, filter: &Filter) -> Self {
        let (controllers, pods) = (controllers(&service.node), PodCache::default());
        let slices = SliceGenerator {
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
            sent: shown,
            since: state.revision(),
        }
    }

    /// Returns the initial events of a new watch.
    pub(crate) fn initial_events(&self) -> impl Iterator<Item = QueuedEvent> {
        let added =
            |object: &Arc<Object>| EventContent::Generated(ChangeType::Added, object.clone(), self.since);
        self.sent
            .values()
            .flatten()
            .map(move |object| QueuedEvent::new(0, added(object)))
    }

    /// Whether the client has received generated Endpoints in place of these stored ones. An event for the stored object would replace or
    /// delete them in the client's cache.
    pub(crate) fn supersedes(&self, stored: &Object) -> bool {
        let meta = object::meta(stored);
        self.kind == Kind::Endpoints
            && self
                .sent
                .contains_key(&(meta.namespace.clone(), meta.name.clone()))
    }

    fn slices<'a>(&'a self, state: &'a State) -> SliceGenerator<'a> {
        SliceGenerator {
            state,
            controllers: &self.controllers,
        }
    }

    /// Returns the events that these changes cause. The state may be newer than the changes; later changes then cause no further events.
    pub(crate) fn events(&mut self, changes: &[Change], filter: &Filter) -> Vec<QueuedEvent> {
        let Some(last) = changes.last() else {
            return Vec::new();
        };
        let unseen = changes.partition_point(|change| change.revision <= self.since);
        let unseen = &changes[..unseen];
        let state = self.service.node.local_state();
        let now = controllers(&self.service.node);
        let own = (now != self.controllers).then(|| object::make_key(Kind::Service, "default", KUBERNETES));
        self.controllers = now;
        let slices = self.slices(&state);
        let of = |changes: &[Change]| -> BTreeSet<(String, String)> {
            let touched = changes.iter().flat_map(|change| slices.affected_services(change));
            touched.map(|key| (key.namespace, key.name)).collect()
        };
        let again = of(unseen);
        let mut touched = of(changes);
        touched.extend(own.map(|key| (key.namespace, key.name)));
        let watched = filter.scope().namespace;
        touched.retain(|(namespace, _)| watched.is_none_or(|watched| watched == namespace));
        touched.retain(|(_, name)| filter.service().is_none_or(|watched| watched == name));
        let mut events = Vec::new();
        for (namespace, name) in touched {
            let service = object::make_key(Kind::Service, &namespace, &name);
            let now = self.slices(&state).generate_for_service(self.kind, &service);
            let is_again = again.contains(&(namespace, name));
            let now = now
                .into_iter()
                .filter(|object| filter.matches(object))
                .map(intern)
                .collect();
            events.extend(self.diff_events(service, now, is_again, last.revision));
        }
        events
    }

    /// Reports as deleted the objects that a client may know at `revision`, and that no longer exist or match the filter. `unseen` leads
    /// from that revision to `state`. Clients ignore the deletion of an unknown object.
    pub(crate) fn unseen_deletions(
        &self,
        state: &State,
        unseen: &[Change],
        filter: &Filter,
        revision: u64,
    ) -> impl Iterator<Item = QueuedEvent> {
        let is_watched = |service: &ObjectKey| {
            filter
                .scope()
                .namespace
                .is_none_or(|name| name == service.namespace())
                && filter.service().is_none_or(|name| name == service.name())
        };
        let mut deleted = BTreeMap::new();
        self.slices(state)
            .visit_earlier(self.kind, unseen, is_watched, |old| {
                let service = (
                    object::meta(&old).namespace.clone(),
                    slices::service_name(&old).to_owned(),
                );
                let mut current = self.sent.get(&service).into_iter().flatten();
                if filter.matches(&old) && current.all(|new| identity(new) != identity(&old)) {
                    deleted.insert(object::meta(&old).uid.clone(), intern(old));
                }
            });
        deleted
            .into_values()
            .map(move |old| event(ChangeType::Deleted, revision, old))
    }

    /// Compares the objects generated from a Service with the versions that the client knows.
    fn diff_events(
        &mut self,
        service: Key,
        now: Vec<Arc<Object>>,
        is_again: bool,
        revision: u64,
    ) -> Vec<QueuedEvent> {
        let service = (service.namespace, service.name);
        let before = self.sent.remove(&service).unwrap_or_default();
        let gone = before
            .iter()
            .filter(|old| now.iter().all(|new| identity(new) != identity(old)));
        let mut events =
            Vec::from_iter(gone.map(|object| event(ChangeType::Deleted, revision, object.clone())));
        for object in &now {
            let happened = match before.iter().find(|old| identity(old) == identity(object)) {
                Some(old) if old == object && !is_again => continue,
                Some(_) => ChangeType::Modified,
                None => ChangeType::Added,
            };
            events.push(event(happened, revision, object.clone()));
        }
        if !now.is_empty() {
            self.sent.insert(service, now);
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::Endpoints;
    use rpc::v1::api_server::Api;
    use rpc::v1::{GetRequest, ListRequest, WatchRequest};
    use tonic::Code;

    use super::*;
    use crate::tests::service::{TestMember, admin_request, next_event};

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
    async fn watch_reports_endpoint_slices_of_new_services() {
        let one = TestMember::at_newest_level().await;
        let first = |service: &str| slices::slice_name("default", service, 0);
        let shown = |happened: &str, name: &str| (happened.to_owned(), name.to_owned());
        let request = admin_request(watch("EndpointSlice", 0));
        let mut all = one.service.watch(request).await.unwrap().into_inner();
        assert_eq!(next_event(&mut all).await, shown("ADDED", &first("kubernetes")));
        assert_eq!(next_event(&mut all).await, shown("BOOKMARK", ""));
        let begun = one.service.node.local_state().revision();
        one.apply(service("web", "{app: web}"), "r1").await.unwrap();
        assert_eq!(next_event(&mut all).await, shown("ADDED", &first("web")));
        one.apply(service("db", "{}"), "r2").await.unwrap();
        one.apply(slice("192.0.2.7"), "r3").await.unwrap();
        assert_eq!(next_event(&mut all).await, shown("ADDED", "outside"));
        one.apply(endpoints("db"), "r4").await.unwrap();
        assert_eq!(next_event(&mut all).await, shown("ADDED", &first("db")));

        // A watch that resumes from an earlier revision receives the same objects.
        let request = admin_request(watch("EndpointSlice", begun));
        let mut later = one.service.watch(request).await.unwrap().into_inner();
        let mut received = BTreeSet::new();
        while received.len() < 3 {
            let (happened, name) = next_event(&mut later).await;
            assert_ne!(happened, "DELETED", "{name}");
            received.insert(name);
        }
        assert_eq!(received, [first("web"), first("db"), "outside".to_owned()].into());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn get_and_list_include_generated_objects() {
        let one = TestMember::at_newest_level().await;
        one.apply(service("web", "{app: web}"), "r1").await.unwrap();
        one.apply(service("db", "{}"), "r2").await.unwrap();
        one.apply(slice("192.0.2.7"), "r3").await.unwrap();
        let get = |name: &str| {
            let request = GetRequest {
                key: Some(object::make_key(Kind::Endpoints, "default", name)),
                stale: false,
            };
            one.service.get(admin_request(request))
        };
        let web = get("web").await.unwrap().into_inner();
        assert_eq!(object::into::<Endpoints>(web).unwrap().subsets, []);
        // Users write the Endpoints of a Service without a selector, so none are generated.
        assert_eq!(get("db").await.unwrap_err().code(), Code::NotFound);

        let list = |limit, continue_token: &str| {
            let request = ListRequest {
                kind: "EndpointSlice".to_owned(),
                limit,
                r#continue: continue_token.to_owned(),
                ..Default::default()
            };
            one.service.list(admin_request(request))
        };
        let first = list(2, "").await.unwrap().into_inner();
        let second = list(2, &first.r#continue).await.unwrap().into_inner();
        let items = first.items.iter().chain(&second.items);
        let names: Vec<&str> = items.map(|slice| object::meta(slice).name.as_str()).collect();
        let [kubernetes, web] = ["kubernetes", "web"].map(|name| slices::slice_name("default", name, 0));
        assert_eq!(names, [&kubernetes, "outside", &web]);
        assert!(second.r#continue.is_empty());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn endpoints_are_discarded_for_selector_services_and_rejected_for_cluster_ips() {
        let one = TestMember::at_newest_level().await;
        one.apply(service("web", "{app: web}"), "r1").await.unwrap();
        let response = format!("{:?}", one.apply(endpoints("web"), "r2").await.unwrap());
        assert!(response.contains("selects pods"), "{response}");
        one.apply(slice("10.96.0.19"), "early").await.unwrap();
        one.apply(service("db", "{app: db}"), "db").await.unwrap();
        let circle = one.apply(slice("10.96.0.20"), "r3").await.unwrap_err();
        assert!(circle.message().contains("10.96.0.20"), "{circle}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn watch_keeps_the_generated_endpoints_that_replace_stored_ones() {
        let one = TestMember::at_newest_level().await;
        one.apply(endpoints("db"), "r1").await.unwrap();
        let request = admin_request(watch("Endpoints", one.service.node.local_state().revision()));
        let mut events = one.service.watch(request).await.unwrap().into_inner();
        one.apply(service("db", "{app: db}"), "r2").await.unwrap();
        one.apply(endpoints("last"), "r3").await.unwrap();
        for name in ["db", "last"] {
            assert_eq!(
                next_event(&mut events).await,
                ("ADDED".to_owned(), name.to_owned())
            );
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn watch_resumes_across_the_change_of_a_service() {
        let one = TestMember::at_newest_level().await;
        one.apply(service("web", "{app: web}"), "r1").await.unwrap();
        let begun = one.service.node.local_state().revision();
        one.apply(service("web", "{}"), "r2").await.unwrap();
        one.apply(slice("192.0.2.7"), "r3").await.unwrap();
        let open = async |request| {
            one.service
                .watch(admin_request(request))
                .await
                .unwrap()
                .into_inner()
        };
        let mut events = open(watch("Endpoints", begun)).await;
        assert_eq!(
            next_event(&mut events).await,
            ("DELETED".to_owned(), "web".to_owned())
        );

        let of_db = WatchRequest {
            label_selector: "kubernetes.io/service-name=db".to_owned(),
            ..watch("EndpointSlice", begun)
        };
        assert_eq!(
            next_event(&mut open(of_db).await).await,
            ("ADDED".to_owned(), "outside".to_owned())
        );
        let mut events = open(watch("EndpointSlice", begun)).await;
        let first = slices::slice_name("default", "web", 0);
        assert_eq!(next_event(&mut events).await, ("DELETED".to_owned(), first));
        assert_eq!(
            next_event(&mut events).await,
            ("ADDED".to_owned(), "outside".to_owned())
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn resumed_watch_deletes_exactly_the_slices_that_a_service_has_lost() {
        let one = TestMember::at_newest_level().await;
        one.apply(service("db", "{}"), "r1").await.unwrap();
        let two_groups = "{apiVersion: v1, kind: Endpoints, metadata: {name: db}, subsets: [\
            {addresses: [{ip: 192.0.2.1}], ports: [{port: 1}]}, {addresses: [{ip: 192.0.2.2}], ports: [{port: 2}]}]}";
        one.apply(read(two_groups), "r2").await.unwrap();
        let begun = one.service.node.local_state().revision();
        one.apply(endpoints("db"), "r3").await.unwrap();
        one.apply(service("db", "{app: db}"), "r4").await.unwrap();
        let request = admin_request(watch("EndpointSlice", begun));
        let mut events = one.service.watch(request).await.unwrap().into_inner();
        for (happened, index) in [("DELETED", 1), ("MODIFIED", 0)] {
            let name = slices::slice_name("default", "db", index);
            assert_eq!(next_event(&mut events).await, (happened.to_owned(), name));
        }
    }
}
