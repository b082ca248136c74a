//! How pods and other clients reach, trust and authenticate to the API: the `kubernetes` Service, the root CA, the compatibility mode, and
//! ServiceAccount tokens.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ring::signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey};
use serde_json::{Value, json};
use tests::rest::{KubeClient, PatchType};
use tests::{Access, Cluster, can_run, wait_for};

/// Longer than any step takes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const DEFAULT: &str = "/api/v1/namespaces/default";
const TOKEN_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

fn text(value: &Value) -> &str {
    value
        .as_str()
        .unwrap_or_else(|| panic!("{value} is not a string"))
}

fn decode(value: &Value) -> String {
    String::from_utf8(STANDARD.decode(text(value)).expect("base64")).expect("UTF-8")
}

/// Verifies a token as another service would, with only the published keys, and returns its claims.
fn verify(token: &str, key_set: &Value) -> Value {
    let bytes = |encoded: &str| URL_SAFE_NO_PAD.decode(encoded).expect("base64url");
    let parse = |encoded: &str| serde_json::from_slice::<Value>(&bytes(encoded)).expect("JSON");
    let (signed, signature) = token.rsplit_once('.').expect("a JWT");
    let (header, claims) = signed.split_once('.').expect("a JWT");
    let header = parse(header);
    let mut keys = key_set["keys"].as_array().expect("keys").iter();
    let key = keys
        .find(|key| key["kid"] == header["kid"])
        .expect("the token's key");
    assert_eq!((&header["alg"], &key["crv"]), (&json!("ES256"), &json!("P-256")));
    let point = [vec![4], bytes(text(&key["x"])), bytes(text(&key["y"]))].concat();
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point)
        .verify(signed.as_bytes(), &bytes(signature))
        .expect("a valid signature");
    parse(claims)
}

fn token_secret(name: &str, account: &str) -> Value {
    json!({
        "metadata": { "name": name, "annotations": { "kubernetes.io/service-account.name": account } },
        "type": "kubernetes.io/service-account-token",
    })
}

/// Waits until a Secret has a token other than `before`, and returns it.
fn wait_for_token(api: &KubeClient, name: &str, before: &str) -> String {
    let secret = api.wait_until(&format!("{DEFAULT}/secrets/{name}"), |secret| {
        let token = &secret["data"]["token"];
        token.is_string() && decode(token) != before
    });
    decode(&secret["data"]["token"])
}

fn check_service(api: &KubeClient) {
    let path = format!("{DEFAULT}/services/kubernetes");
    let service = api.wait_until(&path, |_| true);
    let port = &service["spec"]["ports"][0];
    assert!(text(&service["spec"]["clusterIP"]).ends_with(".1"), "{service}");
    assert_eq!((&port["name"], &port["port"]), (&json!("https"), &json!(443)));
    let endpoints = api.get(&format!("{DEFAULT}/endpoints/kubernetes")).ok();
    let slice = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
    let (subset, slice) = (&endpoints["subsets"][0], api.get(slice).ok());
    assert_eq!(subset["ports"][0]["port"], port["targetPort"]);
    assert_eq!(
        text(&subset["addresses"][0]["ip"]),
        text(&slice["endpoints"][0]["addresses"][0])
    );

    let hijack = json!({ "spec": { "selector": { "app": "other" } } });
    let refused = api.patch(&path, PatchType::Merge, &hijack);
    assert!(
        refused.text().contains("reserved for the built-in Service"),
        "{refused}"
    );
    let mut watch = api.watch(&format!(
        "{DEFAULT}/services?watch=1&labelSelector=component%3Dapiserver"
    ));
    watch.wait_until(|event| event["type"] == "ADDED");
    api.delete(&path).ok();
    watch.wait_until(|event| event["type"] == "DELETED");
    let recreated = watch.wait_until(|event| event["type"] == "ADDED");
    assert_eq!(recreated["object"]["spec"], service["spec"]);
}

fn check_root_ca(api: &KubeClient, ca: &str) {
    api.post("/api/v1/namespaces", &json!({ "metadata": { "name": "shop" } }))
        .ok();
    let path = "/api/v1/namespaces/shop/configmaps/kube-root-ca.crt";
    let data = json!({ "ca.crt": ca });
    let first = api.wait_until(path, |map| map["data"] == data);
    api.delete(path).ok();
    api.wait_until(path, |map| map["metadata"]["uid"] != first["metadata"]["uid"]);
    let change =
        json!({ "metadata": { "labels": { "kept": "yes" } }, "data": { "ca.crt": "", "extra": "x" } });
    api.patch(path, PatchType::Merge, &change).ok();
    let restored = api.wait_until(path, |map| map["data"] == data);
    assert_eq!(restored["metadata"]["labels"]["kept"], "yes");
    api.delete("/api/v1/namespaces/shop").ok();
    api.wait_deleted("/api/v1/namespaces/shop");
}

fn check_oidc_discovery(api: &KubeClient) {
    let request = |spec: Value| {
        let path = format!("{DEFAULT}/serviceaccounts/robot/token");
        let response = api.post(&path, &json!({ "spec": spec })).ok();
        text(&response["status"]["token"]).to_owned()
    };
    let robot = api.with_token(&request(json!({})));
    let configuration = robot.wait_until("/.well-known/openid-configuration", |_| true);
    assert_eq!(configuration["issuer"], ISSUER);
    let keys = text(&configuration["jwks_uri"])
        .strip_prefix(ISSUER)
        .expect("a path of the API");
    let for_vault = request(json!({ "audiences": ["vault"] }));
    let claims = verify(&for_vault, &robot.get(keys).ok());
    assert_eq!(
        (&claims["iss"], &claims["aud"]),
        (&json!(ISSUER), &json!(["vault"]))
    );
    assert_eq!(claims["sub"], "system:serviceaccount:default:robot");
    api.with_token(&for_vault).get(keys).fails(401, "audience");
    api.impersonate("eve").get(keys).fails(403, "cannot get path");
    assert_eq!(api.anonymous().get(keys).code, 401);

    // The claims of one token with the signature of another.
    let own = request(json!({}));
    let (signed, _) = own.rsplit_once('.').expect("a JWT");
    let (_, signature) = for_vault.rsplit_once('.').expect("a JWT");
    let forged = api.with_token(&format!("{signed}.{signature}"));
    forged.get(keys).fails(401, "not issued by this cluster");
    check_anonymous_discovery(api, keys);
}

/// A binding opens the two documents to anonymous users, and no other path.
fn check_anonymous_discovery(api: &KubeClient, keys: &str) {
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    let (discovery, anonymous) = ("system:service-account-issuer-discovery", api.anonymous());
    for (role, kind, name, code) in [
        (discovery, "Group", "system:unauthenticated", 200),
        (discovery, "Group", "system:authenticated", 401),
        ("cluster-admin", "User", "system:anonymous", 200),
        ("view", "Group", "system:unauthenticated", 401),
    ] {
        let binding = json!({
            "metadata": { "name": "public" }, "roleRef": { "kind": "ClusterRole", "name": role }, "subjects": [{ "kind": kind, "name": name }],
        });
        api.post(bindings, &binding).ok();
        for path in ["/.well-known/openid-configuration", keys] {
            assert_eq!(anonymous.get(path).code, code, "{role} {name} {path}");
        }
        for path in ["/metrics", "/api/v1/pods"] {
            assert_eq!(anonymous.get(path).code, 401, "{role} {name} {path}");
        }
        api.delete(&format!("{bindings}/public")).ok();
    }
}

fn check_token_secrets(cluster: &Cluster, api: &KubeClient) {
    let secrets = format!("{DEFAULT}/secrets");
    api.post(&secrets, &token_secret("orphan", "absent")).ok();
    api.wait_deleted(&format!("{secrets}/orphan"));

    api.post(&secrets, &token_secret("first", "robot")).ok();
    let token = wait_for_token(api, "first", "");
    let claims = verify(&token, &api.with_token(&token).get("/openid/v1/jwks").ok());
    assert_eq!(claims["kubernetes.io/serviceaccount/secret.name"], "first");
    assert!(claims.get("exp").is_none(), "{claims}");
    cluster.ctl_ok(&["auth", "revoke", "system:serviceaccount:default:robot"]);
    api.with_token(&token).get("/api").fails(401, "revoked");
    let replaced = api.with_token(&wait_for_token(api, "first", &token));
    replaced.get("/api").ok();
    api.delete(&format!("{secrets}/first")).ok();
    replaced.get("/api").fails(401, "Secret first");
}

/// The ConfigMaps and the token Secrets follow a CA rotation, after which only the new CA is valid.
fn check_ca_rotation(cluster: &Cluster, api: &KubeClient, old_ca: &str) {
    api.post(&format!("{DEFAULT}/secrets"), &token_secret("second", "robot"))
        .ok();
    let old_token = wait_for_token(api, "second", "");
    let root_ca = format!("{DEFAULT}/configmaps/kube-root-ca.crt");
    let count = |map: &Value| text(&map["data"]["ca.crt"]).matches("BEGIN CERTIFICATE").count();
    cluster.ctl_ok(&["auth", "rotate-ca"]);
    api.wait_until(&root_ca, |map| count(map) == 2);
    let new_token = wait_for_token(api, "second", &old_token);
    cluster.ctl_ok(&["auth", "renew"]);
    wait_for("the end of the rotation", TIMEOUT, || {
        (cluster.ctl(&["auth", "rotate-ca", "--finish"]).code == 0).then_some(())
    });
    let api = KubeClient::admin(cluster);
    let map = api.wait_until(&root_ca, |map| count(map) == 1);
    assert_ne!(map["data"]["ca.crt"], old_ca);
    api.with_token(&new_token).get("/api").ok();
    assert_eq!(api.with_token(&old_token).get("/api").code, 401);
    api.delete(&format!("{DEFAULT}/serviceaccounts/robot")).ok();
    api.wait_deleted(&format!("{DEFAULT}/secrets/second"));
}

#[test]
fn cluster_publishes_its_service_ca_and_token_keys() {
    if !can_run("cluster_publishes_its_service_ca_and_token_keys", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let (api, ca) = (KubeClient::admin(&cluster), Access::for_admin(&cluster).ca);
    check_service(&api);
    check_root_ca(&api, &ca);
    let robot = json!({ "metadata": { "name": "robot" } });
    api.post(&format!("{DEFAULT}/serviceaccounts"), &robot).ok();
    check_oidc_discovery(&api);
    check_token_secrets(&cluster, &api);
    check_ca_rotation(&cluster, &api, &ca);
}

#[test]
fn only_new_pods_get_a_token_from_a_binding_or_the_compatibility_mode() {
    let name = "only_new_pods_get_a_token_from_a_binding_or_the_compatibility_mode";
    if !can_run(name, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let api = KubeClient::admin(&cluster);
    let creates_volume = |name: &str, automount: Value| {
        let container = json!({ "name": "main", "image": "hello:1", "command": ["sleep", "3600"] });
        let spec = json!({
            "containers": [container], "terminationGracePeriodSeconds": 1, "automountServiceAccountToken": automount,
        });
        let pod = json!({ "metadata": { "name": name }, "spec": spec });
        let pod = api.post(&format!("{DEFAULT}/pods"), &pod).ok();
        let volume = pod["spec"]["volumes"][0]["name"].as_str();
        let mount = &pod["spec"]["containers"][0]["volumeMounts"][0];
        assert_eq!(volume.is_some(), mount["mountPath"] == TOKEN_DIR, "{pod}");
        volume.is_some_and(|volume| volume.starts_with("kube-api-access-"))
    };
    let set_mode = |namespace: &str, mode: &str| {
        let patch = json!({ "metadata": { "annotations": { "compatibility.bulkhead.io/mode": mode } } });
        api.patch(
            &format!("/api/v1/namespaces/{namespace}"),
            PatchType::Merge,
            &patch,
        )
    };
    let read =
        |pod: &str, file: &str| cluster.ctl(&["exec", pod, "--", "cat", &format!("{TOKEN_DIR}/{file}")]);

    assert!(!creates_volume("early", Value::Null));
    let early = cluster.wait_ready("early");
    set_mode("default", "kubernetes").fails(422, "set it on the namespace kube-system");
    set_mode("kube-system", "yes").fails(422, "kubernetes");
    set_mode("kube-system", "kubernetes").ok();
    assert!(creates_volume("late", Value::Null));
    assert!(!creates_volume("declining", json!(false)));
    cluster.wait_ready("late");
    let root_ca = api.get(&format!("{DEFAULT}/configmaps/kube-root-ca.crt")).ok();
    assert_eq!(read("late", "ca.crt").stdout, text(&root_ca["data"]["ca.crt"]));
    assert_eq!(read("late", "namespace").stdout, "default");
    let review = json!({ "spec": { "token": read("late", "token").stdout } });
    let review = api
        .post("/apis/authentication.k8s.io/v1/tokenreviews", &review)
        .ok();
    let user = &review["status"]["user"];
    assert_eq!(user["username"], "system:serviceaccount:default:default");
    assert_eq!(
        user["extra"]["authentication.kubernetes.io/pod-name"],
        json!(["late"])
    );

    set_mode("kube-system", "strict").ok();
    assert!(!creates_volume("strict", Value::Null));
    cluster.ctl_ok(&[
        "create",
        "rolebinding",
        "view",
        "--clusterrole=view",
        "--serviceaccount=default:default",
    ]);
    assert!(creates_volume("bound", Value::Null));

    let now = cluster.get("pod/early");
    assert_eq!(now["spec"], early["spec"]);
    assert_eq!(
        now["status"]["containerStatuses"],
        early["status"]["containerStatuses"]
    );
    assert_ne!(read("early", "token").code, 0);
    let hosts = cluster.ctl_ok(&["exec", "early", "--", "cat", "/etc/hosts"]);
    assert!(hosts.starts_with("# Kubernetes-managed hosts file.\n"), "{hosts}");
}
