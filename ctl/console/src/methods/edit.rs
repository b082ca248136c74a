//! Edits an object or applies manifests, with a diff of the dry run and errors at their line.

use client::cluster::Cluster;
use client::{custom, key, object_diff, unified_diff, write};
use model::crd::{self, Definitions};
use model::read::{self, Manifest, ManifestErrors};
use model::{default, object};
use proto::Message;
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;
use rpc::v1::{ApplyRequest, ApplyResponse, Refusals, Warning};
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Status;

use crate::error::{ApiError, ErrorCode, Problem};
use crate::resource::{self, Ref, Resource};

/// The file name in the parser's messages.
const FILE: &str = "manifest";

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Draft {
    yaml: String,
    r#ref: Option<Ref>,
    /// The text with which the edit began.
    base: String,
    namespace: String,
    dry_run: bool,
}

pub(super) async fn editable_yaml(cluster: &Cluster, target: Ref) -> Result<Value, ApiError> {
    let (resource, key) = target.resolve(cluster).await?;
    Ok(render_editable(&resource, cluster.fetch(key).await?).into())
}

pub(super) async fn apply(cluster: &Cluster, draft: Draft) -> Result<Value, ApiError> {
    let (manifests, response) = match &draft.r#ref {
        Some(target) => replace(cluster, target, &draft).await?,
        None => apply_documents(cluster, &draft).await?,
    };
    let mut results = Vec::new();
    for result in response.results {
        let Some(object) = result.object else { continue };
        let id = match object::kind(&object) {
            kind if kind.is_custom() => crd::split_name(&object::meta(&object).name).0,
            kind => kind.plural(),
        };
        let diff = match draft.dry_run && result.outcome != "unchanged" {
            true => diff_with_live(cluster, id, &object, &manifests).await?,
            false => String::new(),
        };
        results.push(json!({
            "resource": id,
            "namespace": object::meta(&object).namespace,
            "name": resource::displayed_name(&object),
            "outcome": result.outcome,
            "diff": diff,
        }));
    }
    Ok(json!({ "results": results, "warnings": locate_warnings(&manifests, &response.warnings) }))
}

fn render_editable(resource: &Resource, object: Object) -> String {
    model::write::value_yaml(&resource.to_revealed_json(&object_diff::without_server_fields(object)))
}

/// Replaces an object unless its editable part has changed since the edit began.
///
/// The resourceVersion of that time cannot be the precondition, because every status update changes it. So each attempt compares the live
/// object with the base, and then uses the live resourceVersion.
async fn replace(
    cluster: &Cluster,
    target: &Ref,
    draft: &Draft,
) -> Result<(Vec<Manifest>, ApplyResponse), ApiError> {
    let (resource, key) = target.resolve(cluster).await?;
    for _ in 0..write::ATTEMPTS_MAX {
        let live = cluster.fetch(key.clone()).await?;
        if render_editable(&resource, live.clone()) != draft.base {
            break;
        }
        let manifests = match resource.definition {
            Some(_) => read::manifests_with(
                FILE,
                draft.yaml.as_bytes(),
                &custom::list_definitions(cluster).await?,
            )?,
            None => read::edited_manifests(FILE, draft.yaml.as_bytes(), &live)?,
        };
        let edited = prepare_replacement(&manifests, &live)?;
        let written =
            write::write_if_current(cluster, edited, (ApplyMode::Replace, "edit"), draft.dry_run).await;
        if let Some(response) = written.map_err(|status| locate_refusals(&manifests, status))? {
            return Ok((manifests, response));
        }
    }
    let message = format!(
        "{} was changed after you began to edit it. Copy your changes, and edit the current version",
        key::display_key(&key)
    );
    Err(ApiError::new(ErrorCode::Conflict, message))
}

/// Returns the only object in `manifests`, with the resourceVersion of `live`.
fn prepare_replacement(manifests: &[Manifest], live: &Object) -> Result<Object, ApiError> {
    let [manifest] = manifests else {
        let message = format!(
            "the text must contain exactly one object, but contains {}",
            manifests.len()
        );
        return Err(ApiError::new(ErrorCode::Invalid, message));
    };
    let mut edited = manifest.object.clone();
    default::apply_defaults(&mut edited);
    if object::key(&edited) != object::key(live) {
        let errors =
            vec![manifest.error_at("metadata.name", "the kind, namespace and name cannot be changed")];
        return Err(ManifestErrors { errors, more: 0 }.into());
    }
    object::meta_mut(&mut edited)
        .resource_version
        .clone_from(&object::meta(live).resource_version);
    Ok(edited)
}

/// Applies all documents in one transaction, as `ctl apply` does.
async fn apply_documents(
    cluster: &Cluster,
    draft: &Draft,
) -> Result<(Vec<Manifest>, ApplyResponse), ApiError> {
    let manifests = parse_documents(draft, custom::list_definitions(cluster).await?)?;
    let request = ApplyRequest {
        items: write::to_apply_items(&manifests),
        dry_run: draft.dry_run,
        request_id: write::new_request_id()?,
        ..ApplyRequest::default()
    };
    let response = write::apply_manifests(cluster, request).await;
    let response = response.map_err(|status| locate_refusals(&manifests, status))?;
    Ok((manifests, response))
}

pub(super) fn parse_documents(
    draft: &Draft,
    mut definitions: Definitions,
) -> Result<Vec<Manifest>, ApiError> {
    read::collect_definitions(FILE, draft.yaml.as_bytes(), &mut definitions);
    let mut manifests = read::manifests_with(FILE, draft.yaml.as_bytes(), &definitions)?;
    for manifest in &mut manifests {
        if object::kind(&manifest.object).namespaced() && object::meta(&manifest.object).namespace.is_empty()
        {
            let namespace = if draft.namespace.is_empty() {
                default::NAMESPACE
            } else {
                &draft.namespace
            };
            namespace.clone_into(&mut object::meta_mut(&mut manifest.object).namespace);
        }
    }
    let errors = read::duplicates(&manifests);
    match (manifests.is_empty(), errors.is_empty()) {
        (true, _) => Err(ApiError::new(ErrorCode::Invalid, "the text contains no object")),
        (false, false) => Err(ManifestErrors { errors, more: 0 }.into()),
        (false, true) => Ok(manifests),
    }
}

async fn diff_with_live(
    cluster: &Cluster,
    id: &str,
    merged: &Object,
    manifests: &[Manifest],
) -> Result<String, ApiError> {
    // A CRD in the same dry run does not exist yet.
    let mut pending = manifests
        .iter()
        .filter(|manifest| object::meta(&manifest.object).name == id);
    let resource = match pending.find_map(|manifest| Resource::from_definition(manifest.object.clone())) {
        Some(resource) => resource,
        None => Resource::find(cluster, id).await?,
    };
    let live = cluster.find(object::key(merged)).await?;
    let (old, new) = object_diff::render_pair(live, Some(merged.clone()), &|object| {
        resource.to_diff_json(object)
    });
    Ok(unified_diff::diff("live", "edited", &old, &new))
}

pub(super) fn locate_warnings(manifests: &[Manifest], warnings: &[Warning]) -> Vec<Problem> {
    let located = |warning: &Warning| locate(manifests, warning.item, &warning.path, &warning.message);
    warnings.iter().filter_map(located).collect()
}

pub(super) fn locate_refusals(manifests: &[Manifest], status: Status) -> ApiError {
    // A status without details has only its message.
    let refusals = Refusals::decode(status.details()).unwrap_or_default().refusals;
    let problems = refusals
        .iter()
        .filter_map(|refusal| locate(manifests, refusal.item, &refusal.path, &refusal.message));
    ApiError {
        problems: problems.collect(),
        ..status.into()
    }
}

fn locate(manifests: &[Manifest], item: u32, path: &str, message: &str) -> Option<Problem> {
    Some(manifests.get(item as usize)?.error_at(path, message).into())
}

#[cfg(test)]
mod tests {
    use model::Kind;

    use super::*;

    fn parse(yaml: &str) -> Result<Vec<Manifest>, ApiError> {
        let draft = Draft {
            yaml: yaml.to_owned(),
            namespace: "shop".to_owned(),
            ..Draft::default()
        };
        parse_documents(&draft, Definitions::default())
    }

    const CONFIG_MAP: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\n";

    #[test]
    fn errors_have_their_line() {
        let line = |yaml: &str| parse(yaml).unwrap_err().problems[0].line;
        assert_eq!(line(&format!("{CONFIG_MAP}dta: {{}}\n")), 5);
        assert!(line(&format!("{CONFIG_MAP}---\n{CONFIG_MAP}")) > 5);
        assert_eq!(parse("# empty").unwrap_err().code, ErrorCode::Invalid);
    }

    #[test]
    fn replacement_must_be_the_same_object_and_gets_its_version() {
        let manifests = parse(CONFIG_MAP).unwrap();
        let mut live = object::with_key(Kind::ConfigMap, "shop", "a");
        object::meta_mut(&mut live).resource_version = "7".to_owned();
        assert_eq!(
            object::meta(&prepare_replacement(&manifests, &live).unwrap()).resource_version,
            "7"
        );
        let other = object::with_key(Kind::ConfigMap, "shop", "b");
        assert_eq!(
            prepare_replacement(&manifests, &other).unwrap_err().problems[0].line,
            4
        );
    }
}
