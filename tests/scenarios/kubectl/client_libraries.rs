//! API clients other than command-line tools: the real Python client, and the requests that Prometheus and Argo CD send.

use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use tests::cluster::string_at;
use tests::rest::RestClient;
use tests::tools::{download_or_skip, kubeconfig, run_checked};
use tests::{Access, can_run, machine, patient};

use super::{ALL_KINDS_MANIFEST, MINUTE, cluster_with_fixtures};

/// Prometheus and Argo CD prefer protobuf, which `kubernetes::protobuf` checks. These tests read the same content as JSON.
const ACCEPT: &str = "application/json, */*";

#[test]
fn the_python_client_works() {
    let test = "the_python_client_works";
    let (clients, packages) = (
        machine::root().join("tests/clients"),
        tests::tools::download_directory("python-client"),
    );
    if !can_run(test, &["ip", "nft", "python3"])
        || !download_or_skip(
            test,
            "the Python client",
            Command::new(clients.join("python"))
                .arg(&packages)
                .arg("kubernetes==37.0.2"),
        )
    {
        return;
    }
    let cluster = cluster_with_fixtures();
    cluster.apply(ALL_KINDS_MANIFEST);
    let output = run_checked(
        Command::new("timeout")
            .args(["120", "python3"])
            .arg(clients.join("client.py"))
            .env("PYTHONPATH", packages.join("packages"))
            .env("KUBECONFIG", kubeconfig(&cluster))
            .env("TMPDIR", cluster.directory()),
    );
    assert_eq!(output, "done\n");
}

#[test]
fn prometheus_and_argo_cd_requests_are_served() -> anyhow::Result<()> {
    if !can_run("prometheus_and_argo_cd_requests_are_served", &["ip", "nft"]) {
        return Ok(());
    }
    let cluster = cluster_with_fixtures();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let rest = RestClient::connect(&Access::for_admin(&cluster)).await?;
        tokio::time::timeout(patient(MINUTE), check_prometheus_requests(&rest)).await??;
        tokio::time::timeout(patient(MINUTE), check_argo_cd_requests(&rest)).await?
    })
}

/// Returns the URL of the watch that continues a list.
fn watch_url(path: &str, list: &Value) -> String {
    let revision = string_at(list, "/metadata/resourceVersion");
    format!("{path}?allowWatchBookmarks=true&resourceVersion={revision}&timeoutSeconds=421&watch=true")
}

/// Runs one informer for each role of Prometheus' service discovery. Each must find the field that becomes a target's address.
async fn check_prometheus_requests(rest: &RestClient) -> anyhow::Result<()> {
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
        let found = items.find(|item| string_at(item, "/metadata/name").starts_with(name));
        ensure!(
            found.is_some_and(|item| !string_at(item, address).is_empty()),
            "{address} in {list}"
        );
    }
    let path = "/api/v1/namespaces/default/services";
    let list = rest.get(path, ACCEPT).await?.json().await?;
    let mut events = rest.get(&watch_url(path, &list), ACCEPT).await?;
    let service = json!({ "metadata": { "name": "new" }, "spec": { "ports": [{ "port": 9090 }] } });
    ensure!(rest.post(path, &service).await?.code == 201);
    let event = events.next_event().await?;
    let seen = ["/type", "/object/kind", "/object/metadata/name"].map(|pointer| string_at(&event, pointer));
    ensure!(seen == ["ADDED", "Service", "new"], "{event}");
    Ok(())
}

/// Argo CD caches all objects of every kind that supports watch.
async fn check_argo_cd_requests(rest: &RestClient) -> anyhow::Result<()> {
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
        let version = string_at(group, "/preferredVersion/groupVersion");
        roots.push((string_at(group, "/name"), format!("/apis/{version}")));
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
            let name = string_at(resource, "/name");
            let request = json!({ "spec": { "resourceAttributes": { "verb": "list", "group": group, "resource": name } } });
            let review = rest.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &request);
            ensure!(review.await?.json().await?["status"]["allowed"] == true, "{name}");
            let path = format!("{root}/{name}");
            let list = json(&format!("{path}?limit=500")).await?;
            ensure!(
                list["kind"] == string_at(resource, "/kind") + "List" && list["items"].is_array(),
                "{list}"
            );
            watched.push(rest.get(&watch_url(&path, &list), "application/json").await?);
        }
    }
    ensure!(watched.len() > 25, "only {} kinds can be watched", watched.len());
    Ok(())
}
