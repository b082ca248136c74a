//! A tenant's namespace from its first pod to its deletion, with kubectl and ctl.

use tests::{Cluster, Release, Tools, can_run, timeout_flag};

use super::deployment;

const SHOP: &str = "\
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: held, namespace: shop, finalizers: [example.com/hold]}
---
apiVersion: v1
kind: Pod
metadata: {name: idle, namespace: shop}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: 'hello:1', command: [sleep, '1000']}]
";

/// The container writes escape sequences to its log and its termination message. The annotation has a C1 control and a carriage return.
const NOISY: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: noisy, annotations: {note: "a\e[2Jb\x9b1mc\rd"}}
spec:
  restartPolicy: Never
  containers:
  - name: main
    image: hello:1
    command: [sh, -c, 'printf "\033]0;title\007" | tee /dev/termination-log; exit 1']
"#;

#[test]
fn pod_security_confines_a_namespace_and_finalize_removes_it() {
    let test = "pod_security_confines_a_namespace_and_finalize_removes_it";
    if !can_run(test, &["ip", "nft", "python3"]) || !Release::New.ensure_downloaded(test) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let tools = Tools::new(&cluster, Release::New);
    cluster.apply(SHOP);
    tools.kubectl(&format!(
        "-n shop wait pod/idle --for condition=Ready {}",
        timeout_flag(60)
    ));
    let label = cluster.ctl(&[
        "label",
        "namespace/shop",
        "pod-security.kubernetes.io/enforce=restricted",
    ]);
    assert!(
        label.stderr.contains("warning: idle: unrestricted capabilities"),
        "{label:?}"
    );
    tools.kubectl("label namespace shop --overwrite pod-security.kubernetes.io/enforce=baseline");

    tools.assert_fails(
        "-n shop run root --image hello:1 --privileged",
        r#"pods "root" is forbidden: violates PodSecurity "baseline:latest": privileged (container "root" must"#,
    );
    tools.assert_fails(
        "-n shop debug idle --image hello:1 --profile netadmin -- true",
        r#"violates PodSecurity "baseline:latest": non-default capabilities"#,
    );
    tools.write(
        "web.yaml",
        &deployment("web", 1).replace("      containers:", "      hostPID: true\n      containers:"),
    );
    let applied = tools.run("-n shop apply -f web.yaml");
    assert!(
        applied.stderr.contains("Warning: would violate PodSecurity"),
        "{applied:?}"
    );
    assert_eq!(
        cluster
            .wait_for_output(
                &["-n", "shop", "why", "deployment/web"],
                &["violates PodSecurity"]
            )
            .code,
        0
    );
    assert_eq!(
        cluster
            .wait_for_output(&["-n", "shop", "events"], &["FailedCreate"])
            .code,
        0
    );

    tools.kubectl("delete namespace shop --wait=false");
    assert_eq!(
        cluster
            .wait_for_output(&["why", "namespace/shop"], &["finalizer example.com/hold"])
            .code,
        0
    );
    tools.write(
        "shop.json",
        r#"{"apiVersion":"v1","kind":"Namespace","metadata":{"name":"shop"},"spec":{"finalizers":[]}}"#,
    );
    tools.kubectl("replace --raw /api/v1/namespaces/shop/finalize -f shop.json");
    tools.kubectl(&format!("wait namespace/shop --for delete {}", timeout_flag(60)));
}

#[test]
fn terminal_escapes_of_pods_and_annotations_are_not_printed() {
    if !can_run(
        "terminal_escapes_of_pods_and_annotations_are_not_printed",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(NOISY);
    assert_eq!(cluster.wait_for_output(&["why", "pod/noisy"], &["title"]).code, 0);
    for words in [
        &["why", "pod/noisy"][..],
        &["describe", "pod/noisy"],
        &["events"],
        &["get", "pod/noisy", "-o", "yaml"],
        &["get", "pod/noisy", "-o", "json"],
        &[
            "get",
            "pod/noisy",
            "-o",
            "custom-columns=NOTE:.metadata.annotations.note",
        ],
        &["get", "pod/\u{1b}[2J"],
    ] {
        let output = cluster.ctl(words);
        let printed = output.stdout + &output.stderr;
        assert!(
            !printed.contains(|c: char| c.is_control() && c != '\n'),
            "{words:?}: {printed:?}"
        );
    }
    assert_eq!(
        cluster.get("pod/noisy")["metadata"]["annotations"]["note"],
        "a\u{1b}[2Jb\u{9b}1mc\rd"
    );
}
