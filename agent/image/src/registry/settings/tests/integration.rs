//! Redirects, mirrors and credential helpers.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::json;

use crate::Credentials;
use crate::mock_registry::{Reply, Server, TestNode, build_tar, content_with_layers};

/// `me:word`.
const BASIC: &str = "Basic bWU6d29yZA==";

/// A registry that requires [`BASIC`].
async fn private_registry() -> Server {
    let content = content_with_layers(&[build_tar(&[("a", b"1")])]);
    Server::start(Box::new(move |request| match request.header("authorization") {
        BASIC => content.reply(request),
        _ => Reply::new(401, "{}").with_header("www-authenticate", r#"Basic realm="here""#),
    }))
    .await
}

fn write_config_file(node: &TestNode, name: &str, content: &str) {
    let path = node.dir.path().join(name);
    fs::write(&path, content).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
}

#[tokio::test]
async fn a_challenge_after_a_redirect_is_answered_without_the_credentials() {
    let tokens = Server::start(Box::new(|request| match request.header("authorization") {
        "" => Reply::new(200, r#"{"token": "anonymous"}"#),
        _ => Reply::new(500, "the credentials leaked"),
    }))
    .await;
    let (content, realm) = (
        content_with_layers(&[build_tar(&[("a", b"1")])]),
        tokens.host.clone(),
    );
    let target = Server::start(Box::new(move |request| match request.header("authorization") {
        "Bearer anonymous" => content.reply(request),
        "" => {
            Reply::new(401, "").with_header("www-authenticate", format!("Bearer realm=\"http://{realm}/t\""))
        }
        _ => Reply::new(500, "the credentials leaked"),
    }))
    .await;
    let front = Server::start(Box::new(move |request| match request.header("authorization") {
        BASIC => {
            let path = request.line.split(' ').nth(1).unwrap();
            Reply::new(307, "").with_header("location", format!("http://{}{path}", target.host))
        }
        _ => Reply::new(401, "").with_header("www-authenticate", r#"Basic realm="here""#),
    }))
    .await;
    let node = TestNode::new();
    node.write_logins(json!({&front.host: {"username": "me", "password": "word"}}));
    node.pull(&front).await.unwrap();
    assert_eq!(tokens.received().len(), 1, "the token is reused");
}

#[tokio::test]
async fn a_failed_mirror_is_skipped_and_a_mirror_gets_only_its_own_credentials() {
    let empty = Server::start(Box::new(|request| match request.header("authorization") {
        "" => Reply::new(401, "").with_header("www-authenticate", r#"Basic realm="here""#),
        _ => Reply::new(500, "the credentials leaked"),
    }))
    .await;
    let (mirror, origin) = (private_registry().await, private_registry().await);
    let node = TestNode::new();
    let mirrors = format!(
        "mirrors: {{'{}': {{endpoint: ['http://{}', 'http://{}']}}}}\n",
        origin.host, empty.host, mirror.host
    );
    write_config_file(&node, "registries.yaml", &mirrors);
    let error = node.pull_error(&origin).await;
    for server in [&empty, &mirror, &origin] {
        assert!(
            error.contains(&format!("{} denied access", server.host)),
            "{error}"
        );
    }

    let mut credentials = Credentials::default();
    let secret = json!({&origin.host: {"username": "me", "password": "word"}});
    credentials.add_dockercfg(secret.to_string().as_bytes()).unwrap();
    node.pull_with(&origin, &credentials).await.unwrap();
    assert!(
        origin
            .received()
            .iter()
            .any(|request| request.contains("/blobs/"))
    );
    assert!(
        !mirror
            .received()
            .iter()
            .any(|request| request.contains("/blobs/"))
    );

    let node = TestNode::new();
    let auth = format!(
        "configs: {{'{}': {{auth: {{username: me, password: word}}}}}}\n",
        mirror.host
    );
    write_config_file(&node, "registries.yaml", &format!("\u{feff}{mirrors}{auth}"));
    let image = node.pull(&origin).await.unwrap();
    assert_eq!(image.reference, format!("{}/x:latest", origin.host));
    assert_eq!(origin.received(), [""; 0]);
    assert_eq!(
        mirror.received()[0],
        format!("HEAD /v2/x/manifests/latest?ns={}", origin.host)
    );
}

#[tokio::test]
async fn a_mirror_is_never_downgraded_to_plain_http() {
    let (mirror, origin) = (private_registry().await, private_registry().await);
    let node = TestNode::new();
    write_config_file(
        &node,
        "registries.yaml",
        &format!("mirrors: {{'*': {{endpoint: ['{}']}}}}", mirror.host),
    );
    let error = node.pull_error(&origin).await;
    assert!(
        error.contains(&format!("{} does not use TLS", mirror.host)),
        "{error}"
    );
    assert_eq!(mirror.received(), [""; 0]);
}

#[tokio::test]
async fn credential_helpers_of_the_node_are_run_and_their_failures_reported() {
    let server = private_registry().await;
    let node = TestNode::new();
    let good = format!(
        "#!/bin/sh\n[ \"$1 $(cat)\" = 'get {}' ] && echo '{{\"Username\": \"me\", \"Secret\": \"word\"}}'",
        server.host
    );
    write_config_file(&node, "docker-credential-good", &good);
    write_config_file(
        &node,
        "docker-credential-expired",
        "#!/bin/sh\necho 'session expired' >&2; exit 1",
    );
    write_config_file(&node, "docker-credential-endless", "#!/bin/sh\nexec yes");
    write_config_file(
        &node,
        "docker-credential-none",
        "#!/bin/sh\necho credentials not found in native keychain; exit 1",
    );
    for config in [
        json!({"credHelpers": {&server.host: "good"}, "credsStore": "expired"}),
        json!({"auths": {&server.host: {}}, "credsStore": "good"}),
    ] {
        write_config_file(&node, "config.json", &config.to_string());
        node.pull(&server).await.unwrap();
    }
    for (helper, expected) in [
        (
            "expired",
            "docker-credential-expired: exit status: 1: session expired",
        ),
        ("missing", "docker-credential-missing: cannot run it"),
        ("endless", "its output exceeds"),
        ("../good", "not the name of a credential helper"),
        ("none", "requires credentials"),
    ] {
        write_config_file(
            &node,
            "config.json",
            &json!({"credHelpers": {&server.host: helper}}).to_string(),
        );
        let error = node.pull_error(&server).await;
        assert!(error.contains(expected), "{error}");
    }

    let mut credentials = Credentials::default();
    let secret = json!({"credHelpers": {&server.host: "good"}, "credsStore": "good"});
    credentials.add_config(secret.to_string().as_bytes()).unwrap();
    assert!(
        node.pull_with(&server, &credentials).await.is_err(),
        "a Secret runs no helper"
    );
}
