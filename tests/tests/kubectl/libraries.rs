//! API clients other than command-line tools: the real Python client, and the requests that Prometheus and Argo CD send.

use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use tests::cluster::text;
use tests::rest::Rest;
use tests::tools::{fetches, kubeconfig, succeeded};
use tests::{Access, can_run, machine};

use super::{KINDS, MINUTE, inhabited};

/// Both clients accept JSON if the server does not send protobuf.
const ACCEPT: &str = "application/vnd.kubernetes.protobuf, */*";

#[test]
fn the_python_client_works() {
    let test = "the_python_client_works";
    let (clients, packages) = (
        machine::root().join("tests/clients"),
        machine::root().join("target/python"),
    );
    if !can_run(test, &["ip", "nft", "python3"])
        || !fetches(
            test,
            "the Python client",
            Command::new(clients.join("python")).arg(&packages),
        )
    {
        return;
    }
    let cluster = inhabited();
    cluster.apply(KINDS);
    let said = succeeded(
        Command::new("timeout")
            .args(["120", "python3"])
            .arg(clients.join("client.py"))
            .env("PYTHONPATH", packages.join("packages"))
            .env("KUBECONFIG", kubeconfig(&cluster))
            .env("TMPDIR", cluster.directory()),
    );
    assert_eq!(said, "done\n");
}

#[test]
fn what_prometheus_and_argo_cd_ask_is_answered() -> anyhow::Result<()> {
    if !can_run("what_prometheus_and_argo_cd_ask_is_answered", &["ip", "nft"]) {
        return Ok(());
    }
    let cluster = inhabited();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let rest = Rest::connect(&Access::of(&cluster)).await?;
        tokio::time::timeout(MINUTE, prometheus(&rest)).await??;
        tokio::time::timeout(MINUTE, argo(&rest)).await?
    })
}

/// Returns the URL of the watch that continues a list.
fn watch(path: &str, list: &Value) -> String {
    let revision = text(list, "/metadata/resourceVersion");
    format!("{path}?allowWatchBookmarks=true&resourceVersion={revision}&timeoutSeconds=421&watch=true")
}

/// Runs one informer for each role of Prometheus' service discovery. Each must find the field that becomes a target's address.
async fn prometheus(rest: &Rest) -> anyhow::Result<()> {
    for (path, name, address) in [
        ("/api/v1/nodes", "node-1", "/status/addresses/0/address"),
        ("/api/v1/pods", "echo", "/status/podIP"),
        ("/api/v1/services", "web", "/spec/clusterIP"),
        (
            "/api/v1/endpoints",
            "web",
            "/subsets/0/addresses/0/targetRef/name",
        ),
        (
            "/apis/discovery.k8s.io/v1/endpointslices",
            "web",
            "/endpoints/0/addresses/0",
        ),
    ] {
        let list = rest
            .get(&format!("{path}?limit=500&resourceVersion=0"), ACCEPT)
            .await?;
        ensure!(list.headers["content-type"] == "application/json");
        let list = list.json().await?;
        let mut items = list["items"].as_array().context("items")?.iter();
        let found = items.find(|item| text(item, "/metadata/name").starts_with(name));
        ensure!(
            found.is_some_and(|item| !text(item, address).is_empty()),
            "{address} in {list}"
        );
    }
    let path = "/api/v1/namespaces/default/services";
    let list = rest.get(path, ACCEPT).await?.json().await?;
    let mut events = rest.get(&watch(path, &list), ACCEPT).await?;
    let service = json!({ "metadata": { "name": "new" }, "spec": { "ports": [{ "port": 9090 }] } });
    ensure!(rest.post(path, &service).await?.code == 201);
    let event = events.event().await?;
    let seen = ["/type", "/object/kind", "/object/metadata/name"].map(|pointer| text(&event, pointer));
    ensure!(seen == ["ADDED", "Service", "new"], "{event}");
    Ok(())
}

/// Argo CD caches all objects of every kind that supports watch.
async fn argo(rest: &Rest) -> anyhow::Result<()> {
    let json = async |path: &str| rest.get(path, "application/json, */*").await?.json().await;
    ensure!(json("/version").await?["major"] == "1");
    let schema = rest.get(
        "/openapi/v2",
        "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    );
    let schema = schema.await?.bytes().await?;
    ensure!(String::from_utf8_lossy(&schema).contains("x-kubernetes-group-version-kind"));
    let mut roots = vec![(String::new(), "/api/v1".to_owned())];
    for group in json("/apis").await?["groups"].as_array().context("groups")? {
        let version = text(group, "/preferredVersion/groupVersion");
        roots.push((text(group, "/name"), format!("/apis/{version}")));
    }
    let mut watched = Vec::new();
    for (group, root) in roots {
        for resource in json(&root).await?["resources"].as_array().context("resources")? {
            if !resource["verbs"]
                .as_array()
                .context("verbs")?
                .contains(&json!("watch"))
            {
                continue;
            }
            let name = text(resource, "/name");
            let asked = json!({ "spec": { "resourceAttributes": { "verb": "list", "group": group, "resource": name } } });
            let review = rest.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &asked);
            ensure!(review.await?.json().await?["status"]["allowed"] == true, "{name}");
            let path = format!("{root}/{name}");
            let list = json(&format!("{path}?limit=500")).await?;
            ensure!(
                list["kind"] == text(resource, "/kind") + "List" && list["items"].is_array(),
                "{list}"
            );
            watched.push(rest.get(&watch(&path, &list), "application/json").await?);
        }
    }
    ensure!(watched.len() > 25, "only {} kinds can be watched", watched.len());
    Ok(())
}
