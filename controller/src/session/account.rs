//! What pods of a node have from their service account: a token, and Secrets by which their images are pulled. Pure.

use model::uses::Used;
use model::{Kind, audience, object};
use proto::v1::{Pod, ServiceAccount};
use rpc::v1::Puller;
use state::State;
use tonic::Status;

use crate::security::account_token::{Claims, LIFE_SECONDS, LIFE_SECONDS_MIN, NotIssued};

/// How long a pod's token is good: what was asked for, but no longer than usual, since a node renews it.
pub(super) fn life_seconds(asked: u32) -> u32 {
    match asked {
        0 => LIFE_SECONDS, // an agent that asks for nothing in particular
        asked => asked.clamp(LIFE_SECONDS_MIN, LIFE_SECONDS),
    }
}

/// What the tokens of a pod are to say, by their audiences, for the node that is to have the pod and for no other.
pub(super) fn claims(
    state: &State,
    node: &str,
    uid: &str,
    life_seconds: u32,
    now: u64,
) -> Result<Vec<(String, Claims)>, Status> {
    // Bound: a pod may name its node before that is decided. Of a pod of another node nothing is told.
    let bound = state.is_bound_to(uid, node);
    let pod = state.by_uid(uid).and_then(object::into::<Pod>);
    let pod = pod
        .filter(|_| bound)
        .ok_or_else(|| Status::not_found(format!("no pod with the uid {uid} is bound to node {node}")))?;
    let meta = pod.metadata.clone().unwrap_or_default();
    let mut audiences = pod.spec.as_ref().map(audience::of).unwrap_or_default();
    audiences.extend(is_asked(state, &pod).then_some(""));
    if audiences.is_empty() {
        return Err(Status::permission_denied(format!(
            "pod {} gets no token: neither it nor its service account says automountServiceAccountToken: true",
            meta.name
        )));
    }
    let account = pod.spec.as_ref().map_or("", |spec| &spec.service_account_name);
    let all = audiences.into_iter().map(|audience| {
        let claims = Claims::new(state, &meta.namespace, account, Some(&pod), life_seconds, now)?;
        Ok((audience.to_owned(), claims.meant_for(&[audience])))
    });
    all.collect::<Result<_, NotIssued>>()
        .map_err(|cause| match cause {
            NotIssued::Unready => Status::unavailable(cause.to_string()),
            NotIssued::NoAccount { .. } => Status::not_found(cause.to_string()),
            NotIssued::OfAnother { .. } | NotIssued::Ended { .. } => {
                Status::failed_precondition(cause.to_string())
            }
        })
}

/// As its node has to know a pod: whether it gets a token stands in it, whoever says so.
pub(super) fn decided(state: &State, mut pod: Pod) -> Pod {
    let asked = is_asked(state, &pod);
    if let Some(spec) = &mut pod.spec
        && asked
    {
        spec.automount_service_account_token = Some(true);
    }
    pod
}

/// An account that brings Secrets for images.
pub(super) fn puller(state: &State, (kind, key): &Used) -> Option<Puller> {
    let (namespace, name) = key.split_once('/')?;
    let account = state.get(&object::key_of(*kind, namespace, name));
    let secrets = account
        .and_then(object::into::<ServiceAccount>)?
        .image_pull_secrets;
    (!secrets.is_empty()).then(|| Puller {
        account: key.clone(),
        secrets: secrets.into_iter().map(|secret| secret.name).collect(),
    })
}

/// Those Secrets.
pub(super) fn secrets_of(puller: &Puller) -> impl Iterator<Item = Used> {
    let namespace = puller.account.split('/').next().unwrap_or_default();
    let secrets = puller.secrets.iter();
    secrets.map(move |name| (Kind::Secret, format!("{namespace}/{name}")))
}

fn is_asked(state: &State, pod: &Pod) -> bool {
    let namespace = pod.metadata.as_ref().map_or("", |meta| &meta.namespace);
    pod.spec
        .as_ref()
        .is_some_and(|spec| state.gives_token(namespace, spec))
}
