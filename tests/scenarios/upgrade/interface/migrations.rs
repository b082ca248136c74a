//! Uses the state that an upgrade converts: the owners of hosts, the versions of configuration, and volume snapshots.

use std::path::Path;

use proto::Feature;
use rpc::v1::MembersRequest;
use rpc::v1::api_client::ApiClient;
use tests::cluster::string_at;
use tests::rest::KubeClient;
use tests::{Access, Cluster, wait_for};

use super::traffic::ingress;
use super::{Ctl, MINUTE};
use crate::networking::gateway::install_crds;

const CONFIGURED: &str = "deployment/configured";
const GATEWAY: &str = "\
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: bulkhead}
spec: {controllerName: bulkhead.io/gateway}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: public}
spec: {gatewayClassName: bulkhead, listeners: [{name: http, port: 80, protocol: HTTP, hostname: gateway.test}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: web}
spec: {parentRefs: [{name: public}], rules: [{backendRefs: [{name: web, port: 80}]}]}
";

/// Creates a shared host, a Gateway, a second version of the configuration and a snapshot, as far as the release has them.
pub(super) fn prepare(old: Ctl, level: u32, repository: &Path) {
    exec(old, "web", "echo stored > /data/index.html");
    if Feature::GatewayApi.is_in(level) {
        install_crds(old.cluster);
        old.apply(GATEWAY);
        old.apply(&ingress("idle", "shared", "/guest", ""));
    }
    if Feature::ConfigRollouts.is_in(level) {
        set_word(old, "second");
    }
    if Feature::VolumeOperations.is_in(level) {
        old.cluster.write_file("password", "secret");
        let location = repository.display().to_string();
        old.ok(&[
            "volume",
            "repository",
            "local",
            &location,
            "--password-file=password",
            "--keep-last=1",
        ]);
        old.ok(&["volume", "backup", "data", "--repository=local"]);
    }
}

/// Waits until the leader has raised the cluster's schema level, which runs the migrations.
pub(in crate::upgrade) fn wait_for_newest_level(cluster: &Cluster) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().expect("a runtime");
    wait_for("the newest schema level", MINUTE, || {
        runtime.block_on(async {
            let mut api = ApiClient::new(Access::for_admin(cluster).channel(0).expect("a channel"));
            let members = api.members(MembersRequest {}).await.ok()?;
            (members.get_ref().schema_level == proto::SCHEMA_LEVEL).then_some(())
        })
    });
}

/// Asserts that the state from [`prepare`] works after the upgrade. This replaces pods.
pub(super) fn verify(new: Ctl, level: u32) {
    // Host ownership restricts only ordinary users in namespaces with a Pod Security level.
    new.ok(&[
        "label",
        "namespace/idle",
        "pod-security.kubernetes.io/enforce=baseline",
    ]);
    new.ok(&[
        "create",
        "rolebinding",
        "tenant",
        "-n",
        "idle",
        "--clusterrole=edit",
        "--user=tenant",
    ]);
    let tenant = KubeClient::admin(new.cluster).impersonate("tenant");
    let add_path = |name: &str| {
        let manifest = serde_json::from_str(&ingress("idle", name, "/other", "")).expect("JSON");
        let path = format!("/apis/networking.k8s.io/v1/namespaces/idle/ingresses/{name}");
        tenant.force_apply(&path, "tenant", &manifest)
    };
    let assert_owned = |name: &str| {
        let reply = add_path(name);
        assert!(
            reply.code >= 400 && reply.text().contains("served by namespace default"),
            "{reply}"
        );
    };
    assert_owned("plain");
    if Feature::GatewayApi.is_in(level) {
        assert_owned("gateway");
        add_path("shared").ok();
    }
    if Feature::ConfigRollouts.is_in(level) {
        assert_eq!(new.cluster.list("replicasets", "app=configured").len(), 2);
        new.ok(&["rollout", "undo", CONFIGURED]);
        wait_for_word(new, CONFIGURED, "first");
        set_word(new, "third");
    }
    if Feature::VolumeOperations.is_in(level) {
        exec(new, "web", "echo changed > /data/index.html");
        new.ok(&["volume", "restore", "data", "--repository=local", "--overwrite"]);
        assert_eq!(exec(new, "web", "cat /data/index.html"), "stored\n");
        new.ok(&["volume", "backup", "data", "--repository=local"]);
    }
}

fn set_word(ctl: Ctl, word: &str) {
    ctl.ok(&[
        "patch",
        "configmap/word",
        "-p",
        &format!(r#"{{"data": {{"WORD": "{word}"}}}}"#),
    ]);
    for workload in [CONFIGURED, "statefulset/stateful", "daemonset/daemons"] {
        wait_for_word(ctl, workload, word);
    }
}

fn wait_for_word(ctl: Ctl, workload: &str, word: &str) {
    let (_, app) = workload.split_once('/').expect("KIND/NAME");
    wait_for(&format!("the word {word} in {workload}"), MINUTE, || {
        (exec(ctl, app, "echo ${WORD:-first}").trim() == word).then_some(())
    });
    ctl.ok(&["rollout", "status", workload]);
}

/// Waits until an application has exactly one pod, and runs a script in it.
pub(in crate::upgrade) fn exec(ctl: Ctl, app: &str, script: &str) -> String {
    wait_for(&format!("`{script}` in {app}"), MINUTE, || {
        let [pod] = &ctl.cluster.list("pods", &format!("app={app}"))[..] else {
            return None;
        };
        let output = ctl.run(&[
            "exec",
            &string_at(pod, "/metadata/name"),
            "--",
            "sh",
            "-c",
            script,
        ]);
        (output.code == 0).then_some(output.stdout)
    })
}
