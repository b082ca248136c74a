//! The details of a pod's status and events that Kubernetes clients read.

use serde_json::json;
use tests::cluster::string_at;
use tests::rest::KubeClient;
use tests::{Cluster, can_run};

#[test]
fn status_and_events_of_a_pod_are_those_of_the_kubelet() {
    if !can_run(
        "status_and_events_of_a_pod_are_those_of_the_kubelet",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::shared();
    cluster.apply(
        "{apiVersion: v1, kind: Pod, metadata: {name: box}, spec: {terminationGracePeriodSeconds: 0, securityContext: {runAsUser: 7, \
         runAsGroup: 0, supplementalGroups: [9]}, containers: [{name: main, image: 'hello:1', command: [sleep, '3600']}]}}",
    );
    let stored = cluster.wait_ready("box");
    let root = format!("/api/v1/namespaces/{}", string_at(&stored, "/metadata/namespace"));
    let api = KubeClient::admin(&cluster);
    let status = api.get(&format!("{root}/pods/box")).ok()["status"].take();
    let user = json!({ "linux": { "uid": 7, "gid": 0, "supplementalGroups": [0, 9] } });
    assert_eq!(status["containerStatuses"][0]["user"], user);
    let conditions = status["conditions"].as_array().expect("conditions");
    for name in ["PodScheduled", "Initialized", "ContainersReady", "Ready"] {
        let condition = conditions.iter().find(|it| it["type"] == name).expect(name);
        assert_eq!(condition["observedGeneration"], 1, "{status}");
    }

    let foreign = json!({ "metadata": { "name": "foreign" }, "source": { "component": "agent" },
        "involvedObject": { "kind": "Pod", "name": "other", "namespace": stored["metadata"]["namespace"] } });
    assert_eq!(
        api.post(&format!("{root}/events"), &foreign).ok()["source"],
        foreign["source"]
    );
    for source in ["kubelet", "default-scheduler"] {
        let path = format!("{root}/events?fieldSelector=source={source}");
        api.wait_until(&path, |list| list["items"][0]["source"]["component"] == source);
    }
    let shown = cluster.ctl(&["get", "events", "-o", "yaml"]).stdout;
    assert!(
        shown.contains("component: scheduler") && !shown.contains("kubelet"),
        "{shown}"
    );
}
