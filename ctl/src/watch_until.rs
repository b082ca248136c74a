//! Waits until objects are ready or deleted. It uses watches, not polling.

use std::time::Duration;

use model::rules::Progress;
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::Object;
use rpc::v1::ListResponse;
use tokio::time::{Instant, timeout_at};

use crate::cluster::{Cluster, Query};
use crate::commands::rollout::evidence;
use crate::error::{CtlError, is_connection_lost};
use crate::output::Output;
use crate::progress::pulls;
use crate::{age, target};

const READY: &str = "to be ready";

/// Watches one object until `evaluate` accepts it. `evaluate` receives `None` while the object does not exist.
pub(crate) async fn until(
    cluster: &Cluster,
    key: &Key,
    description: &str,
    seconds: u64,
    out: &mut Output,
    evaluate: impl FnMut(Option<&Object>) -> Progress,
) -> Result<(), CtlError> {
    until_from(None, cluster, key, description, seconds, out, evaluate).await
}

/// As [`until`]. If `initial_list` is set, it is used instead of the first list call.
async fn until_from(
    mut initial_list: Option<ListResponse>,
    cluster: &Cluster,
    key: &Key,
    description: &str,
    seconds: u64,
    out: &mut Output,
    mut evaluate: impl FnMut(Option<&Object>) -> Progress,
) -> Result<(), CtlError> {
    let end = Instant::now() + Duration::from_secs(seconds);
    let query = Query {
        kind: key.kind.clone(),
        namespace: key.namespace.clone(),
        labels: String::new(),
        fields: format!("metadata.name={}", key.name),
    };
    let mut last_message = String::new();
    let mut report = |text: String, out: &mut Output| {
        if !text.is_empty() && text != last_message {
            out.note(&text);
            last_message = text;
        }
    };
    let timed_out = || CtlError::TimedOut {
        what: format!("{} {description}", target::display_key(key)),
        seconds,
    };
    loop {
        let now = match initial_list.take() {
            Some(initial_list) => initial_list,
            None => cluster.list(&query).await?,
        };
        match evaluate(now.items.first()) {
            Progress::Reached => return Ok(()),
            Progress::Failed(why) => return Err(failure(cluster, key, now.items.first(), &why).await),
            Progress::Waiting(text) => report(text, out),
        }
        let mut events = cluster.watch(&query, now.revision).await?;
        loop {
            let event = match timeout_at(end, events.message()).await {
                Err(_) => return Err(timed_out()),
                Ok(Ok(Some(event))) => event,
                // The stream has closed, for example because the member terminated. List and watch again.
                Ok(Ok(None)) => break,
                Ok(Err(status))
                    if is_connection_lost(&status) || status.code() == tonic::Code::OutOfRange =>
                {
                    break;
                }
                Ok(Err(status)) => return Err(cluster.convert_status(status)),
            };
            if event.r#type == "BOOKMARK" {
                continue;
            }
            let object = event.object.filter(|_| event.r#type != "DELETED");
            match evaluate(object.as_ref()) {
                Progress::Reached => return Ok(()),
                Progress::Failed(why) => return Err(failure(cluster, key, object.as_ref(), &why).await),
                Progress::Waiting(text) => report(text, out),
            }
        }
        if Instant::now() >= end {
            return Err(timed_out());
        }
    }
}

/// Returns the error for an object that cannot reach its state, with the evidence if it was rolled back.
async fn failure(cluster: &Cluster, key: &Key, object: Option<&Object>, why: &str) -> CtlError {
    let evidence = match object {
        Some(object) => evidence::describe_rollback(cluster, object).await,
        None => String::new(),
    };
    CtlError::rejected(format!("{}: {why}{evidence}", target::display_key(key)))
}

/// Waits until an object is ready by the rules of its kind: a pod is ready or has succeeded, a rollout is complete.
pub(crate) async fn until_ready(
    cluster: &Cluster,
    key: &Key,
    seconds: u64,
    out: &mut Output,
) -> Result<(), CtlError> {
    until(cluster, key, READY, seconds, out, readiness).await
}

/// As [`until_ready`], for all objects that an apply returned. `revision` is the revision of that apply. It shows the progress of
/// image pulls.
pub(crate) async fn until_all_ready(
    cluster: &Cluster,
    applied: Vec<Object>,
    revision: u64,
    seconds: u64,
    out: &mut Output,
) -> Result<(), CtlError> {
    for (place, object) in applied.into_iter().enumerate() {
        let key = object::key(&object);
        // The first object is still current, because no wait has happened since the write.
        let is_current = place == 0 && object::meta(&object).resource_version.parse() == Ok(revision);
        let initial_list = is_current.then(|| ListResponse {
            items: vec![object],
            revision,
            ..ListResponse::default()
        });
        tokio::select! {
            ready = until_from(initial_list, cluster, &key, READY, seconds, out, readiness) => ready?,
            never = pulls::show(cluster, &key) => match never {},
        }
    }
    Ok(())
}

fn readiness(object: Option<&Object>) -> Progress {
    match object {
        None => Progress::Failed("not found".to_owned()),
        Some(object) => object::progress(object, age::now()),
    }
}

/// Waits until an object is deleted. A new object with the same name counts as a deletion.
pub(crate) async fn until_deleted(
    cluster: &Cluster,
    key: &Key,
    uid: &str,
    seconds: u64,
    out: &mut Output,
) -> Result<(), CtlError> {
    until(
        cluster,
        key,
        "to be deleted",
        seconds,
        out,
        |object| match object {
            Some(object) if object::meta(object).uid == uid => Progress::Waiting(String::new()),
            _ => Progress::Reached,
        },
    )
    .await
}

/// Returns the kind of a key that the cluster sent.
pub(crate) fn kind_of(key: &Key) -> Result<Kind, CtlError> {
    target::parse_kind(&key.kind)
}
