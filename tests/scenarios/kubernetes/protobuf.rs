//! Responses in Kubernetes' protobuf encoding. The scenarios with kubectl and Helm check that client-go decodes them.

use prost::Message;
use serde_json::json;
use tests::rest::{KubeClient, Reply};
use tests::{Cluster, can_run};

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const ACCEPT: (&str, &str) = ("accept", "application/vnd.kubernetes.protobuf, */*");
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// The messages that the test reads, with the numbers of apimachinery's `generated.proto` files. Other fields are skipped.
#[derive(Message)]
struct Envelope {
    #[prost(message, required, tag = "1")]
    type_meta: TypeMeta,
    #[prost(bytes = "vec", tag = "2")]
    raw: Vec<u8>,
}

#[derive(Message)]
struct TypeMeta {
    #[prost(string, tag = "2")]
    kind: String,
}

#[derive(Message)]
struct List {
    #[prost(message, required, tag = "1")]
    metadata: ListMeta,
    #[prost(message, repeated, tag = "2")]
    items: Vec<Item>,
}

#[derive(Message)]
struct ListMeta {
    #[prost(string, tag = "3")]
    next: String,
    #[prost(int64, optional, tag = "4")]
    remaining: Option<i64>,
}

#[derive(Message)]
struct Item {
    #[prost(message, required, tag = "1")]
    metadata: ObjectMeta,
}

#[derive(Message)]
struct ObjectMeta {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message)]
struct WatchEvent {
    #[prost(string, tag = "1")]
    event_type: String,
    #[prost(message, required, tag = "2")]
    object: RawExtension,
}

#[derive(Message)]
struct RawExtension {
    #[prost(bytes = "vec", tag = "1")]
    raw: Vec<u8>,
}

#[test]
fn built_in_kinds_are_served_as_protobuf() {
    if !can_run("built_in_kinds_are_served_as_protobuf", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let api = KubeClient::admin(&cluster);
    cluster.apply(
        "{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {selector: {matchLabels: {app: web}}, template: {metadata: \
         {labels: {app: web}}, spec: {terminationGracePeriodSeconds: 0, enableServiceLinks: false, volumes: [{name: v, emptyDir: {}}], \
         containers: [{name: main, image: 'hello:1', command: [sleep, '3600'], resources: {limits: {cpu: 500m}}, \
         livenessProbe: {exec: {command: ['true']}}}]}}}}",
    );
    cluster.ctl_ok(&["rollout", "status", "deployment/web"]);
    every_list_is_encoded(&api);
    object_written_back_is_unchanged(&api);
    lists_have_pages_and_span_pages(&api);
    watches_are_framed(&api);
    metadata_is_equal_in_gets_lists_and_watches(&api);
}

fn open(bytes: &[u8]) -> Envelope {
    Envelope::decode(bytes.strip_prefix(b"k8s\0").expect("the magic prefix")).expect("an envelope")
}

#[track_caller]
fn get(api: &KubeClient, path: &str, media_type: &str) -> Reply {
    let reply = api.send("GET", path, &[ACCEPT], "");
    assert!(
        reply.code == 200 && reply.headers["content-type"] == media_type,
        "{reply}"
    );
    reply
}

fn list(api: &KubeClient, path: &str) -> List {
    let envelope = open(&get(api, path, PROTOBUF).bytes);
    assert!(envelope.type_meta.kind.ends_with("List"), "{path}");
    List::decode(&envelope.raw[..]).expect("a list")
}

fn every_list_is_encoded(api: &KubeClient) {
    for kind in model::Kind::ALL.into_iter().filter(|kind| kind.is_kubernetes()) {
        let root = if kind.group().is_empty() { "api" } else { "apis" };
        let path = format!("/{root}/{}/{}", kind.api_version(), kind.plural());
        match kind {
            model::Kind::CustomResourceDefinition => drop(get(api, &path, "application/json")),
            _ => assert!(
                list(api, &path)
                    .items
                    .iter()
                    .all(|item| !item.metadata.name.is_empty())
            ),
        }
    }
    assert_eq!(api.send("GET", MAPS, &[("accept", "text/html")], "").code, 406);
}

fn object_written_back_is_unchanged(api: &KubeClient) {
    let path = "/apis/apps/v1/namespaces/default/deployments/web";
    let before = api.get(path).ok();
    let written = api.send(
        "PUT",
        path,
        &[ACCEPT, ("content-type", PROTOBUF)],
        get(api, path, PROTOBUF).bytes,
    );
    assert!(
        written.code == 200 && open(&written.bytes).type_meta.kind == "Deployment",
        "{written}"
    );
    assert_eq!(api.get(path).ok(), before);
}

/// A page of the gRPC API has at most 16 MiB.
fn lists_have_pages_and_span_pages(api: &KubeClient) {
    let names = Vec::from_iter((0..18).map(|number| format!("large-{number:02}")));
    for name in &names {
        let map = json!({ "metadata": { "name": name, "labels": { "size": "large" } }, "data": { "a": "x".repeat(1_000_000) } });
        assert_eq!(api.post(MAPS, &map).code, 201);
    }
    let whole = list(api, &format!("{MAPS}?labelSelector=size=large"));
    assert_eq!(
        Vec::from_iter(whole.items.into_iter().map(|item| item.metadata.name)),
        names
    );
    assert_eq!(whole.metadata.next, "");
    let page = list(api, "/api/v1/namespaces?limit=1");
    assert_eq!((page.items.len(), page.metadata.remaining), (1, Some(3)));
    assert!(!page.metadata.next.is_empty());
}

/// Returns the type of each event and the kind of its object.
fn events(api: &KubeClient, path: &str) -> Vec<String> {
    let reply = get(api, path, &format!("{PROTOBUF};stream=watch"));
    let (mut rest, mut events) = (&reply.bytes[..], Vec::new());
    while let Some((length, after)) = rest.split_first_chunk() {
        let (frame, after) = after.split_at(u32::from_be_bytes(*length) as usize);
        let event = WatchEvent::decode(frame).expect("a watch event");
        events.push(format!(
            "{} {}",
            event.event_type,
            open(&event.object.raw).type_meta.kind
        ));
        rest = after;
    }
    events
}

fn watches_are_framed(api: &KubeClient) {
    let informer = "watch=1&timeoutSeconds=2&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    assert_eq!(
        events(api, &format!("/api/v1/pods?{informer}")),
        ["ADDED Pod", "BOOKMARK Pod"]
    );
    // The revisions of Events are local to a controller, so this one has expired.
    assert_eq!(
        events(api, "/api/v1/events?watch=1&resourceVersion=9000000000000000000"),
        ["ERROR Status"]
    );

    let created = api.post(MAPS, &json!({ "metadata": { "name": "watched" } })).ok();
    api.delete(&format!("{MAPS}/watched")).ok();
    let version = created["metadata"]["resourceVersion"]
        .as_str()
        .expect("a version");
    let path = format!("{MAPS}?watch=1&resourceVersion={version}");
    // Both encodings of one cached event.
    assert_eq!(
        api.watch(&path).next_event().expect("an event")["type"],
        "DELETED"
    );
    assert_eq!(
        events(api, &format!("{path}&timeoutSeconds=2")),
        ["DELETED ConfigMap"]
    );
}

/// client-go's metadata client removes the type from a fetched object, but keeps it in the items of a JSON list.
fn metadata_is_equal_in_gets_lists_and_watches(api: &KubeClient) {
    let request = |path: &str, kind: &str| {
        let accept = [PROTOBUF, "application/json"].map(|it| format!("{it};as={kind};g=meta.k8s.io;v=v1"));
        let path = format!("/apis/apps/v1/namespaces/default/deployments{path}");
        api.send("GET", &path, &[("accept", &accept.join(","))], "").bytes
    };
    let fetched = open(&request("/web", "PartialObjectMetadata"));
    assert_eq!(fetched.type_meta.kind, "PartialObjectMetadata");
    assert_eq!(
        Item::decode(&fetched.raw[..]).expect("an object").metadata.name,
        "web"
    );
    let listed = open(&request("", "PartialObjectMetadataList"));
    assert_eq!(listed.type_meta.kind, "PartialObjectMetadataList");
    assert!(listed.raw.ends_with(&fetched.raw));
    assert!(request("?watch=1&timeoutSeconds=1", "PartialObjectMetadata").ends_with(&fetched.raw));
}
