//! Writes Events through either of Kubernetes' two API groups. `events.k8s.io` has the same fields under other names and supports only
//! writes. Discovery omits it, so readers use the core group.

use http::{Method, Request, Response, StatusCode};
use model::patch;
use model::{Kind, object};
use rpc::v1::RecordEventRequest;
use serde_json::Value;
use tonic::body::Body;

use crate::body::{self, How, Patch};
use crate::call::Call;
use crate::failure::{self, Failure};
use crate::place::Target;
use crate::{Held, shown, write};

/// The newer API group of Events.
pub(crate) const NEWER: &str = "events.k8s.io/v1";
/// The field names in the newer group and in the core group (Kubernetes, pkg/apis/events/v1/conversion.go).
const NAMES: [(&str, &str); 7] = [
    ("regarding", "involvedObject"),
    ("note", "message"),
    ("reportingController", "reportingComponent"),
    ("deprecatedSource", "source"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
];

/// Serves a write to `events.k8s.io`.
pub(crate) async fn write_newer(
    call: &Call,
    target: &Target,
    request: Request<Body>,
    hold: Held,
) -> Result<Response<Body>, Failure> {
    let (code, mut event) = record(call, target, request, hold, in_older_words).await?;
    rename(&mut event, NAMES.map(|(newer, older)| (older, newer)));
    event["apiVersion"] = NEWER.into();
    Ok(shown::json(code, &event))
}

/// Serves a write to the core group.
pub(crate) async fn write(
    call: &Call,
    target: &Target,
    request: Request<Body>,
    hold: Held,
) -> Result<Response<Body>, Failure> {
    let (code, event) = record(call, target, request, hold, |_| {}).await?;
    Ok(shown::json(code, &event))
}

async fn record(
    call: &Call,
    target: &Target,
    request: Request<Body>,
    hold: Held,
    translate: fn(&mut Value),
) -> Result<(StatusCode, Value), Failure> {
    let (code, event, patch) = match (request.method(), target.name.as_str()) {
        (&Method::POST, "") if !target.namespace.is_empty() => {
            let mut body = body::read(request, hold).await?;
            translate(&mut body);
            (
                StatusCode::CREATED,
                write::part(target, body)?.object,
                String::new(),
            )
        }
        (&Method::PATCH, name) if !name.is_empty() => {
            let Patch { how, mut value } = Patch::read(request, hold).await?;
            // An Event has no lists, so both patch types have the same effect.
            if !matches!(how, How::Patch(patch::Patch::Merge | patch::Patch::Strategic)) {
                return Err(failure::media_type(
                    "a patch of an Event must be merge-patch+json or strategic-merge-patch+json",
                ));
            }
            translate(&mut value);
            (
                StatusCode::OK,
                object::named(Kind::Event, &target.namespace, name),
                value.to_string(),
            )
        }
        (&Method::GET, _) => return Err(failure::no_path()),
        (method, _) => return Err(failure::method(method)),
    };
    let request = RecordEventRequest {
        event: object::into(event),
        patch,
        dry_run: call.dry_run(std::iter::empty())?,
    };
    let kept = call.api().record_event(call.ask(request)).await;
    let kept = kept.map_err(|status| target.subject().failure(status))?;
    Ok((code, shown::object(kept.into_inner())))
}

fn in_older_words(event: &mut Value) {
    rename(event, NAMES);
    if let Some(version) = event.get_mut("apiVersion").filter(|version| **version == NEWER) {
        *version = Kind::Event.api_version().into();
    }
}

fn rename(event: &mut Value, names: [(&str, &str); NAMES.len()]) {
    let Value::Object(fields) = event else { return };
    for (from, to) in names {
        if let Some(value) = fields.remove(from) {
            fields.insert(to.to_owned(), value);
        }
    }
}
