//! Exercises the kube-rs client as operators use it. The cluster must run the pod `echo`.

mod operator;

use std::pin::pin;

use anyhow::{Context, ensure};
use futures_util::TryStreamExt;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{AttachParams, DynamicObject, ListParams, LogParams, Patch, PatchParams, PostParams};
use kube::discovery::{Discovery, verbs};
use kube::runtime::wait::{await_condition, conditions, delete::delete_and_finalize};
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client, ResourceExt};
use serde_json::{from_value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let client = Client::try_default().await?;
    check_discovery(&client).await.context("discovery")?;
    let config = watcher::Config::default();
    check_watch(&client, config.clone().page_size(1))
        .await
        .context("a list in pages, then a watch")?;
    check_watch(&client, config.streaming_lists())
        .await
        .context("a watch with initial events")?;
    check_apply(&client).await.context("apply")?;
    check_lease(&client).await.context("a Lease")?;
    check_custom_resource(&client)
        .await
        .context("a custom resource")?;
    operator::run(&client).await.context("an operator")?;
    check_streams(&client).await.context("streams")?;
    println!("done");
    Ok(())
}

fn is_conflict<T>(result: kube::Result<T>) -> bool {
    matches!(result, Err(kube::Error::Api(status)) if status.code == 409)
}

async fn check_discovery(client: &Client) -> anyhow::Result<()> {
    let mut listed = 0;
    for group in Discovery::new(client.clone()).run().await?.groups() {
        for (resource, abilities) in group.recommended_resources() {
            if abilities.supports_operation(verbs::WATCH) {
                let all = Api::<DynamicObject>::all_with(client.clone(), &resource);
                all.list_metadata(&ListParams::default())
                    .await
                    .context(resource.plural)?;
                listed += 1;
            }
        }
    }
    ensure!(listed > 25, "{listed} kinds");
    let nodes = Api::<Node>::all(client.clone())
        .list(&ListParams::default())
        .await?;
    ensure!(nodes.items.len() == 1);
    Ok(())
}

async fn check_watch(client: &Client, config: watcher::Config) -> anyhow::Result<()> {
    let maps = Api::<ConfigMap>::default_namespaced(client.clone());
    for name in ["a", "b"] {
        let map = from_value(json!({ "metadata": { "name": name, "labels": { "watched": "yes" } } }))?;
        maps.create(&PostParams::default(), &map).await?;
    }
    let mut events = pin!(watcher(maps.clone(), config.labels("watched=yes")));
    let mut next = async || {
        anyhow::Ok(match events.try_next().await?.context("an event")? {
            Event::Init => "begin".to_owned(),
            Event::InitApply(map) => format!("there {}", map.name_any()),
            Event::InitDone => "listed".to_owned(),
            Event::Apply(map) => format!("changed {}", map.name_any()),
            Event::Delete(map) => format!("gone {}", map.name_any()),
        })
    };
    let mut seen = Vec::new();
    while seen.last().is_none_or(|last| last != "listed") {
        seen.push(next().await?);
    }
    let patch = Patch::Merge(json!({ "data": { "k": "v" } }));
    maps.patch("a", &PatchParams::default(), &patch).await?;
    maps.delete_collection(&Default::default(), &ListParams::default().labels("watched"))
        .await?;
    for _ in 0..3 {
        seen.push(next().await?);
    }
    seen.retain(|event| event != "begin");
    ensure!(
        seen == ["there a", "there b", "listed", "changed a", "gone a", "gone b"],
        "{seen:?}"
    );
    Ok(())
}

async fn check_apply(client: &Client) -> anyhow::Result<()> {
    let deployments = Api::<Deployment>::default_namespaced(client.clone());
    let manifest = |replicas: u32| {
        Patch::Apply(json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "own" },
            "spec": {
                "replicas": replicas, "selector": { "matchLabels": { "app": "own" } },
                "template": { "metadata": { "labels": { "app": "own" } }, "spec": {
                    "terminationGracePeriodSeconds": 0,
                    "containers": [{ "name": "main", "image": "hello:1", "command": ["sleep", "3600"] }],
                } },
            },
        }))
    };
    deployments
        .patch("own", &PatchParams::apply("one"), &manifest(1))
        .await?;
    await_condition(deployments.clone(), "own", conditions::is_deployment_completed()).await?;
    let other = PatchParams::apply("other");
    ensure!(is_conflict(deployments.patch("own", &other, &manifest(0)).await));
    deployments.patch("own", &other.force(), &manifest(0)).await?;
    let scale = deployments.get_scale("own").await?;
    ensure!(scale.spec.and_then(|spec| spec.replicas).unwrap_or_default() == 0);
    Ok(delete_and_finalize(deployments, "own", &kube::api::DeleteParams::foreground()).await?)
}

/// Of two clients that have read the same Lease, only one can acquire it.
async fn check_lease(client: &Client) -> anyhow::Result<()> {
    let (leases, how) = (
        Api::<Lease>::default_namespaced(client.clone()),
        PostParams::default(),
    );
    let free =
        json!({ "metadata": { "name": "lead" }, "spec": { "renewTime": "2026-01-31T10:00:00.123456Z" } });
    let free: Lease = from_value(free)?;
    let read = leases.create(&how, &free).await?;
    ensure!(read.spec == free.spec, "{read:?}");
    let taken = |by: &str| {
        let mut lease = read.clone();
        lease.spec.get_or_insert_default().holder_identity = Some(by.to_owned());
        lease
    };
    leases.replace("lead", &how, &taken("one")).await?;
    ensure!(is_conflict(leases.replace("lead", &how, &taken("other")).await));
    Ok(())
}

async fn check_custom_resource(client: &Client) -> anyhow::Result<()> {
    let (name, manager) = ("things.example.com", PatchParams::apply("operator"));
    let definitions = Api::<CustomResourceDefinition>::all(client.clone());
    let size = json!({ "type": "object", "nullable": true, "properties": {
        "size": { "type": "integer", "format": "uint32", "minimum": 0.0 },
    } });
    let definition: CustomResourceDefinition = from_value(json!({ "metadata": { "name": name }, "spec": {
        "group": "example.com", "scope": "Namespaced",
        "names": { "kind": "Thing", "plural": "things", "categories": [], "shortNames": [] },
        "versions": [{
            "name": "v1", "served": true, "storage": true, "subresources": { "status": {} }, "additionalPrinterColumns": [],
            "schema": { "openAPIV3Schema": { "type": "object", "title": "Thing", "properties": { "spec": size, "status": size } } },
        }],
    } }))?;
    definitions
        .patch(name, &manager, &Patch::Apply(definition))
        .await?;
    await_condition(definitions, name, conditions::is_crd_established()).await?;
    let kind = kube::api::GroupVersionKind::gvk("example.com", "v1", "Thing");
    let (resource, _) = kube::discovery::pinned_kind(client, &kind).await?;
    let things = Api::<DynamicObject>::default_namespaced_with(client.clone(), &resource);
    let thing = DynamicObject::new("one", &resource).data(json!({ "spec": { "size": 3 }, "status": null }));
    things.create(&PostParams::default(), &thing).await?;
    let status = json!({ "apiVersion": "example.com/v1", "kind": "Thing", "status": { "size": 2 } });
    let now = things
        .patch_status("one", &manager.force(), &Patch::Apply(status))
        .await?;
    ensure!(
        now.data == json!({ "spec": { "size": 3 }, "status": { "size": 2 } }),
        "{now:?}"
    );
    Ok(())
}

async fn check_streams(client: &Client) -> anyhow::Result<()> {
    let pods = Api::<Pod>::default_namespaced(client.clone());
    ensure!(pods.logs("echo", &LogParams::default()).await? == "begun\n");
    let command = ["sh", "-c", "read word; echo $word; exit 3"];
    let mut running = pods
        .exec("echo", command, &AttachParams::default().stdin(true))
        .await?;
    let mut input = running.stdin().context("its input")?;
    input.write_all(b"heard\n").await?;
    let mut output = String::new();
    running
        .stdout()
        .context("its output")?
        .read_to_string(&mut output)
        .await?;
    let status = running
        .take_status()
        .context("the exit status")?
        .await
        .context("a status")?;
    ensure!(
        output == "heard\n" && status.reason.as_deref() == Some("NonZeroExitCode"),
        "{output} {status:?}"
    );

    let mut ports = pods.portforward("echo", &[7000]).await?;
    let mut stream = ports.take_stream(7000).context("the port")?;
    stream.write_all(b"there").await?;
    let mut answer = [0; 5];
    stream.read_exact(&mut answer).await?;
    ensure!(&answer == b"there");

    pods.evict("echo", &Default::default()).await?;
    await_condition(pods, "echo", |pod: Option<&Pod>| pod.is_none()).await?;
    Ok(())
}
