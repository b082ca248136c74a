//! Schedulers, load balancers and provisioners outside Bulkhead.

use serde_json::{Value, json};
use tests::Cluster;
use tests::rest::{KubeClient, PatchType};

use super::{APPS, CORE, Check, condition, items, pod, wait_ready, why, workload};

pub(super) const CHECKS: &[Check] = &[
    ("scheduler", external_scheduler_binds_pods_that_fit),
    ("scheduling gates", gated_pod_is_not_scheduled),
    ("load balancer", external_load_balancer_owns_the_status),
    ("provisioner", external_provisioner_creates_and_reclaims_a_volume),
    ("abandoned volume", volume_of_a_deleted_claim_is_released),
];

const PROVISIONER: &str = "example.com/directories";
const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const VOLUMES: &str = "/api/v1/persistentvolumes";

fn last_node(api: &KubeClient) -> Value {
    items(&api.get("/api/v1/nodes").ok())
        .last()
        .expect("the cluster has a node")["metadata"]["name"]
        .clone()
}

fn bind(api: &KubeClient, pod: &str) -> tests::rest::Reply {
    let binding = json!({
        "apiVersion": "v1", "kind": "Binding", "metadata": { "name": pod, "annotations": { "bound": "yes" } },
        "target": { "kind": "Node", "name": last_node(api) },
    });
    api.post(&format!("{CORE}/pods/{pod}/binding"), &binding)
}

fn external_scheduler_binds_pods_that_fit(cluster: &Cluster, api: &KubeClient) {
    let mut set = workload("mine", "mine", json!({}));
    set["spec"]["template"]["spec"]["schedulerName"] = "mine".into();
    let created = api.post(&format!("{APPS}/replicasets"), &set);
    assert!(
        created.warnings().concat().contains("not the built-in scheduler"),
        "{created}"
    );
    let pending = format!("{CORE}/pods?fieldSelector=spec.schedulerName%3Dmine");
    let pods = api.wait_until(&pending, |pods| items(pods).len() == 1);
    let name = items(&pods)[0]["metadata"]["name"]
        .as_str()
        .expect("an object has a name");
    // The built-in scheduler has had its turn once a later pod runs.
    api.post(&format!("{CORE}/pods"), &pod("later", json!({}))).ok();
    wait_ready(api, "later");
    assert!(why(cluster, &format!("pod/{name}")).contains("its scheduler mine has not bound it"));

    let anywhere = json!({ "target": { "name": last_node(api) } });
    api.impersonate("stranger")
        .post(&format!("{CORE}/pods/{name}/binding"), &anywhere)
        .fails(403, "pods/binding");
    assert_eq!(bind(api, name).code, 201);
    let running = wait_ready(api, name);
    assert_eq!(running["spec"]["nodeName"], last_node(api));
    assert_eq!(running["metadata"]["annotations"]["bound"], "yes");
    assert_eq!(bind(api, name).code, 409);

    let mut huge = pod("huge", json!({ "schedulerName": "mine" }));
    huge["spec"]["containers"][0]["resources"] = json!({ "requests": { "memory": "1Pi" } });
    api.post(&format!("{CORE}/pods"), &huge).ok();
    assert_eq!(bind(api, "huge").code, 409);
    let unchanged = api.get(&format!("{CORE}/pods/huge")).ok();
    assert_eq!(
        (
            &unchanged["spec"]["nodeName"],
            &unchanged["metadata"]["annotations"]
        ),
        (&Value::Null, &Value::Null)
    );
}

fn gated_pod_is_not_scheduled(cluster: &Cluster, api: &KubeClient) {
    let gated = pod(
        "gated",
        json!({ "schedulingGates": [{ "name": "example.com/quota" }] }),
    );
    assert_eq!(
        condition(&api.post(&format!("{CORE}/pods"), &gated).ok(), "PodScheduled"),
        "False"
    );
    assert_eq!(bind(api, "gated").code, 409);
    assert!(why(cluster, "pod/gated").contains("example.com/quota"));
    let open = json!({ "spec": { "schedulingGates": null } });
    api.patch(&format!("{CORE}/pods/gated"), PatchType::Merge, &open)
        .ok();
    wait_ready(api, "gated");
}

fn external_load_balancer_owns_the_status(cluster: &Cluster, api: &KubeClient) {
    let create = |name: &str, class: &str| {
        let spec = json!({ "type": "LoadBalancer", "loadBalancerClass": class, "ports": [{ "port": 8443 }] });
        api.post(
            &format!("{CORE}/services"),
            &json!({ "metadata": { "name": name }, "spec": spec }),
        )
    };
    let created = create("vip", "example.com/vip");
    assert!(
        created.warnings().concat().contains("example.com/vip"),
        "{created}"
    );
    assert!(why(cluster, "service/vip").contains("has not assigned an external address"));
    let path = format!("{CORE}/services/vip");
    let addresses = json!({ "ingress": [{ "ip": "192.0.2.1", "ipMode": "Proxy" }] });
    let patch = json!({ "status": { "loadBalancer": addresses } });
    api.patch(&format!("{path}/status"), PatchType::Merge, &patch)
        .ok();
    // The port is still free on the nodes. Once this Service has its addresses, the reconciler has also seen the other one.
    create("built-in", "").ok();
    api.wait_until(&format!("{CORE}/services/built-in"), |it| {
        it["status"]["loadBalancer"]["ingress"].is_array()
    });
    assert_eq!(api.get(&path).ok()["status"]["loadBalancer"], addresses);
    let change = json!({ "spec": { "loadBalancerClass": "example.com/other" } });
    api.patch(&path, PatchType::Merge, &change)
        .fails(422, "loadBalancerClass");
}

fn create_claim(api: &KubeClient, name: &str, class: &str) {
    let spec = json!({
        "storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Mi" } },
    });
    let claim = json!({ "metadata": { "name": name }, "spec": spec });
    api.post(&format!("{CORE}/persistentvolumeclaims"), &claim).ok();
}

/// Waits for a claim as a provisioner does.
fn wait_for_request(api: &KubeClient, name: &str) -> Value {
    api.wait_until(&format!("{CORE}/persistentvolumeclaims/{name}"), |claim| {
        claim["metadata"]["annotations"]["volume.kubernetes.io/storage-provisioner"] == PROVISIONER
    })
}

/// Creates the volume for a claim as a provisioner does, and returns its path in the API.
fn provision(cluster: &Cluster, api: &KubeClient, claim: &Value) -> String {
    let meta = &claim["metadata"];
    let name = format!("pvc-{}", meta["uid"].as_str().expect("a claim has a uid"));
    let directory = cluster.directory().join(&name);
    std::fs::create_dir(&directory).expect("the volume's directory can be created");
    std::fs::write(directory.join("marker"), "").expect("the directory is writable");
    let mut volume = json!({
        "metadata": { "name": name, "annotations": { "pv.kubernetes.io/provisioned-by": PROVISIONER } },
        "spec": {
            "capacity": { "storage": "1Mi" }, "accessModes": ["ReadWriteOnce"], "persistentVolumeReclaimPolicy": "Delete",
            "storageClassName": claim["spec"]["storageClassName"], "hostPath": { "path": directory, "type": "Directory" },
            "claimRef": { "kind": "PersistentVolumeClaim", "namespace": "default", "name": meta["name"], "uid": meta["uid"] },
        },
    });
    if let Some(node) = meta["annotations"].get("volume.kubernetes.io/selected-node") {
        let is_there = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [node] });
        volume["spec"]["nodeAffinity"] =
            json!({ "required": { "nodeSelectorTerms": [{ "matchExpressions": [is_there] }] } });
    }
    api.post(VOLUMES, &volume).ok();
    format!("{VOLUMES}/{name}")
}

fn external_provisioner_creates_and_reclaims_a_volume(cluster: &Cluster, api: &KubeClient) {
    let node = last_node(api);
    let class = json!({
        "metadata": { "name": "late" }, "provisioner": PROVISIONER, "volumeBindingMode": "WaitForFirstConsumer",
        "parameters": { "any": "value" },
        "allowedTopologies": [{ "matchLabelExpressions": [{ "key": "kubernetes.io/hostname", "values": [node] }] }],
    });
    let created = api.post(CLASSES, &class);
    assert!(
        created.warnings().concat().contains("is not built in"),
        "{created}"
    );
    create_claim(api, "data", "late");
    let mut user = pod(
        "user",
        json!({ "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": "data" } }] }),
    );
    user["spec"]["containers"][0]["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);
    user["spec"]["containers"][0]["command"] = json!(["sh", "-c", "test -e /data/marker && exec sleep 3600"]);
    api.post(&format!("{CORE}/pods"), &user).ok();
    let claim = wait_for_request(api, "data");
    assert_eq!(
        claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"],
        node
    );
    for object in ["pvc/data", "pod/user"] {
        assert!(why(cluster, object).contains(PROVISIONER), "{object}");
    }

    let volume = provision(cluster, api, &claim);
    assert_eq!(wait_ready(api, "user")["spec"]["nodeName"], node);
    cluster.ctl_ok(&["exec", "user", "--", "test", "-e", "/data/marker"]);
    let lie = json!({ "status": { "phase": "Released" } });
    api.patch(&format!("{volume}/status"), PatchType::Merge, &lie)
        .fails(422, "status.phase");
    api.delete(&format!("{CORE}/pods/user")).ok();
    api.delete(&format!("{CORE}/persistentvolumeclaims/data")).ok();
    let released = api.wait_until(&volume, |volume| volume["status"]["phase"] == "Released");
    assert!(
        released["metadata"]["deletionTimestamp"].is_null(),
        "the provisioner deletes the volume"
    );
    api.delete(&volume).ok();
    api.wait_deleted(&volume);
}

fn volume_of_a_deleted_claim_is_released(cluster: &Cluster, api: &KubeClient) {
    api.post(
        CLASSES,
        &json!({ "metadata": { "name": "now" }, "provisioner": PROVISIONER }),
    )
    .ok();
    create_claim(api, "brief", "now");
    let claim = wait_for_request(api, "brief");
    let path = format!("{CORE}/persistentvolumeclaims/brief");
    api.delete(&path).ok();
    api.wait_deleted(&path);
    let volume = provision(cluster, api, &claim);
    api.wait_until(&volume, |volume| volume["status"]["phase"] == "Released");
}
