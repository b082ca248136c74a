//! A small operator in the style of kube-rs' `controller-rs`: a derived CRD, a `Controller`, a finalizer, a status and an owned ConfigMap.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::finalizer::{self, Event, finalizer};
use kube::runtime::wait::{await_condition, conditions};
use kube::runtime::watcher::Config;
use kube::{Api, Client, CustomResource, CustomResourceExt, KubeSchema, Resource, ResourceExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

const MANAGER: &str = "document-operator";
const FINALIZER: &str = "example.com/archive";
/// A finalizer patch fails legitimately if the operator's cache is behind.
const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(CustomResource, KubeSchema, Clone, Debug, Default, Deserialize, Serialize)]
#[kube(group = "example.com", version = "v1", kind = "Document", namespaced)]
#[kube(status = "DocumentStatus", shortname = "doc")]
#[kube(printcolumn = r#"{"name": "Title", "type": "string", "jsonPath": ".spec.title"}"#)]
#[serde(rename_all = "camelCase")]
pub struct DocumentSpec {
    #[schemars(regex(pattern = r"^\p{L}+$"))]
    title: String,
    #[x_kube(validation = "self == oldSelf")]
    owner: String,
    #[serde(default)]
    copies: u32,
    format: Option<Format>,
    size_limit: Option<Quantity>,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub enum Format {
    Markdown,
    Plain,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DocumentStatus {
    observed_generation: Option<i64>,
    #[serde(default)]
    conditions: Vec<Condition>,
}

struct Operator {
    documents: Api<Document>,
    maps: Api<ConfigMap>,
    /// The names of the documents whose cleanup has run.
    archived: Mutex<Vec<String>>,
}

/// Installs the CRD, then runs the operator beside a user who creates, updates and deletes documents.
pub async fn run(client: &Client) -> anyhow::Result<()> {
    let definitions = Api::<CustomResourceDefinition>::all(client.clone());
    let (name, manager) = (Document::crd_name(), PatchParams::apply(MANAGER));
    // An operator applies its CRD at every start.
    for _ in 0..2 {
        definitions
            .patch(name, &manager, &Patch::Apply(Document::crd()))
            .await?;
    }
    await_condition(definitions.clone(), name, conditions::is_crd_established()).await?;
    let operator = Arc::new(Operator {
        documents: Api::default_namespaced(client.clone()),
        maps: Api::default_namespaced(client.clone()),
        archived: Mutex::default(),
    });
    let controller = Controller::new(operator.documents.clone(), Config::default())
        .owns(operator.maps.clone(), Config::default())
        .run(
            reconcile,
            |_, _, _| Action::requeue(RETRY_DELAY),
            operator.clone(),
        )
        .for_each(async |result| {
            if let Err(error) = result {
                eprintln!("reconcile: {error:?}");
            }
        });
    tokio::select! {
        () = controller => anyhow::bail!("the controller stopped"),
        result = use_documents(&operator, &definitions) => result,
    }
}

async fn reconcile(
    document: Arc<Document>,
    operator: Arc<Operator>,
) -> Result<Action, finalizer::Error<kube::Error>> {
    let handle = |event| async {
        match event {
            Event::Apply(document) => publish(&operator, &document).await?,
            Event::Cleanup(document) => {
                let mut archived = operator.archived.lock().expect("no holder panics");
                archived.push(ResourceExt::name_any(&*document));
            }
        }
        Ok(Action::await_change())
    };
    finalizer(&operator.documents, FINALIZER, document, handle).await
}

async fn publish(operator: &Operator, document: &Document) -> kube::Result<()> {
    let (name, manager) = (document.name_any(), PatchParams::apply(MANAGER).force());
    let map = ConfigMap {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            owner_references: Some(Vec::from_iter(document.controller_owner_ref(&()))),
            ..ObjectMeta::default()
        },
        data: Some(BTreeMap::from([(
            "title".to_owned(),
            document.spec.title.clone(),
        )])),
        ..ConfigMap::default()
    };
    operator.maps.patch(&name, &manager, &Patch::Apply(map)).await?;
    let status = DocumentStatus {
        observed_generation: document.metadata.generation,
        conditions: Vec::new(),
    };
    let status =
        Patch::Apply(json!({ "apiVersion": "example.com/v1", "kind": "Document", "status": status }));
    operator.documents.patch_status(&name, &manager, &status).await?;
    Ok(())
}

async fn use_documents(
    operator: &Operator,
    definitions: &Api<CustomResourceDefinition>,
) -> anyhow::Result<()> {
    let Operator { documents, maps, .. } = operator;
    let observed = async |name: &str, generation: i64| {
        let is_observed = move |document: Option<&Document>| {
            document.and_then(|document| document.status.as_ref()?.observed_generation) == Some(generation)
        };
        let document = await_condition(documents.clone(), name, is_observed).await?;
        document.context("the document was deleted")
    };
    let is_archived = |name: &str| {
        let archived = operator.archived.lock().expect("no holder panics");
        archived.iter().any(|archived| archived == name)
    };
    let spec = DocumentSpec {
        title: "Größe".to_owned(),
        owner: "ann".to_owned(),
        ..DocumentSpec::default()
    };
    for name in ["draft", "final"] {
        documents
            .create(&PostParams::default(), &Document::new(name, spec.clone()))
            .await?;
        let document = observed(name, 1).await?;
        ensure!(document.finalizers() == [FINALIZER], "{document:?}");
    }

    let update = async |spec| {
        let patch = Patch::Merge(json!({ "spec": spec }));
        documents.patch("draft", &PatchParams::default(), &patch).await
    };
    for invalid in [json!({ "title": "42" }), json!({ "owner": "bob" })] {
        let result = update(invalid).await;
        ensure!(
            matches!(&result, Err(kube::Error::Api(status)) if status.code == 422),
            "{result:?}"
        );
    }
    update(json!({ "title": "Weite", "format": "Plain", "sizeLimit": "1Mi" })).await?;
    observed("draft", 2).await?;
    ensure!(maps.get("draft").await?.data.context("the data")?["title"] == "Weite");

    let deleted = documents.delete("draft", &DeleteParams::default()).await?;
    let deleted = deleted
        .left()
        .context("DELETE returns an object that has finalizers")?;
    ensure!(deleted.metadata.deletion_timestamp.is_some(), "{deleted:?}");
    await_condition(documents.clone(), "draft", |document: Option<&Document>| {
        document.is_none()
    })
    .await?;
    ensure!(is_archived("draft") && !is_archived("final"));
    await_condition(maps.clone(), "draft", |map: Option<&ConfigMap>| map.is_none()).await?;

    // Deleting the CRD finalizes the remaining object first.
    let name = Document::crd_name();
    definitions.delete(name, &DeleteParams::default()).await?;
    await_condition(
        definitions.clone(),
        name,
        |crd: Option<&CustomResourceDefinition>| crd.is_none(),
    )
    .await?;
    ensure!(is_archived("final"));
    Ok(())
}
