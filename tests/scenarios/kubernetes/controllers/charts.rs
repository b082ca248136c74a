//! Behaviour that Helm charts and `kubectl` depend on when they install and remove third-party software.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};
use tests::cluster::string_at;
use tests::rest::{KubeClient, PatchType, Reply};
use tests::{Cluster, kernel, wait_for};

use super::{APPS, CORE, Check, items, pod, wait_ready, why, workload};

pub(super) const CHECKS: &[Check] = &[
    ("pending load balancer", load_balancer_waits_for_its_port),
    ("local-path", local_path_class_is_implied),
    ("pod-level resources", containers_share_pod_level_resources),
    ("creator entries", objects_of_workloads_show_their_creator),
    ("namespace", deleted_namespace_has_a_grace_period),
    ("uid", impersonating_a_uid_needs_its_own_permission),
];

fn create_balancer(api: &KubeClient, name: &str, port: u16) -> Reply {
    let spec = json!({ "type": "LoadBalancer", "selector": { "app": name }, "ports": [{ "port": port, "targetPort": 8080 }] });
    api.post(
        &format!("{CORE}/services"),
        &json!({ "metadata": { "name": name }, "spec": spec }),
    )
}

fn load_balancer_waits_for_its_port(cluster: &Cluster, api: &KubeClient) {
    let server = json!([{ "name": "main", "image": "hello:1", "command": ["httpd", "-f", "-p", "8080"] }]);
    api.post(
        &format!("{CORE}/pods"),
        &pod("second", json!({ "containers": server })),
    )
    .ok();
    assert_eq!(create_balancer(api, "first", 7080).warnings(), [""; 0]);
    create_balancer(api, "kubelet", 10_250).fails(422, "serves the metrics of the nodes");
    let created = create_balancer(api, "second", 7080);
    assert!(
        created
            .warnings()
            .concat()
            .contains("taken by service default/first"),
        "{created}"
    );
    let path = format!("{CORE}/services/second");
    let address = SocketAddr::new(
        string_at(&wait_ready(api, "second"), "/status/hostIP")
            .parse()
            .expect("an address"),
        7080,
    );
    let connects = || TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok();
    assert!(!connects(), "the first Service has no pods");
    // A status write cannot claim the port.
    api.patch(
        &format!("{path}/status"),
        PatchType::Merge,
        &json!({ "status": null }),
    )
    .ok();
    assert!(
        why(cluster, "service/second")
            .contains("port 7080/TCP of the nodes is taken by service default/first")
    );
    assert_eq!(api.get(&path).ok()["status"], json!({ "loadBalancer": {} }));

    api.delete(&format!("{CORE}/services/first")).ok();
    api.wait_until(&path, |it| it["status"]["loadBalancer"]["ingress"].is_array());
    wait_for("the freed port", Duration::from_secs(60), || {
        connects().then_some(())
    });
}

fn local_path_class_is_implied(_: &Cluster, api: &KubeClient) {
    let classes = "/apis/storage.k8s.io/v1/storageclasses";
    api.wait_until(&format!("{classes}/standard"), |_| true);
    api.get(&format!("{classes}/local-path")).fails(404, "local-path");
    let spec = json!({ "storageClassName": "local-path", "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Mi" } } });
    api.post(
        &format!("{CORE}/persistentvolumeclaims"),
        &json!({ "metadata": { "name": "k3s" }, "spec": spec }),
    )
    .ok();
    let volumes = json!({ "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": "k3s" } }] });
    api.post(&format!("{CORE}/pods"), &pod("k3s", volumes)).ok();
    wait_ready(api, "k3s");

    // The chart's class does not take over the volumes that the built-in provisioner has created.
    let class = json!({ "metadata": { "name": "local-path" }, "provisioner": "cluster.local/local-path-provisioner" });
    api.post(classes, &class).ok();
    let volume = string_at(
        &api.get(&format!("{CORE}/persistentvolumeclaims/k3s")).ok(),
        "/spec/volumeName",
    );
    api.delete(&format!("{CORE}/pods/k3s")).ok();
    api.delete(&format!("{CORE}/persistentvolumeclaims/k3s")).ok();
    api.wait_deleted(&format!("/api/v1/persistentvolumes/{volume}"));
}

fn containers_share_pod_level_resources(cluster: &Cluster, api: &KubeClient) {
    let container = |name: &str| json!({ "name": name, "image": "hello:1", "command": ["sleep", "3600"] });
    let spec = json!({
        "hostnameOverride": "db.example.com", "resources": { "limits": { "cpu": "500m", "memory": "64Mi" } },
        "containers": [container("a"), container("b")],
    });
    api.post(&format!("{CORE}/pods"), &pod("shared", spec)).ok();
    let running = wait_ready(api, "shared");
    assert_eq!(running["status"]["qosClass"], "Guaranteed");
    assert_eq!(running["spec"]["containers"][0]["resources"], json!({}));
    let file = if kernel::is_v1("memory") {
        "memory.limit_in_bytes"
    } else {
        "memory.max"
    };
    for group in [
        cluster.pod_cgroup(&running, "memory"),
        cluster.container_cgroup(&running, "b", "memory"),
    ] {
        let limit = std::fs::read_to_string(group.join(file)).expect("a memory limit");
        assert_eq!(limit.trim(), (64 << 20).to_string(), "{}", group.display());
    }
    assert_eq!(
        cluster
            .ctl_ok(&["exec", "shared", "-c", "a", "--", "hostname"])
            .trim(),
        "db.example.com"
    );

    let huge = json!({ "resources": { "requests": { "memory": "1Pi" } } });
    api.post(&format!("{CORE}/pods"), &pod("too-large", huge)).ok();
    api.wait_until(&format!("{CORE}/pods/too-large"), |it| {
        it["status"]["conditions"][0]["reason"] == "Unschedulable"
    });
}

fn objects_of_workloads_show_their_creator(_: &Cluster, api: &KubeClient) {
    api.post(
        &format!("{APPS}/deployments"),
        &workload("owned", "owned", json!({ "replicas": 2 })),
    )
    .ok();
    let pods = api.wait_until(&format!("{CORE}/pods?labelSelector=app%3Downed"), |pods| {
        items(pods).len() == 2
    });
    let sets = api
        .get(&format!("{APPS}/replicasets?labelSelector=app%3Downed"))
        .ok();
    let entry = |object: &Value| object["metadata"]["managedFields"][0].clone();
    for object in items(&pods).iter().chain(items(&sets)) {
        assert_eq!(entry(object)["manager"], "kube-controller-manager", "{object}");
        assert_eq!(entry(object)["time"], object["metadata"]["creationTimestamp"]);
    }
    let name = string_at(&items(&pods)[0], "/metadata/name");
    let (path, shown) = (format!("{CORE}/pods/{name}"), wait_ready(api, &name));
    assert_eq!(entry(&shown)["fieldsV1"], entry(&items(&pods)[1])["fieldsV1"]);
    assert_eq!(entry(&shown)["fieldsV1"]["f:spec"]["f:nodeName"], Value::Null);
    let (read, written) = wait_for("a write between status updates", Duration::from_secs(60), || {
        let read = api.get(&path).ok();
        let written = api.put(&path, &read);
        (written.code != 409).then(|| (read, written.ok()))
    });
    assert_eq!(written["metadata"], read["metadata"], "nothing changes");

    let labelled = |labels: Value| json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "labels": labels } });
    api.apply(&path, "mine", &labelled(json!({ "app": "other" })))
        .fails(409, "kube-controller-manager");
    let stored = api.apply(&path, "mine", &labelled(json!({ "more": "yes" }))).ok();
    assert_eq!(stored["metadata"]["managedFields"][1], entry(&shown));
}

/// The duration is a lower bound, so a slow machine cannot fail the check.
fn deleted_namespace_has_a_grace_period(_: &Cluster, api: &KubeClient) {
    api.post("/api/v1/namespaces", &json!({ "metadata": { "name": "brief" } }))
        .ok();
    let maps = "/api/v1/namespaces/brief/configmaps";
    api.post(maps, &json!({ "metadata": { "name": "a" } })).ok();
    let start = std::time::Instant::now();
    assert_eq!(
        api.delete("/api/v1/namespaces/brief").ok()["metadata"]["deletionGracePeriodSeconds"],
        Value::Null
    );
    api.wait_deleted(&format!("{maps}/a"));
    assert!(start.elapsed() > Duration::from_secs(1), "{:?}", start.elapsed());
}

fn impersonating_a_uid_needs_its_own_permission(cluster: &Cluster, api: &KubeClient) {
    let whoami = |client: &KubeClient| {
        let client = client.impersonate("ann").with_header("impersonate-uid", "1234");
        client.post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({}))
    };
    assert_eq!(whoami(api).ok()["status"]["userInfo"]["uid"], "1234");

    let role = "/apis/rbac.authorization.k8s.io/v1/clusterroles/actor";
    let grant = |rules: &[&Value]| {
        let manifest = json!({
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": { "name": "actor" }, "rules": rules,
        });
        api.apply(role, "test", &manifest).ok();
    };
    let rule = |group: &str, resource: &str| json!({ "apiGroups": [group], "resources": [resource], "verbs": ["impersonate"] });
    let (users, uids) = (rule("", "users"), rule("authentication.k8s.io", "uids"));
    grant(&[&users]);
    cluster.ctl_ok(&["create", "serviceaccount", "actor"]);
    cluster.ctl_ok(&[
        "create",
        "clusterrolebinding",
        "actor",
        "--clusterrole",
        "actor",
        "--serviceaccount",
        "default:actor",
    ]);
    let token = api
        .post(
            &format!("{CORE}/serviceaccounts/actor/token"),
            &json!({ "spec": {} }),
        )
        .ok();
    let actor = api.with_token(&string_at(&token, "/status/token"));
    whoami(&actor).fails(403, "uids");
    grant(&[&users, &uids]);
    assert_eq!(whoami(&actor).ok()["status"]["userInfo"]["username"], "ann");
}
