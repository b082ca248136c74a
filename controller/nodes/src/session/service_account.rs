//! Derives token claims and image pull Secrets from the service accounts of a node's pods. Performs no I/O.

use identity::account_token::{Claims, IssueError, LIFE_SECONDS, LIFETIME_SECONDS_MIN};
use model::pod_spec::references::ObjectRef;
use model::pod_spec::{audience, token_volume};
use model::{Kind, object};
use proto::v1::{Pod, ServiceAccount};
use rpc::v1::Puller;
use state::State;
use tonic::Status;

/// Clamps a requested token lifetime. It never exceeds the default, because the node renews the token.
pub(super) fn clamp_lifetime(requested: u32) -> u32 {
    match requested {
        0 => LIFE_SECONDS, // the agent did not specify a lifetime
        requested => requested.clamp(LIFETIME_SECONDS_MIN, LIFE_SECONDS),
    }
}

/// Returns the claims of a pod's tokens by audience. Only the node that the pod is bound to may request them.
pub(super) fn claims(
    state: &State,
    node: &str,
    uid: &str,
    life_seconds: u32,
    now: u64,
) -> Result<Vec<(String, Claims)>, Status> {
    // Check the binding, because a pod can name a node before it is scheduled. Pods of other nodes look nonexistent.
    let bound = state.is_bound_to(uid, node);
    let pod = state.by_uid(uid).and_then(object::into::<Pod>);
    let pod = pod
        .filter(|_| bound)
        .ok_or_else(|| Status::not_found(format!("no pod with the uid {uid} is bound to node {node}")))?;
    let meta = pod.metadata.clone().unwrap_or_default();
    let mut audiences = pod.spec.as_ref().map(audience::pod_audiences).unwrap_or_default();
    audiences.extend(wants_token(state, &pod).then_some(""));
    if audiences.is_empty() {
        return Err(Status::permission_denied(format!(
            "pod {} gets no token: neither it nor its service account sets automountServiceAccountToken: true",
            meta.name
        )));
    }
    let account = pod.spec.as_ref().map_or("", |spec| &spec.service_account_name);
    let all = audiences.into_iter().map(|audience| {
        let claims = Claims::new(state, &meta.namespace, account, Some(&pod), life_seconds, now)?;
        Ok((audience.to_owned(), claims.with_audiences(&[audience])))
    });
    all.collect::<Result<_, IssueError>>()
        .map_err(|cause| match cause {
            IssueError::Unready => Status::unavailable(cause.to_string()),
            IssueError::NoAccount { .. } => Status::not_found(cause.to_string()),
            IssueError::AccountMismatch { .. } | IssueError::PodTerminated { .. } => {
                Status::failed_precondition(cause.to_string())
            }
        })
}

/// Sets `automountServiceAccountToken` on a pod that gets a token, including through its service account, so that the node only has to read
/// the pod. A pod that has the token's volume in its spec needs no second one.
pub(super) fn resolve_automount(state: &State, mut pod: Pod) -> Pod {
    let requested = wants_token(state, &pod);
    if let Some(spec) = &mut pod.spec
        && requested
    {
        spec.automount_service_account_token = Some(!token_volume::is_mounted(spec));
    }
    pod
}

/// Returns a service account's image pull Secrets, or `None` if it has none.
pub(super) fn image_pull_secrets(state: &State, (kind, key): &ObjectRef) -> Option<Puller> {
    let (namespace, name) = key.split_once('/')?;
    let account = state.get(&object::make_key(*kind, namespace, name));
    let secrets = account
        .and_then(object::into::<ServiceAccount>)?
        .image_pull_secrets;
    (!secrets.is_empty()).then(|| Puller {
        account: key.clone(),
        secrets: secrets.into_iter().map(|secret| secret.name).collect(),
    })
}

/// Returns the keys of a service account's image pull Secrets.
pub(super) fn secrets_of(puller: &Puller) -> impl Iterator<Item = ObjectRef> {
    let namespace = puller.account.split('/').next().unwrap_or_default();
    let secrets = puller.secrets.iter();
    secrets.map(move |name| (Kind::Secret, format!("{namespace}/{name}")))
}

fn wants_token(state: &State, pod: &Pod) -> bool {
    let namespace = pod.metadata.as_ref().map_or("", |meta| &meta.namespace);
    pod.spec
        .as_ref()
        .is_some_and(|spec| state.mounts_token(namespace, spec))
}
