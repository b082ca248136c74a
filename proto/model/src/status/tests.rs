use proto::Timestamp;
use serde_json::{Value, json};

use super::*;
use crate::read;

fn parse(kind: Kind, mut json: Value) -> Object {
    json["apiVersion"] = kind.api_version().into();
    json["kind"] = kind.as_str().into();
    json["metadata"]["name"] = "a".into();
    let mut read = read::partial_manifests("test", json.to_string().as_bytes()).unwrap();
    read.remove(0).object
}

/// Writes `status` to an object that has `stored`. Returns the resulting status, or the paths of the errors.
fn write_status(kind: Kind, stored: Value, status: Value) -> Result<Value, Vec<String>> {
    match merge_write(&parse(kind, stored), &parse(kind, json!({ "status": status }))) {
        Ok(new) => Ok(write::json(&new)["status"].take()),
        Err(errors) => Err(errors.into_iter().map(|error| error.path).collect()),
    }
}

fn refused(path: &str) -> Result<Value, Vec<String>> {
    Err(vec![path.to_owned()])
}

#[test]
fn condition_that_is_sent_back_keeps_its_exact_time() {
    let ready = json!({ "type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z" });
    let given = parse(Kind::Pod, json!({ "status": { "conditions": [ready] } }));
    let mut live = given.clone();
    let time = &mut object::conditions_mut(&mut live).unwrap()[0].last_transition_time;
    *time = time.map(|time| Timestamp { nanos: 5, ..time });
    assert_eq!(merge_write(&live, &given), Ok(live));
}

#[test]
fn bound_pod_fails_only_after_its_node_has_stopped_it() {
    let fail = |is_bound: &str| {
        let status =
            json!({ "phase": "Pending", "conditions": [{ "type": "PodScheduled", "status": is_bound }] });
        write_status(
            Kind::Pod,
            json!({ "status": status }),
            json!({ "phase": "Failed" }),
        )
        .unwrap()
    };
    assert_eq!(fail("False")["phase"], "Failed");
    let requested = fail("True");
    assert_eq!(requested["phase"], "Pending");
    assert_eq!(requested["conditions"][1]["type"], crate::kinds::job::GIVEN_UP);
}

#[test]
fn container_has_the_resources_of_the_spec_that_its_node_has_observed() {
    let resources = json!({ "requests": { "cpu": "1" } });
    let reported = |observed: i32| {
        let pod = json!({
            "metadata": { "generation": 2 }, "spec": { "containers": [{ "name": "a", "resources": resources }] },
            "status": { "observedGeneration": observed, "containerStatuses": [{ "name": "a" }] },
        });
        let mut pod = object::into(parse(Kind::Pod, pod)).unwrap();
        add_container_resources(&mut pod);
        write::json(&object::from(pod))["status"]["containerStatuses"][0]["resources"].take()
    };
    assert_eq!([reported(1), reported(2)], [Value::Null, resources.clone()]);
}

#[test]
fn pod_is_allocated_the_sum_of_its_containers_unless_a_resize_is_pending() {
    let resources = json!({ "requests": { "cpu": "100m", "memory": "1Gi" } });
    let containers = ["a", "b"].map(|name| json!({ "name": name, "resources": resources }));
    for (condition, expected) in [
        ("Ready", json!({ "cpu": "200m", "memory": "2Gi" })),
        ("PodResizePending", Value::Null),
    ] {
        let pod = json!({
            "spec": { "containers": containers },
            "status": { "conditions": [{ "type": condition, "status": "True" }], "containerStatuses": [{ "name": "a" }] },
        });
        let mut pod = object::into(parse(Kind::Pod, pod)).unwrap();
        add_container_resources(&mut pod);
        assert_eq!(
            write::json(&object::from(pod))["status"]["allocatedResources"],
            expected
        );
    }
}

#[test]
fn duplicate_condition_cannot_hide_a_protected_one() {
    let [ready, lost] = ["True", "Unknown"].map(|status| json!({ "type": "Ready", "status": status }));
    let stored = json!({ "status": { "conditions": [ready] } });
    let errors = write_status(Kind::Node, stored, json!({ "conditions": [ready, lost] })).unwrap_err();
    assert_eq!(errors, ["status.conditions[1].type", "status.conditions[1]"]);
}

#[test]
fn number_of_conditions_is_limited() {
    let conditions: Vec<Value> = (0..129)
        .map(|number| json!({ "type": format!("c{number}") }))
        .collect();
    let written = write_status(Kind::Service, json!({}), json!({ "conditions": conditions }));
    assert_eq!(written, refused("status.conditions"));
}

#[test]
fn extended_resource_of_the_agent_cannot_be_changed() {
    let stored = json!({ "status": { "capacity": { "memory": "1024Ki", "example.com/gpu": "1" } } });
    let write = |capacity: Value| write_status(Kind::Node, stored.clone(), json!({ "capacity": capacity }));
    assert_eq!(
        write(json!({ "example.com/gpu": "2" })),
        refused("status.capacity[example.com/gpu]")
    );
    assert_eq!(write(json!({ "memory": "1Mi" })), Ok(stored["status"].clone()));
    let many = (0..32).map(|number| (format!("example.com/r{number}"), json!("1")));
    assert_eq!(write(Value::Object(many.collect())), refused("status.capacity"));
}

#[test]
fn encryption_progress_cannot_be_forged() {
    let forged = json!({ "conditions": [{ "type": "PodTrafficEncrypted", "status": "True" }] });
    assert_eq!(
        write_status(Kind::Namespace, json!({}), forged),
        refused("status.conditions[0]")
    );
}

#[test]
fn job_keeps_its_counts_and_its_outcome() {
    let failed = json!([{ "type": "FailureTarget", "status": "True" }]);
    let stored = json!({ "status": { "failed": 2, "failedInARow": 2, "active": 1, "conditions": failed } });
    let write = |status| write_status(Kind::Job, stored.clone(), status);
    assert_eq!(
        write(json!({ "active": 1, "conditions": failed })),
        Ok(stored["status"].clone())
    );
    assert_eq!(
        write(json!({ "failed": 1, "conditions": failed })),
        refused("status.failed")
    );
    assert_eq!(write(json!({})), refused("status.conditions"));
    let finished = json!([failed[0], { "type": "Failed", "status": "True" }]);
    assert_eq!(
        write(json!({ "conditions": finished })),
        refused("status.conditions")
    );
}

#[test]
fn external_controller_writes_the_counts_and_the_outcome_of_its_job() {
    let spec = json!({ "managedBy": "example.com/other", "completionMode": "Indexed", "completions": 2 });
    let stored = json!({ "spec": spec, "status": { "succeeded": 1, "active": 1 } });
    let [met, complete] =
        ["SuccessCriteriaMet", "Complete"].map(|name| json!({ "type": name, "status": "True" }));
    let valid = json!({
        "succeeded": 2, "completedIndexes": "0,1", "conditions": [met, complete], "completionTime": "2026-01-01T00:00:00Z",
    });
    assert_eq!(
        write_status(Kind::Job, stored.clone(), valid.clone()),
        Ok(valid.clone())
    );
    for (field, value) in [
        ("succeeded", json!(0)),
        ("active", json!(1)),
        ("ready", json!(1)),
        ("completedIndexes", json!("0-2")),
        ("failedIndexes", json!("1")),
        ("conditions", json!([complete])),
        ("completionTime", Value::Null),
    ] {
        let mut status = valid.clone();
        status[field] = value;
        assert_eq!(
            write_status(Kind::Job, stored.clone(), status),
            refused(&format!("status.{field}"))
        );
    }
}

#[test]
fn claim_capacity_cannot_grow() {
    let stored = json!({ "status": { "phase": "Bound", "capacity": { "storage": "1Gi" } } });
    let written = write_status(
        Kind::PersistentVolumeClaim,
        stored,
        json!({ "capacity": { "storage": "2Gi" } }),
    );
    assert_eq!(written, refused("status.capacity[storage]"));
}

/// Kubernetes, test/e2e/apimachinery/custom_resource_definition.go, replaces all conditions by one without a type.
#[test]
fn definition_stays_established_and_may_drop_stored_versions() {
    let established = json!({ "type": "Established", "status": "True" });
    let stored = json!({
        "spec": { "versions": [{ "name": "v1" }, { "name": "v2", "storage": true }] },
        "status": { "conditions": [established], "storedVersions": ["v1", "v2"] },
    });
    let write = |status| write_status(Kind::CustomResourceDefinition, stored.clone(), status);
    let written = write(json!({ "conditions": [{ "message": "patched" }], "storedVersions": ["v2"] }));
    let expected = json!({ "conditions": [established, { "message": "patched" }], "storedVersions": ["v2"] });
    assert_eq!(written, Ok(expected));
    assert_eq!(
        write(json!({ "storedVersions": ["v1"] })),
        refused("status.storedVersions")
    );
}

#[test]
fn only_annotations_without_an_effect_can_change() {
    let errors = |kind, key: &str| {
        annotation_errors(kind, &BTreeMap::new(), &[(key.to_owned(), "x".to_owned())].into())
    };
    assert_eq!(errors(Kind::Ingress, "example.com/note"), []);
    assert_eq!(errors(Kind::Ingress, "kubernetes.io/ingress.class").len(), 1);
    assert_eq!(
        errors(Kind::Namespace, "pod-security.bulkhead.io/default-level").len(),
        1
    );
}
