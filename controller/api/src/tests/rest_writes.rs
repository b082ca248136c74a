//! Authorization of writes through the Kubernetes API: each role tries each verb of each resource in discovery. A resource without an
//! expectation fails the test.

use kube_api::KubeEndpoint;
use model::{Kind, read, write};
use serde_json::{Value, json};

use super::rest::{ALL_USERS, FIXED_PATHS, TestUser, endpoint_with_roles, send_request};
use crate::handlers::evict::tests;

/// Valid bodies are needed, because parsing precedes authorization.
const EXAMPLES: &str = include_str!("../../../../tests/clients/kinds.yaml");

/// Returns each resource in discovery with its group version.
async fn discover_resources(endpoint: &KubeEndpoint) -> Vec<(String, Value)> {
    let get = async |path: &str| {
        send_request(endpoint, TestUser::Guest.identity(), "GET", path, "")
            .await
            .1
    };
    let groups = get("/apis").await;
    let versions = groups["groups"].as_array().unwrap().iter();
    let versions = versions.map(|group| group["preferredVersion"]["groupVersion"].as_str().unwrap());
    let mut all = Vec::new();
    for version in versions.chain(["v1"]) {
        let resource_list = get(&api_root(version)).await;
        let resources = resource_list["resources"].as_array().unwrap().iter();
        all.extend(resources.map(|resource| (version.to_owned(), resource.clone())));
    }
    all
}

fn api_root(version: &str) -> String {
    format!("/{}/{version}", if version == "v1" { "api" } else { "apis" })
}

fn collection(kind: Kind) -> String {
    let namespace = if kind.namespaced() {
        "/namespaces/default"
    } else {
        ""
    };
    format!("{}{namespace}/{}", api_root(kind.api_version()), kind.plural())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_write_verb_is_allowed_for_exactly_the_expected_roles() {
    let one = tests::member_with_ready_pod().await;
    let endpoint = endpoint_with_roles(&one).await;
    let resources = discover_resources(&endpoint).await;
    let manifests = read::manifests("kinds.yaml", EXAMPLES.as_bytes()).unwrap();
    let mut examples: Vec<Value> = manifests.iter().map(|it| write::json(&it.object)).collect();
    examples.push(json!({ "kind": "Node", "metadata": { "name": "n1" } }));
    // An Event is not a manifest.
    examples.push(json!({
        "apiVersion": "v1", "kind": "Event", "metadata": { "name": "idle" },
        "involvedObject": { "kind": "Pod", "namespace": "default", "name": "idle" },
    }));
    for example in examples.iter().filter(|example| example["kind"] != "Node") {
        let kind = Kind::ALL
            .into_iter()
            .find(|kind| example["kind"] == kind.as_str())
            .unwrap();
        let (code, response) = send_request(
            &endpoint,
            TestUser::ClusterAdmin.identity(),
            "POST",
            &collection(kind),
            &example.to_string(),
        )
        .await;
        assert_eq!(code, 201, "{response}");
    }
    let (mut wrong, mut request_count) = (Vec::new(), 0);
    for (version, resource) in resources {
        let name = resource["name"].as_str().unwrap();
        let (plural, part) = name.split_at(name.find('/').unwrap_or(name.len()));
        let Some(kind) = Kind::ALL
            .into_iter()
            .find(|kind| (kind.api_version(), kind.plural()) == (&version, plural))
        else {
            let is_its =
                |path: &str| path.starts_with(&api_root(&version)) && path.ends_with(&format!("/{name}"));
            assert!(
                FIXED_PATHS.iter().any(|(_, path, ..)| is_its(path)),
                "no expected permission for {name}"
            );
            continue;
        };
        let example = examples.iter().find(|example| example["kind"] == kind.as_str());
        for verb in resource["verbs"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(Value::as_str)
        {
            let ways: &[(&str, &str)] = match (verb, part) {
                ("get" | "list" | "watch", _) | (_, "/proxy") => &[], // the test of all paths covers these
                ("create", "") => &[("POST", "")],
                ("create", _) => &[],
                ("update", _) => &[("PUT", "")],
                ("patch", "") => &[("PATCH", ""), ("PATCH", "&fieldManager=test")],
                ("patch", _) => &[("PATCH", "")],
                ("delete" | "deletecollection", "") => &[("DELETE", "")],
                _ => panic!("no expected permission to {verb} {name}"),
            };
            for (method, query) in ways {
                let example = example.unwrap_or_else(|| panic!("kinds.yaml has no {kind}"));
                let own = example["metadata"]["name"].as_str().unwrap();
                let path = match verb {
                    "create" => format!("{}?dryRun=All", collection(kind)),
                    "deletecollection" => format!(
                        "{}?dryRun=All&fieldSelector=metadata.name={own}",
                        collection(kind)
                    ),
                    _ => format!("{}/{own}{part}?dryRun=All{query}", collection(kind)),
                };
                let body = match (*method, part) {
                    ("DELETE", _) => String::new(),
                    (_, "/scale") => json!({ "spec": { "replicas": 2 } }).to_string(),
                    _ => example.to_string(),
                };
                for who in ALL_USERS {
                    let (code, response) =
                        send_request(&endpoint, who.identity(), method, &path, &body).await;
                    let wanted = match who {
                        TestUser::ClusterAdmin => None,
                        who if part != "/status" && who >= kind.about().written_by.into() => None,
                        TestUser::Stranger => Some(401),
                        _ => Some(403),
                    };
                    request_count += 1;
                    if matches!(code, 401 | 403).then_some(code) != wanted {
                        wrong.push(format!(
                            "{method} {path} by {who:?}: {code} {}",
                            response["message"]
                        ));
                    }
                }
            }
        }
    }
    assert!(
        request_count > 1000 && wrong.is_empty(),
        "of {request_count}:\n{}",
        wrong.join("\n")
    );
}
