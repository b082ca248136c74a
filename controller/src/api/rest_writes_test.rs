//! Authorization of writes through the Kubernetes API: each role tries each verb of each resource in discovery. A resource without an
//! expectation fails the test.

use kube::Door;
use model::{Kind, read, write};
use serde_json::{Value, json};

use super::evict_test;
use super::rest_test::{ALL, PLACES, Who, ask, with_roles};

/// Valid bodies are needed, because parsing precedes authorization.
const EXAMPLES: &str = include_str!("../../../tests/clients/kinds.yaml");

/// Returns each resource in discovery with its group version.
async fn discovered(door: &Door) -> Vec<(String, Value)> {
    let get = async |path: &str| ask(door, Who::Guest.identity(), "GET", path, "").await.1;
    let groups = get("/apis").await;
    let versions = groups["groups"].as_array().unwrap().iter();
    let versions = versions.map(|group| group["preferredVersion"]["groupVersion"].as_str().unwrap());
    let mut all = Vec::new();
    for version in versions.chain(["v1"]) {
        let told = get(&root(version)).await;
        let resources = told["resources"].as_array().unwrap().iter();
        all.extend(resources.map(|resource| (version.to_owned(), resource.clone())));
    }
    all
}

fn root(version: &str) -> String {
    format!("/{}/{version}", if version == "v1" { "api" } else { "apis" })
}

fn collection(kind: Kind) -> String {
    let namespace = if kind.namespaced() {
        "/namespaces/default"
    } else {
        ""
    };
    format!("{}{namespace}/{}", root(kind.api_version()), kind.plural())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_write_that_discovery_names_is_for_those_whom_its_kind_names() {
    let one = evict_test::serving().await;
    let door = with_roles(&one).await;
    let resources = discovered(&door).await;
    let manifests = read::manifests("kinds.yaml", EXAMPLES.as_bytes()).unwrap();
    let mut examples: Vec<Value> = manifests.iter().map(|it| write::json(&it.object)).collect();
    examples.push(json!({ "kind": "Node", "metadata": { "name": "n1" } }));
    for example in examples.iter().filter(|example| example["kind"] != "Node") {
        let kind = Kind::ALL
            .into_iter()
            .find(|kind| example["kind"] == kind.as_str())
            .unwrap();
        let (code, said) = ask(
            &door,
            Who::ClusterAdmin.identity(),
            "POST",
            &collection(kind),
            &example.to_string(),
        )
        .await;
        assert_eq!(code, 201, "{said}");
    }
    let (mut wrong, mut asked) = (Vec::new(), 0);
    for (version, resource) in resources {
        let name = resource["name"].as_str().unwrap();
        let (plural, part) = name.split_at(name.find('/').unwrap_or(name.len()));
        let Some(kind) = Kind::ALL
            .into_iter()
            .find(|kind| (kind.api_version(), kind.plural()) == (&version, plural))
        else {
            let is_its =
                |path: &str| path.starts_with(&root(&version)) && path.ends_with(&format!("/{name}"));
            assert!(
                PLACES.iter().any(|(_, path, ..)| is_its(path)),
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
                ("get" | "list" | "watch", _) => &[], // the test of all paths covers these
                (_, "/status") if kind == Kind::Ingress => &[], // depends on the class and has its own test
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
                for who in ALL {
                    let (code, said) = ask(&door, who.identity(), method, &path, &body).await;
                    let wanted = match who {
                        who if who >= kind.about().written_by.into() => None,
                        Who::Stranger => Some(401),
                        _ => Some(403),
                    };
                    asked += 1;
                    if matches!(code, 401 | 403).then_some(code) != wanted {
                        wrong.push(format!("{method} {path} by {who:?}: {code} {}", said["message"]));
                    }
                }
            }
        }
    }
    assert!(
        asked > 1000 && wrong.is_empty(),
        "of {asked}:\n{}",
        wrong.join("\n")
    );
}
