//! The kinds that Bulkhead stores without acting on them, and the pods that depend on them.

use serde_json::{Value, json};
use tests::Cluster;
use tests::rest::{KubeClient, PatchType};

use super::{APPS, CORE, Check, condition, items, pod, wait_ready, why, workload};

pub(super) const CHECKS: &[Check] = &[
    ("pods with claims", pod_with_a_claim_is_never_bound),
    ("quota", quota_limits_the_devices_of_a_class),
    ("default ServiceCIDR", default_service_cidr_is_restored),
];

const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
const UNSUPPORTED: &str = "does not implement Dynamic Resource Allocation";

fn pod_with_a_claim_is_never_bound(cluster: &Cluster, api: &KubeClient) {
    let claims = json!([{ "name": "gpu", "resourceClaimName": "gpu" }]);
    let pods = format!("{CORE}/pods");
    let objects = [
        (pods.clone(), pod("plain", json!({}))),
        (pods.clone(), pod("named", json!({ "nodeName": "node-1" }))),
        (pods.clone(), pod("external", json!({ "schedulerName": "mine" }))),
        (
            format!("{APPS}/daemonsets"),
            workload("daemon", "daemon", json!({})),
        ),
        (format!("{APPS}/deployments"), workload("web", "web", json!({}))),
    ];
    let count = objects.len();
    for (collection, mut object) in objects {
        let template = if collection == pods {
            &mut object
        } else {
            &mut object["spec"]["template"]
        };
        template["spec"]["resourceClaims"] = claims.clone();
        let created = api.post(&collection, &object);
        assert!(created.warnings().concat().contains(UNSUPPORTED), "{created}");
    }
    let pending = api.wait_until(&pods, |list| items(list).len() == count);
    // The built-in scheduler has had its turn once a later pod runs.
    api.post(&pods, &pod("later", json!({}))).ok();
    wait_ready(api, "later");
    for pod in items(&pending) {
        let name = pod["metadata"]["name"].as_str().expect("a name");
        let binding = json!({ "target": { "name": "node-1" } });
        assert_eq!(api.post(&format!("{pods}/{name}/binding"), &binding).code, 409);
        let status = &api.get(&format!("{pods}/{name}")).ok()["status"];
        assert_eq!(
            status["conditions"][0]["reason"], "UnsupportedResourceClaim",
            "{name}: {status}"
        );
        let diagnosis = why(cluster, &format!("pod/{name}"));
        assert!(diagnosis.contains(UNSUPPORTED), "{diagnosis}");
    }
}

fn quota_limits_the_devices_of_a_class(_: &Cluster, api: &KubeClient) {
    let (devices, claims) = (
        "gpu.deviceclass.resource.k8s.io/devices",
        "count/resourceclaims.resource.k8s.io",
    );
    let quota = json!({ "metadata": { "name": "gpus" }, "spec": { "hard": { devices: "3", claims: "5" } } });
    api.post(&format!("{CORE}/resourcequotas"), &quota).ok();
    let create = |name: &str| {
        let request = json!({ "name": "gpu", "exactly": { "deviceClassName": "gpu", "count": 2 } });
        api.post(
            CLAIMS,
            &json!({ "metadata": { "name": name }, "spec": { "devices": { "requests": [request] } } }),
        )
    };
    let wait_for_usage = |used: Value| {
        api.wait_until(&format!("{CORE}/resourcequotas/gpus"), |quota| {
            quota["status"]["used"] == used
        });
    };
    let created = create("first");
    assert!(created.warnings().concat().contains("has no effect"), "{created}");
    create("second").fails(403, "exceeded quota");
    wait_for_usage(json!({ devices: "2", claims: "1" }));
    api.delete(&format!("{CLAIMS}/first")).ok();
    wait_for_usage(json!({ devices: "0", claims: "0" }));
}

fn default_service_cidr_is_restored(_: &Cluster, api: &KubeClient) {
    let ranges = "/apis/networking.k8s.io/v1/servicecidrs";
    let is_correct = |list: &Value| {
        let range = &list["items"][0];
        range["spec"]["cidrs"] == json!(["10.96.0.0/16"]) && condition(range, "Ready") == "True"
    };
    api.wait_until(ranges, is_correct);
    let dual_stack = json!({ "spec": { "cidrs": ["10.96.0.0/16", "2001:db8::/112"] } });
    api.patch(&format!("{ranges}/kubernetes"), PatchType::Merge, &dual_stack)
        .ok();
    api.wait_until(ranges, is_correct);
    api.delete(&format!("{ranges}/kubernetes")).ok();
    api.wait_until(ranges, is_correct);
}
