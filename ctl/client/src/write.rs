//! Builds and sends `Apply` calls.

use model::object;
use model::read::Manifest;
use proto::Message;
use proto::state::v1::Key;
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;
use rpc::v1::{ApplyItem, ApplyRequest, ApplyResponse, Refusals};
use tonic::{Code, Status};

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::key::display_key;

/// Attempts of one update. Status updates cause conflicts too, several times during a rollout.
pub const ATTEMPTS_MAX: u32 = 16;

/// The refusals of an unknown path in `ApplyItem.empty`, by controllers up to schema level 15 and by later ones.
const UNKNOWN_EMPTY_FIELD: [&str; 2] = [
    "is mentioned as empty, but is set or no field",
    "is listed as empty, but it has a value or is not a field",
];

/// An apply mode, and the verb that the history records.
pub type ModeAndVerb<'a> = (ApplyMode, &'a str);

/// Converts manifests to request items in the default (merge) mode.
pub fn to_apply_items(manifests: &[Manifest]) -> Vec<ApplyItem> {
    let item = |manifest: &Manifest| ApplyItem {
        object: Some(without_computed_fields(manifest.object.clone())),
        empty: manifest.empty.clone(),
        ..ApplyItem::default()
    };
    manifests.iter().map(item).collect()
}

/// Sends a request whose items come from [`to_apply_items`].
///
/// An explicit default such as `schedulerName: default-scheduler` is listed as empty. An older controller refuses that if it does not
/// know the field. It has no value to clear either, so the request is repeated without the field. The same applies to a
/// container's `restartPolicy` that repeats the pod's.
pub async fn apply_manifests(cluster: &Cluster, mut request: ApplyRequest) -> Result<ApplyResponse, Status> {
    loop {
        let response = cluster
            .call(request.clone(), async |mut api, request| api.apply(request).await)
            .await;
        if !response.as_ref().is_err_and(|status| {
            remove_unknown_empty_fields(&mut request, status)
                || remove_redundant_policies(&mut request, status)
        }) {
            return response;
        }
    }
}

/// Writes objects that have no manifest in one `Apply` call.
pub async fn apply_objects(
    cluster: &Cluster,
    objects: Vec<Object>,
    mode: ApplyMode,
    verb: &str,
    dry_run: bool,
) -> Result<ApplyResponse, Status> {
    let items = objects
        .into_iter()
        .map(|object| ApplyItem {
            object: Some(without_computed_fields(object)),
            mode: mode.as_str().to_owned(),
            ..ApplyItem::default()
        })
        .collect();
    let request = ApplyRequest {
        items,
        dry_run,
        request_id: new_request_id()?,
        verb: verb.to_owned(),
        ..ApplyRequest::default()
    };
    cluster
        .call(request, async |mut api, request| api.apply(request).await)
        .await
}

/// Reads an object, applies `change` and writes the result, again after each conflict. Returns `None` if nothing changes.
pub async fn update(
    cluster: &Cluster,
    key: &Key,
    how: ModeAndVerb<'_>,
    dry_run: bool,
    change: &dyn Fn(&mut Object) -> Result<(), CtlError>,
) -> Result<Option<ApplyResponse>, CtlError> {
    for _ in 0..ATTEMPTS_MAX {
        let current = cluster.get(key.clone()).await?;
        let mut changed = current.clone();
        change(&mut changed)?;
        if changed == current {
            return Ok(None);
        }
        let written = write_if_current(cluster, changed, how, dry_run).await;
        if let Some(response) = written.map_err(|status| cluster.convert_status(status))? {
            return Ok(Some(response));
        }
    }
    Err(CtlError::rejected(format!(
        "{} was modified concurrently on every attempt; try again",
        display_key(key)
    )))
}

/// Writes an object that was read before. Returns `None` if the stored object has changed since.
pub async fn write_if_current(
    cluster: &Cluster,
    mut object: Object,
    (mode, verb): ModeAndVerb<'_>,
    dry_run: bool,
) -> Result<Option<ApplyResponse>, Status> {
    // The cluster owns the status, and the resourceVersion guarantees that it is unchanged.
    object::clear_status(&mut object);
    match apply_objects(cluster, vec![object], mode, verb, dry_run).await {
        Err(status) if status.code() == Code::Aborted => Ok(None),
        response => response.map(Some),
    }
}

/// Generates a random request id, so that a retry after a lost response does not write twice.
pub fn new_request_id() -> Result<String, Status> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| Status::internal(format!("failed to generate a request id: {error}")))?;
    Ok(hex::encode(bytes))
}

/// Returns whether the request has become smaller.
fn remove_unknown_empty_fields(request: &mut ApplyRequest, status: &Status) -> bool {
    let mut is_smaller = false;
    for refusal in Refusals::decode(status.details()).unwrap_or_default().refusals {
        if UNKNOWN_EMPTY_FIELD.contains(&refusal.message.as_str())
            && let Some(item) = request.items.get_mut(refusal.item as usize)
            && let Some(index) = item.empty.iter().position(|path| *path == refusal.path)
        {
            item.empty.remove(index);
            is_smaller = true;
        }
    }
    is_smaller
}

/// Returns whether the request has become smaller.
fn remove_redundant_policies(request: &mut ApplyRequest, status: &Status) -> bool {
    let mut is_smaller = false;
    for refusal in Refusals::decode(status.details()).unwrap_or_default().refusals {
        if refusal.path.ends_with("].restartPolicy")
            && let Some(item) = request.items.get_mut(refusal.item as usize)
            && let Some(spec) = item.object.as_mut().and_then(model::client_view::pod_spec_mut)
        {
            let bytes = spec.encoded_len();
            model::pod_spec::restart::remove_redundant_policies(spec);
            is_smaller |= spec.encoded_len() < bytes;
        }
    }
    is_smaller
}

/// Removes `managedFields` and a Namespace's default finalizer from an exported object. The controller computes both, and older
/// controllers reject them.
fn without_computed_fields(mut object: Object) -> Object {
    object::meta_mut(&mut object).managed_fields.clear();
    if let Some(proto::v1::object::Object::Namespace(namespace)) = &mut object.object {
        model::kinds::namespace::normalize_finalizers(namespace);
    }
    object
}

#[cfg(test)]
mod tests {
    use rpc::v1::Refusal;

    use super::*;

    #[test]
    fn refused_restart_policy_is_removed_only_if_it_is_redundant() {
        let refusals = vec![Refusal {
            path: "spec.containers[0].restartPolicy".to_owned(),
            ..Refusal::default()
        }];
        let status = Status::with_details(
            Code::InvalidArgument,
            "",
            Refusals { refusals }.encode_to_vec().into(),
        );
        for (policy, is_redundant) in [("Always", true), ("Never", false)] {
            let text = format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: a}}, \
                 spec: {{containers: [{{name: a, image: a, restartPolicy: {policy}}}]}}}}"
            );
            let mut request = ApplyRequest {
                items: to_apply_items(&model::read::manifests("a.yaml", text.as_bytes()).unwrap()),
                ..ApplyRequest::default()
            };
            assert_eq!(remove_redundant_policies(&mut request, &status), is_redundant);
            assert!(!remove_redundant_policies(&mut request, &status));
        }
    }

    #[test]
    fn empty_field_that_a_controller_of_level_20_refuses_is_removed() {
        let refusals = vec![Refusal {
            path: "spec.managedBy".to_owned(),
            message: "is listed as empty, but it has a value or is not a field".to_owned(),
            ..Refusal::default()
        }];
        let status = Status::with_details(
            Code::InvalidArgument,
            "",
            Refusals { refusals }.encode_to_vec().into(),
        );
        let mut request = ApplyRequest::default();
        request.items.push(ApplyItem {
            empty: vec!["spec.managedBy".to_owned(), "spec.suspend".to_owned()],
            ..ApplyItem::default()
        });
        assert!(remove_unknown_empty_fields(&mut request, &status));
        assert_eq!(request.items[0].empty, ["spec.suspend"]);
    }
}
