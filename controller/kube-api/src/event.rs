//! Writes Events through either of Kubernetes' two API groups. `events.k8s.io` has the same fields under other names and supports only
//! writes. Discovery omits it, so readers use the core group.

use http::{Method, Request, Response, StatusCode};
use model::patch;
use model::{Kind, object};
use rpc::v1::RecordEventRequest;
use serde_json::Value;
use tonic::body::Body;

use crate::body::{self, Patch, PatchType};
use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::path::Target;
use crate::{ByteCharge, response, write};

/// The newer API group of Events.
pub(crate) const EVENTS_GROUP_VERSION: &str = "events.k8s.io/v1";
/// The field names in the newer group and in the core group (Kubernetes, pkg/apis/events/v1/conversion.go).
const RENAMED_FIELDS: [(&str, &str); 7] = [
    ("regarding", "involvedObject"),
    ("note", "message"),
    ("reportingController", "reportingComponent"),
    ("deprecatedSource", "source"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
];

/// Serves a write to `events.k8s.io`.
pub(crate) async fn write_events_group(
    call: &RequestContext,
    target: &Target,
    request: Request<Body>,
    hold: ByteCharge,
) -> Result<Response<Body>, Failure> {
    let (code, mut event) = record(call, target, request, hold, to_core_group).await?;
    rename(&mut event, RENAMED_FIELDS.map(|(newer, older)| (older, newer)));
    event["apiVersion"] = EVENTS_GROUP_VERSION.into();
    Ok(response::json(code, &event))
}

/// Serves a write to the core group.
pub(crate) async fn write(
    call: &RequestContext,
    target: &Target,
    request: Request<Body>,
    hold: ByteCharge,
) -> Result<Response<Body>, Failure> {
    let (code, event) = record(call, target, request, hold, |_| {}).await?;
    Ok(response::json(code, &event))
}

async fn record(
    call: &RequestContext,
    target: &Target,
    request: Request<Body>,
    hold: ByteCharge,
    translate: fn(&mut Value),
) -> Result<(StatusCode, Value), Failure> {
    let (code, event, patch) = match (request.method(), target.name.as_str()) {
        (&Method::POST, "") if !target.namespace.is_empty() => {
            let mut body = body::read(request, hold).await?;
            translate(&mut body);
            (
                StatusCode::CREATED,
                write::parse_unvalidated(target, body)?.object,
                String::new(),
            )
        }
        (&Method::PATCH, name) if !name.is_empty() => {
            let Patch {
                patch_type: how,
                mut value,
            } = Patch::read(request, hold).await?;
            // An Event has no lists, so both patch types have the same effect.
            if !matches!(
                how,
                PatchType::Patch(patch::PatchType::Merge | patch::PatchType::Strategic)
            ) {
                return Err(failure::unsupported_media_type(
                    "a patch of an Event must be merge-patch+json or strategic-merge-patch+json",
                ));
            }
            translate(&mut value);
            (
                StatusCode::OK,
                object::with_key(Kind::Event, &target.namespace, name),
                value.to_string(),
            )
        }
        (&Method::GET, _) => return Err(failure::path_not_found()),
        (method, _) => return Err(failure::method_not_allowed(method)),
    };
    let request = RecordEventRequest {
        event: object::into(event),
        patch,
        dry_run: call.dry_run(std::iter::empty())?,
        ..RecordEventRequest::default()
    };
    let recorded = call.api().record_event(call.grpc_request(request)).await;
    let recorded = recorded.map_err(|status| target.subject().translate_error(status))?;
    Ok((code, response::object(recorded.into_inner())))
}

fn to_core_group(event: &mut Value) {
    rename(event, RENAMED_FIELDS);
    if let Some(version) = event
        .get_mut("apiVersion")
        .filter(|version| **version == EVENTS_GROUP_VERSION)
    {
        *version = Kind::Event.api_version().into();
    }
}

fn rename(event: &mut Value, names: [(&str, &str); RENAMED_FIELDS.len()]) {
    let Value::Object(fields) = event else { return };
    for (from, to) in names {
        if let Some(value) = fields.remove(from) {
            fields.insert(to.to_owned(), value);
        }
    }
}
