//! Reads about one object: its diagnosis, YAML and history.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client::cluster::Cluster;
use client::rollout::{self, Revision};
use client::{object_diff, unified_diff};
use model::{Kind, object, write};
use proto::state::v1::Key;
use proto::v1::{Object, PodTemplate, Secret};
use rpc::v1::{GetRequest, HistoryEntry, HistoryRequest, Reason};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{pods, to_seconds};
use crate::error::{ApiError, ErrorCode};
use crate::resource::Ref;

/// The label by which a ReplicaSet selects its pods. It differs in every revision, so diffs omit it.
const TEMPLATE_HASH: &str = "pod-template-hash";

pub(super) async fn why(cluster: &Cluster, target: Ref) -> Result<Value, ApiError> {
    let key = target.resolve(cluster).await?.1;
    // The current context may have changed since the console started.
    let scope = model::suggestion::CommandScope {
        namespace: Some(key.namespace.clone()),
        context: Some(cluster.context.clone()),
        config: None,
    };
    let request = GetRequest {
        key: Some(key),
        stale: false,
    };
    let response = cluster
        .call(request, async |mut api, request| api.why(request).await)
        .await?;
    let describe = |reason: &Reason| {
        json!({
            "severity": reason.severity,
            "subject": reason.subject,
            "reason": reason.reason,
            "message": scope.complete(&reason.message),
            "hint": scope.complete(&reason.hint),
            "finding": reason.finding.as_ref().map(pods::describe_finding),
        })
    };
    Ok(response.reasons.iter().map(describe).collect())
}

#[derive(Deserialize)]
pub(super) struct YamlParams {
    r#ref: Ref,
    #[serde(default)]
    reveal: bool,
}

pub(super) async fn yaml(cluster: &Cluster, params: YamlParams) -> Result<Value, ApiError> {
    let (resource, key) = params.r#ref.resolve(cluster).await?;
    let object = cluster.fetch(key).await?;
    let json = match params.reveal {
        true => resource.to_revealed_json(&object),
        false => resource.to_json(&object),
    };
    Ok(write::value_yaml(&json).into())
}

#[derive(Deserialize)]
pub(super) struct SecretKey {
    namespace: String,
    name: String,
    key: String,
}

/// Reads the Secret again, so that the audit log records each disclosure.
pub(super) async fn secret_value(cluster: &Cluster, params: SecretKey) -> Result<Value, ApiError> {
    let secret = cluster
        .fetch(object::make_key(Kind::Secret, &params.namespace, &params.name))
        .await?;
    let value = object::of::<Secret>(&secret).and_then(|secret| secret.data.get(&params.key));
    let missing = || {
        ApiError::new(
            ErrorCode::NotFound,
            format!("secret/{} has no key `{}`", params.name, params.key),
        )
    };
    let value = value.ok_or_else(missing)?;
    Ok(match str::from_utf8(value) {
        Ok(text) => json!({ "value": text, "binary": false }),
        Err(_) => json!({ "value": STANDARD.encode(value), "binary": true }),
    })
}

pub(super) async fn history(cluster: &Cluster, target: Ref) -> Result<Value, ApiError> {
    let (_, key) = target.resolve(cluster).await?;
    let describe = |entry: &HistoryEntry| {
        json!({
            "revision": entry.revision,
            "time": to_seconds(entry.time),
            "actor": entry.actor,
            "verb": entry.verb,
            "what": entry.what,
            "paths": entry.paths,
            "morePaths": entry.more_paths,
        })
    };
    Ok(read_history(cluster, &key, 0)
        .await?
        .iter()
        .map(describe)
        .collect())
}

#[derive(Deserialize)]
pub(super) struct RevisionRange {
    r#ref: Ref,
    from: u64,
    to: u64,
}

pub(super) async fn history_diff(cluster: &Cluster, range: RevisionRange) -> Result<Value, ApiError> {
    let (resource, key) = range.r#ref.resolve(cluster).await?;
    let (old, new) = (
        read_revision(cluster, &key, range.from).await?,
        read_revision(cluster, &key, range.to).await?,
    );
    let (old, new) = object_diff::render_pair(old, new, &|object| resource.to_diff_json(object));
    Ok(diff_revisions((range.from, &old), (range.to, &new)).into())
}

pub(super) async fn revisions(cluster: &Cluster, target: Ref) -> Result<Value, ApiError> {
    let (_, key) = target.resolve(cluster).await?;
    let mut previous = (0, String::new());
    let describe = |revision: &Revision| {
        let template = template_yaml(revision);
        let diff = diff_revisions((previous.0, &previous.1), (revision.number, &template));
        previous = (revision.number, template);
        json!({
            "number": revision.number,
            "name": revision.meta.name,
            "time": to_seconds(revision.meta.creation_timestamp),
            "replicas": revision.replicas,
            "images": revision.images(),
            "cause": revision.cause(),
            "diff": diff,
        })
    };
    Ok(rollout::list_revisions(cluster, &key)
        .await?
        .iter()
        .map(describe)
        .collect())
}

async fn read_history(cluster: &Cluster, key: &Key, revision: u64) -> Result<Vec<HistoryEntry>, ApiError> {
    let request = HistoryRequest {
        key: Some(key.clone()),
        revision,
    };
    Ok(cluster
        .call(request, async |mut api, request| api.history(request).await)
        .await?
        .entries)
}

/// Returns `None` for revision 0 and for a deletion.
async fn read_revision(cluster: &Cluster, key: &Key, revision: u64) -> Result<Option<Object>, ApiError> {
    if revision == 0 {
        return Ok(None);
    }
    Ok(read_history(cluster, key, revision)
        .await?
        .pop()
        .and_then(|entry| entry.object))
}

fn diff_revisions((from, old): (u64, &str), (to, new): (u64, &str)) -> String {
    unified_diff::diff(&format!("revision {from}"), &format!("revision {to}"), old, new)
}

fn template_yaml(revision: &Revision) -> String {
    let mut template = revision.template.clone();
    template
        .metadata
        .get_or_insert_default()
        .labels
        .remove(TEMPLATE_HASH);
    // Only whole objects can be serialized.
    let holder = object::from(PodTemplate {
        template: Some(template),
        ..PodTemplate::default()
    });
    write::value_yaml(&write::json(&holder)["template"])
}
