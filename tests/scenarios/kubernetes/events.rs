//! Events as ordinary objects, in both API groups and on all members.

use serde_json::{Value, json};
use tests::rest::{KubeClient, PatchType};
use tests::{Access, Cluster, can_run};

const CORE: &str = "/api/v1/namespaces/default/events";
const NEWER: &str = "/apis/events.k8s.io/v1/namespaces/default/events";

fn names(list: &Value) -> Vec<&str> {
    let items = list["items"].as_array().expect("items").iter();
    items
        .filter_map(|item| item["metadata"]["name"].as_str())
        .collect()
}

#[test]
fn events_support_every_verb_on_all_members() {
    if !can_run("events_support_every_verb_on_all_members", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up_with(3, 1, &[]);
    let (api, other) = (
        KubeClient::admin(&cluster),
        KubeClient::new(Access::for_admin(&cluster), 1),
    );
    // This role appears once the cluster has the schema level at which Events can be deleted.
    api.wait_until(
        "/apis/rbac.authorization.k8s.io/v1/clusterroles/system:discovery",
        |_| true,
    );
    let mut watch = other.watch(&format!(
        "{NEWER}?watch=1&fieldSelector=reportingController=tester"
    ));
    let event = json!({
        "metadata": { "name": "a", "labels": { "test": "yes" } }, "regarding": { "namespace": "default" }, "note": "first",
        "eventTime": "2020-01-01T00:00:00.000001Z", "action": "Test", "reason": "Tested", "type": "Normal",
        "reportingController": "tester", "reportingInstance": "here",
    });
    api.post(NEWER, &event).ok();
    assert_eq!(watch.next_event().expect("an event")["object"]["note"], "first");
    assert_eq!(
        names(&api.get(&format!("{CORE}?fieldSelector=source=tester")).ok()),
        ["a"]
    );

    let series = json!({ "count": 2, "lastObservedTime": "2020-01-01T00:00:01.000001Z" });
    let mut patched = api
        .patch(
            &format!("{NEWER}/a"),
            PatchType::Strategic,
            &json!({ "series": series }),
        )
        .ok();
    assert_eq!(
        (&patched["series"], &patched["deprecatedCount"]),
        (&series, &Value::Null)
    );
    assert!(cluster.ctl_ok(&["events"]).contains("(x2)"));
    patched["note"] = "second".into();
    api.put(&format!("{NEWER}/a"), &patched)
        .fails(422, "message: Invalid value");
    let legacy =
        json!({ "metadata": { "labels": { "test": "yes" } }, "involvedObject": { "namespace": "default" } });
    assert_eq!(api.put(&format!("{CORE}/b"), &legacy).code, 201);
    let claim = |message: &str| json!({ "apiVersion": "v1", "kind": "Event", "message": message });
    api.apply(&format!("{CORE}/b"), "one", &claim("1")).ok();
    api.apply(&format!("{CORE}/b"), "two", &claim("2"))
        .fails(409, "conflict with \"one\"");

    api.delete(&format!("{CORE}?labelSelector=test")).ok();
    watch.wait_until(|event| event["type"] == "DELETED");
    other.wait_until(&format!("{CORE}?labelSelector=test"), |list| {
        names(list).is_empty()
    });
}
