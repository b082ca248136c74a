//! Collects the objects and credentials that a node needs for one CSI volume of one of its pods.
//!
//! FAILED_PRECONDITION means that the pod must wait for an object. NOT_FOUND means that the node has no such pod or volume.

use std::collections::BTreeMap;

use identity::account_token::{Claims, LIFE_SECONDS, LIFETIME_SECONDS_MAX, LIFETIME_SECONDS_MIN};
use model::display::age::format_timestamp;
use model::{csi, object};
use proto::v1::volume::Source;
use proto::v1::{
    BoundCsiVolume, CsiDriver, CsiPersistentVolumeSource, CsiVolumeSource, PersistentVolume,
    PersistentVolumeClaim, Pod, Secret, SecretReference, VolumeAttachment,
};
use rpc::v1::{CsiVolumeView, PodVolume};
use serde_json::{Value, json};
use state::State;
use state::kinds::storage::attachments::volumes_in_use;
use state::kinds::storage::capacity_bytes;
use tonic::Status;

use super::expansion::{self, Expansion};
use super::report::VOLUME_NAMES_BYTES_MAX;

/// A claim that is bound to a CSI volume.
pub(super) struct BoundClaim<'a> {
    pub(super) claim: &'a PersistentVolumeClaim,
    pub(super) volume: &'a PersistentVolume,
    source: &'a CsiPersistentVolumeSource,
}

/// A CSI volume of a pod.
pub(super) enum CsiSource<'a> {
    Claim(BoundClaim<'a>),
    Inline(CsiVolumeSource),
}

/// Resolves a pod's claims for delivery to its node, including those that are bound to CSI volumes.
pub(in crate::session) fn resolve_claims(state: &State, pod: Pod) -> Pod {
    let mut pod = state.resolve_volumes(pod);
    let namespace = pod.metadata.as_ref().map_or("", |meta| &meta.namespace);
    for volume in pod.spec.iter_mut().flat_map(|spec| &mut spec.volumes) {
        if let Some(Source::PersistentVolumeClaim(claim)) = &mut volume.source
            && let Some(BoundClaim { volume, source, .. }) = find_claim(state, namespace, &claim.claim_name)
        {
            claim.read_only |= source.read_only;
            claim.csi = Some(BoundCsiVolume {
                name: volume.metadata.as_ref().map_or("", |meta| &meta.name).to_owned(),
                driver: source.driver.clone(),
                handle: source.volume_handle.clone(),
                block: volume
                    .spec
                    .as_ref()
                    .is_some_and(|spec| spec.volume_mode == csi::BLOCK),
                size: capacity_bytes(volume),
            });
        }
    }
    pod
}

/// Returns the view of a volume for `node`. `sign` signs the ServiceAccount tokens that the driver requests.
pub(in crate::session) fn describe_volume(
    state: &State,
    node: &str,
    request: &PodVolume,
    now: u64,
    sign: &dyn Fn(&Claims) -> String,
) -> Result<CsiVolumeView, Status> {
    let (pod, source) = find_volume(state, node, request)?;
    let mut view = match source {
        CsiSource::Claim(bound) => describe_claim(state, node, &bound)?,
        CsiSource::Inline(source) => describe_inline(state, namespace_of(&pod), &source)?,
    };
    if let Some(driver) = &view.driver {
        view.service_account_tokens = issue_tokens(state, &pod, driver, now, sign)?;
    }
    Ok(view)
}

/// Looks up a CSI volume of a pod. This authorizes the request: the pods of other nodes look nonexistent.
pub(super) fn find_volume<'a>(
    state: &'a State,
    node: &str,
    request: &PodVolume,
) -> Result<(Pod, CsiSource<'a>), Status> {
    let pod = state.by_uid(&request.pod_uid).and_then(object::into::<Pod>);
    let pod = pod.filter(|_| state.is_bound_to(&request.pod_uid, node));
    let pod = pod.ok_or_else(|| Status::not_found(format!("the pod is not bound to node {node}")))?;
    let pod = state.resolve_volumes(pod);
    let mut volumes = pod.spec.iter().flat_map(|spec| &spec.volumes);
    let source = match volumes
        .find(|it| it.name == request.name)
        .and_then(|it| it.source.as_ref())
    {
        Some(Source::Csi(source)) => Some(CsiSource::Inline(source.clone())),
        Some(Source::PersistentVolumeClaim(claim)) => {
            find_claim(state, namespace_of(&pod), &claim.claim_name).map(CsiSource::Claim)
        }
        _ => None,
    };
    let source = source.ok_or_else(|| Status::not_found("the pod has no CSI volume of this name"))?;
    Ok((pod, source))
}

fn namespace_of(pod: &Pod) -> &str {
    pod.metadata.as_ref().map_or("", |meta| &meta.namespace)
}

fn find_claim<'a>(state: &'a State, namespace: &str, name: &str) -> Option<BoundClaim<'a>> {
    let claim = state.claim(namespace, name)?;
    let volume = state.bound_volume(claim)?;
    csi::source(volume).map(|source| BoundClaim {
        claim,
        volume,
        source,
    })
}

/// Returns the CSIDriver, if any. Fails unless the driver supports the lifecycle mode.
fn find_driver(state: &State, name: &str, mode: &str) -> Result<Option<CsiDriver>, Status> {
    let driver = state.find_typed::<CsiDriver>("", name);
    match csi::supports_mode(driver, mode) {
        true => Ok(driver.cloned()),
        false => Err(Status::failed_precondition(format!(
            "the volume needs a CSIDriver {name} with {mode} in its volumeLifecycleModes"
        ))),
    }
}

fn describe_inline(
    state: &State,
    namespace: &str,
    source: &CsiVolumeSource,
) -> Result<CsiVolumeView, Status> {
    let secret = source
        .node_publish_secret_ref
        .as_ref()
        .map(|secret| SecretReference {
            name: secret.name.clone(),
            namespace: namespace.to_owned(),
        });
    Ok(CsiVolumeView {
        driver: find_driver(state, &source.driver, csi::EPHEMERAL)?,
        publish_secrets: read_secret(state, secret.as_ref())?,
        ..CsiVolumeView::default()
    })
}

fn describe_claim(state: &State, node: &str, bound: &BoundClaim<'_>) -> Result<CsiVolumeView, Status> {
    let source = bound.source;
    let mut view = CsiVolumeView {
        volume: Some(bound.volume.clone()),
        claim: Some(bound.claim.clone()),
        driver: find_driver(state, &source.driver, csi::PERSISTENT)?,
        stage_secrets: read_secret(state, source.node_stage_secret_ref.as_ref())?,
        publish_secrets: read_secret(state, source.node_publish_secret_ref.as_ref())?,
        ..CsiVolumeView::default()
    };
    // One state must show both the entry and the intact attachment, because the entry prevents only later deletions of the attachment.
    let unique_name = csi::unique_volume_name(&source.driver, &source.volume_handle);
    view.is_unlisted = !state
        .node(node)
        .is_some_and(|node| volumes_in_use(node).contains(&unique_name));
    let access = match view.is_unlisted {
        true => Err(format!(
            "the volume is not in the node's volumesInUse, whose names can have {VOLUME_NAMES_BYTES_MAX} bytes in total"
        )),
        false => match state
            .csi_volume(bound.volume)
            .and_then(|it| state.restore_hold_reason(&it))
        {
            Some(reason) => Err(reason),
            None => check_attachment(state, node, source, view.driver.as_ref()),
        },
    };
    match access {
        Ok(attachment) => (view.attachment_uid, view.publish_context) = attachment,
        Err(obstacle) => view.obstacle = obstacle,
    }
    match expansion::progress(bound) {
        Expansion::Finished if expansion::applies_to_every_node(bound.claim) => {
            view.shared_bytes = capacity_bytes(bound.volume);
            // Usually no expansion is due, so a missing Secret must not prevent the mount. Otherwise the driver reports its absence.
            view.expand_secrets =
                read_secret(state, source.node_expand_secret_ref.as_ref()).unwrap_or_default();
        }
        Expansion::Finished => {}
        Expansion::AtResizer => view.is_resizing = true,
        Expansion::AtNode => {
            view.expand_to_bytes = capacity_bytes(bound.volume);
            view.expand_secrets = read_secret(state, source.node_expand_secret_ref.as_ref())?;
        }
    }
    Ok(view)
}

/// Returns the uid and the publish context of the node's attachment. Both are empty if the driver needs none and none is complete.
fn check_attachment(
    state: &State,
    node: &str,
    source: &CsiPersistentVolumeSource,
    driver: Option<&CsiDriver>,
) -> Result<(String, BTreeMap<String, String>), String> {
    match complete_attachment(state, node, source) {
        Err(_) if !csi::requires_attachment(driver) => Ok(Default::default()),
        // An attachment can outlast a change of `attachRequired`. Without its uid, the node would consider its mount detached.
        result => result,
    }
}

fn complete_attachment(
    state: &State,
    node: &str,
    source: &CsiPersistentVolumeSource,
) -> Result<(String, BTreeMap<String, String>), String> {
    let name = csi::attachment_name(&source.volume_handle, &source.driver, node);
    let Some(attachment) = state.find_typed::<VolumeAttachment>("", &name) else {
        return Err("the volume has no VolumeAttachment for this node yet".to_owned());
    };
    let meta = attachment.metadata.clone().unwrap_or_default();
    if meta.deletion_timestamp.is_some() {
        return Err(format!("VolumeAttachment {name} is being deleted"));
    }
    let status = attachment.status.clone().unwrap_or_default();
    match (status.attached, status.attach_error) {
        (true, _) => Ok((meta.uid, status.attachment_metadata)),
        (false, Some(error)) => Err(format!("failed to attach the volume: {}", error.message)),
        (false, None) => Err(format!(
            "the attacher of {} has not attached the volume yet",
            source.driver
        )),
    }
}

fn read_secret(
    state: &State,
    reference: Option<&SecretReference>,
) -> Result<BTreeMap<String, String>, Status> {
    let Some(SecretReference { namespace, name }) = reference else {
        return Ok(BTreeMap::new());
    };
    let failure = |problem: &str| Status::failed_precondition(format!("Secret {namespace}/{name} {problem}"));
    let secret = state.find_typed::<Secret>(namespace, name);
    let entries = secret.ok_or_else(|| failure("does not exist"))?.data.iter();
    let entries = entries.map(|(key, value)| match str::from_utf8(value) {
        Ok(value) => Ok((key.clone(), value.to_owned())),
        Err(_) => Err(failure("has a value that is not UTF-8, which CSI requires")),
    });
    entries.collect()
}

/// Returns the tokens of `CSIDriver.spec.tokenRequests` as a JSON object by audience. They are valid only while the pod exists.
fn issue_tokens(
    state: &State,
    pod: &Pod,
    driver: &CsiDriver,
    now: u64,
    sign: &dyn Fn(&Claims) -> String,
) -> Result<String, Status> {
    let account = pod.spec.as_ref().map_or("", |spec| &spec.service_account_name);
    let mut tokens = serde_json::Map::new();
    for request in driver.spec.iter().flat_map(|spec| &spec.token_requests) {
        let seconds = request
            .expiration_seconds
            .map_or(LIFE_SECONDS, |it| u32::try_from(it).unwrap_or(u32::MAX));
        let seconds = seconds.clamp(LIFETIME_SECONDS_MIN, LIFETIME_SECONDS_MAX);
        let claims = Claims::new(state, namespace_of(pod), account, Some(pod), seconds, now)
            .map_err(|cause| Status::failed_precondition(cause.to_string()))?
            .with_audiences(&[&request.audience]);
        let expires = proto::Timestamp {
            seconds: claims.expires().cast_signed(),
            nanos: 0,
        };
        let token = json!({"token": sign(&claims), "expirationTimestamp": format_timestamp(&expires)});
        tokens.insert(request.audience.clone(), token);
    }
    Ok(match tokens.is_empty() {
        true => String::new(),
        false => Value::Object(tokens).to_string(),
    })
}
