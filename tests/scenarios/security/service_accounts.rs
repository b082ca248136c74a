//! ServiceAccounts: the permissions of their tokens, the delivery of tokens to pods, and their revocation.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use tests::{Cluster, can_run, wait_for};

/// Longer than any step takes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

const RBAC_MANIFEST: &str = "\
apiVersion: v1
kind: ServiceAccount
metadata: {name: robot}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: maps}
rules:
- {apiGroups: [''], resources: [configmaps], verbs: [get, list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: maps}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: maps}
subjects:
- {kind: ServiceAccount, name: robot, namespace: default}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: app}
data: {colour: green}
---
apiVersion: v1
kind: Secret
metadata: {name: login}
stringData: {password: hunter2}
";

const TOKEN_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

fn pod(name: &str, automount: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  serviceAccountName: robot\n  {automount}\n  \
         terminationGracePeriodSeconds: 1\n  containers:\n  - name: main\n    image: hello:1\n    \
         command: [sleep, '3600']\n    securityContext: {{runAsUser: 1000}}\n"
    )
}

/// Writes a configuration that authenticates with a token instead of a certificate.
fn write_config(cluster: &Cluster, name: &str, credential: &str, value: &str) -> PathBuf {
    let own = fs::read_to_string(cluster.directory().join("config.yaml")).expect("the configuration");
    let own: Value = serde_saphyr::from_str(&own).expect("YAML");
    let context = &own["contexts"][0];
    let mut made = json!({
        "name": "robot", "endpoints": context["endpoints"], "ca": context["ca"],
    });
    made[credential] = value.into();
    let path = cluster.directory().join(name);
    let made = json!({ "current-context": "robot", "contexts": [made] });
    fs::write(&path, made.to_string()).expect("a file");
    path
}

/// Asserts that the account has exactly the permissions of its role.
fn assert_can_only_read_config_maps(cluster: &Cluster, config: &Path) {
    let robot = |words: &[&str]| cluster.ctl_as(config, words);
    let who = robot(&["auth", "whoami"]);
    assert_eq!(who.code, 0, "{}", who.stderr);
    for word in ["system:serviceaccount:default:robot", "system:serviceaccounts"] {
        assert!(who.stdout.contains(word), "{}", who.stdout);
    }
    let map = robot(&["get", "configmap/app", "-o", "yaml"]);
    assert!(
        map.code == 0 && map.stdout.contains("green"),
        "{}{}",
        map.stdout,
        map.stderr
    );
    for words in [
        &["get", "secret/login"][..],
        &["get", "pods"],
        &["get", "nodes"],
        &["get", "configmaps", "-A"],
        &["create", "token", "robot"],
        &["delete", "configmap/app"],
    ] {
        let refused = robot(words);
        assert_eq!(refused.code, 1, "{words:?}: {}", refused.stdout);
        assert!(
            refused
                .stderr
                .contains("user system:serviceaccount:default:robot may not"),
            "{words:?}: {}",
            refused.stderr
        );
    }
}

#[test]
fn token_has_its_accounts_permissions_until_revoked() {
    if !can_run("token_has_its_accounts_permissions_until_revoked", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(RBAC_MANIFEST);
    let token = cluster.ctl_ok(&["create", "token", "robot", "--duration", "10m"]);
    let token = token.trim();
    assert_eq!(token.split('.').count(), 3, "the token and nothing else: {token}");
    let by_token = write_config(&cluster, "token.yaml", "token", token);
    assert_can_only_read_config_maps(&cluster, &by_token);

    for (name, automount) in [
        ("asking", "automountServiceAccountToken: true"),
        ("naming", ""),
        ("declining", "automountServiceAccountToken: false"),
    ] {
        cluster.apply(&pod(name, automount));
    }
    let vault =
        "volumes: [{name: v, projected: {sources: [{serviceAccountToken: {path: token, audience: vault}}]}}]";
    cluster.apply(&(pod("vaulted", vault) + "    volumeMounts: [{name: v, mountPath: /vault}]\n"));
    cluster.apply(&pod("silent", "").replace("serviceAccountName: robot", ""));
    let inside = |pod: &str, script: &str| {
        let output = cluster.ctl_ok(&["exec", pod, "--", "sh", "-c", script]);
        output.trim().to_owned()
    };
    for name in ["silent", "declining"] {
        cluster.wait_ready(name);
        assert_eq!(
            inside(name, &format!("ls {TOKEN_DIR} 2>/dev/null || echo none")),
            "none"
        );
    }
    for name in ["asking", "naming", "vaulted"] {
        cluster.wait_ready(name);
        assert_eq!(
            inside(name, &format!("ls {TOKEN_DIR}")),
            "ca.crt\nnamespace\ntoken",
            "{name}"
        );
    }
    // A token for another audience cannot be used to act as the pod.
    let for_vault = write_config(
        &cluster,
        "vault.yaml",
        "token",
        &inside("vaulted", "cat /vault/token"),
    );
    let refused = cluster.ctl_as(&for_vault, &["get", "configmap/app"]);
    assert!(refused.stderr.contains("another audience"), "{refused:?}");
    assert_eq!(inside("asking", &format!("cat {TOKEN_DIR}/namespace")), "default");
    assert!(inside("asking", &format!("cat {TOKEN_DIR}/ca.crt")).contains("BEGIN CERTIFICATE"));
    let mount = inside(
        "asking",
        &format!("grep ' {TOKEN_DIR} \\| /run/secrets' /proc/mounts"),
    );
    assert!(
        mount.contains("tmpfs") && mount.contains("ro,"),
        "the token is not on a read-only tmpfs: {mount}"
    );
    let read = || {
        let shown = cluster.ctl(&["exec", "asking", "--", "cat", &format!("{TOKEN_DIR}/token")]);
        (shown.code == 0).then(|| shown.stdout.trim().to_owned())
    };
    let own = read().expect("the pod's token");
    let file = cluster.directory().join("token");
    let by_file = write_config(&cluster, "file.yaml", "tokenFile", &file.display().to_string());
    fs::write(&file, &own).expect("a file");
    assert_can_only_read_config_maps(&cluster, &by_file);

    // The restarted agent has no token in memory.
    cluster.kill("node-1");
    cluster.bring_up();
    let renewed = wait_for("a new token in the volume", TIMEOUT, || {
        read().filter(|token| *token != own)
    });
    fs::write(&file, &renewed).expect("a file");
    assert_can_only_read_config_maps(&cluster, &by_file);

    // A pod's token is revoked with the pod. A token that is bound to no pod stays valid.
    cluster.ctl_ok(&["delete", "pod/asking", "--force"]);
    let refused = wait_for("the pod's token is refused", TIMEOUT, || {
        let refused = cluster.ctl_as(&by_file, &["get", "configmap/app"]);
        (refused.code != 0).then_some(refused.stderr)
    });
    assert!(refused.contains("the pod asking, which has ended"), "{refused}");
    assert_can_only_read_config_maps(&cluster, &by_token);
    cluster.ctl_ok(&["delete", "serviceaccount/robot"]);
    let refused = cluster.ctl_as(&by_token, &["get", "configmap/app"]);
    assert_eq!(refused.code, 1);
    assert!(
        refused.stderr.contains("does not accept the token") && refused.stderr.contains("no longer exists"),
        "{}",
        refused.stderr
    );

    let command = cluster.process("controller-1").command;
    let at = command.iter().position(|word| word == "--data-dir");
    let at = at.expect("--data-dir");
    let audit = Path::new(&command[at + 1]).join("audit/audit.log");
    let text = wait_for("the token's creation in the audit log", TIMEOUT, || {
        let text = fs::read_to_string(&audit).expect("the audit log");
        text.contains("CreateServiceAccountToken").then_some(text)
    });
    for secret in [token, &own, &renewed] {
        let signature = secret.rsplit('.').next().expect("a signature");
        assert!(!text.contains(signature), "a token is in the audit log");
    }
}

#[test]
fn pod_waits_for_missing_service_account_and_reports_it() {
    if !can_run(
        "pod_waits_for_missing_service_account_and_reports_it",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(RBAC_MANIFEST);
    cluster.ctl_ok(&["cordon", "node-1"]);
    cluster.apply(&pod("late", "automountServiceAccountToken: true"));
    cluster.ctl_ok(&["delete", "serviceaccount/robot"]);
    cluster.ctl_ok(&["uncordon", "node-1"]);
    wait_for("the pod to report the missing ServiceAccount", TIMEOUT, || {
        let why = cluster.ctl_ok(&["why", "pod/late"]);
        why.contains("serviceaccount \"robot\" not found").then_some(())
    });
    let events = cluster.ctl_ok(&["events"]);
    assert!(events.contains("FailedMount"), "{events}");
    cluster.apply(RBAC_MANIFEST);
    cluster.wait_ready("late");
    let token = cluster.ctl_ok(&["exec", "late", "--", "cat", &format!("{TOKEN_DIR}/token")]);
    let by_token = write_config(&cluster, "token.yaml", "token", token.trim());
    assert_can_only_read_config_maps(&cluster, &by_token);
}
