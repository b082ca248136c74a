//! Vault's Kubernetes auth method and Kubernetes secrets engine.

use std::net::TcpStream;
use std::process::Command;

use serde_json::{Value, json};
use tests::cluster::string_at;
use tests::tools::{install_conda_packages, run_checked};
use tests::{can_run, patient_seconds};

use super::fixture::{Fixture, TOOLS, read_manifest};

const PACKAGE: &str = "vault-2.0.1";
/// A node port.
const VAULT: &str = "10.89.0.11:30200";
const ROOT_TOKEN: &str = "root";
const DAY_SECONDS: u64 = 24 * 60 * 60;

#[test]
fn vault_authenticates_and_issues_tokens_across_a_failover() {
    let test = "vault_authenticates_and_issues_tokens_across_a_failover";
    if !can_run(test, &[TOOLS, &["curl"]].concat())
        || !install_conda_packages(test, PACKAGE, &["vault=2.0.1"])
    {
        return;
    }
    let fixture = Fixture::up("vault", 1);
    fixture.cluster.apply(&read_manifest("vault.yaml", PACKAGE));
    fixture.wait_until("Vault to be ready", || TcpStream::connect(VAULT).is_ok());
    configure();
    check_login(&fixture);
    let earlier = issue_credentials(&fixture);

    assert!(fixture.kill_leader() > 0, "Vault was not connected");
    fixture.wait_for_service("vault");

    check_login(&fixture);
    let later = issue_credentials(&fixture);
    for credentials in [earlier, later] {
        check_revocation(&fixture, &credentials);
    }
}

fn configure() {
    write("sys/auth/kubernetes", &json!({"type": "kubernetes"}));
    write(
        "auth/kubernetes/config",
        &json!({"kubernetes_host": "https://kubernetes.default.svc"}),
    );
    let role = json!({
        "bound_service_account_names": "web",
        "bound_service_account_namespaces": "shop",
        "token_policies": "shop",
    });
    write("auth/kubernetes/role/web", &role);
    write("sys/mounts/kubernetes", &json!({"type": "kubernetes"}));
    write("kubernetes/config", &json!({}));
    let rules = json!({"rules": [{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["list"]}]});
    let role = json!({"allowed_kubernetes_namespaces": "shop", "generated_role_rules": rules.to_string()});
    write("kubernetes/roles/reader", &role);
}

/// The token of a deleted ServiceAccount still has a valid signature, so only the TokenReview can reject it.
fn check_login(fixture: &Fixture) {
    let ctl = |args: &[&str]| fixture.cluster.ctl_ok(&[&["-n", "shop"], args].concat());
    ctl(&["create", "serviceaccount", "web"]);
    let login = json!({"role": "web", "jwt": ctl(&["create", "token", "web"]).trim()});
    let url = format!("http://{VAULT}/v1/auth/kubernetes/login");
    let (status, response) = request(&url, &["--data", &login.to_string()]);
    assert_eq!(status, 200, "{response}");
    assert_eq!(response["auth"]["policies"], json!(["default", "shop"]));
    assert_eq!(
        string_at(&response, "/auth/metadata/service_account_uid"),
        fixture.get("shop", "serviceaccount/web")["metadata"]["uid"]
    );
    ctl(&["delete", "serviceaccount/web"]);
    fixture.wait_until("Vault to reject the deleted account", || {
        request(&url, &["--data", &login.to_string()]).0 == 403
    });
}

/// Vault creates a ServiceAccount, a Role and a RoleBinding, and requests a token for its default of 32 days.
fn issue_credentials(fixture: &Fixture) -> Value {
    let credentials = write(
        "kubernetes/creds/reader",
        &json!({"kubernetes_namespace": "shop"}),
    );
    assert_eq!(credentials["lease_duration"], DAY_SECONDS, "{credentials}");
    assert_eq!(list_status(fixture, &credentials, "shop/configmaps"), 200);
    assert_eq!(list_status(fixture, &credentials, "shop/secrets"), 403);
    assert_eq!(list_status(fixture, &credentials, "vault/configmaps"), 403);
    credentials
}

fn check_revocation(fixture: &Fixture, credentials: &Value) {
    let name = string_at(credentials, "/data/service_account_name");
    let exist = || {
        ["serviceaccount", "role", "rolebinding"]
            .map(|kind| !fixture.get("shop", &format!("{kind}/{name}")).is_null())
    };
    assert_eq!(exist(), [true; 3]);
    assert_eq!(list_status(fixture, credentials, "shop/configmaps"), 200);
    write(
        "sys/leases/revoke",
        &json!({"lease_id": credentials["lease_id"], "sync": true}),
    );
    assert_eq!(exist(), [false; 3]);
    fixture.wait_until("the revoked token to be rejected", || {
        list_status(fixture, credentials, "shop/configmaps") == 401
    });
}

/// Lists `NAMESPACE/RESOURCE` with the token that Vault has issued, and returns the HTTP status.
fn list_status(fixture: &Fixture, credentials: &Value, path: &str) -> u16 {
    let ca = string_at(&fixture.get("shop", "configmap/kube-root-ca.crt"), "/data/ca.crt");
    let ca = fixture.cluster.write_file("ca.crt", &ca).display().to_string();
    let token = string_at(credentials, "/data/service_account_token");
    let url = format!("{}/api/v1/namespaces/{path}", fixture.leader_url());
    request(&url, &["--cacert", &ca, "--oauth2-bearer", &token]).0
}

/// Sends a request as Vault's administrator. It must succeed.
#[track_caller]
fn write(path: &str, body: &Value) -> Value {
    let options = ["--oauth2-bearer", ROOT_TOKEN, "--data", &body.to_string()];
    let (status, response) = request(&format!("http://{VAULT}/v1/{path}"), &options);
    assert!(matches!(status, 200 | 204), "{path}: {status} {response}");
    response
}

/// Runs curl, and returns the HTTP status and the body.
#[track_caller]
fn request(url: &str, options: &[&str]) -> (u16, Value) {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "--max-time", &patient_seconds(10)]);
    let output = run_checked(curl.args(["--write-out", "\n%{http_code}", url]).args(options));
    let (body, status) = output.rsplit_once('\n').expect("a status");
    let body = serde_json::from_str(body).unwrap_or_else(|_| body.into());
    (status.parse().expect("a status"), body)
}
