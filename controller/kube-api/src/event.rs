//! Writes of Events, and their second API group. `events.k8s.io` has the same objects as the core group, with some fields renamed.

use http::{Method, Request, Response, StatusCode};
use model::kinds::event::validate_for_events_group;
use model::{Kind, object, patch};
use proto::v1::{Event, Object};
use rpc::apply_mode::ApplyMode;
use rpc::v1::RecordEventRequest;
use serde_json::Value;
use tonic::body::Body;

use crate::body::{self, Patch, PatchType};
use crate::context::RequestContext;
use crate::failure::{self, Failure, Subject};
use crate::path::Target;
use crate::{ByteCharge, list, response, write};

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

/// The body of a write to an existing Event.
enum Update {
    Replace(Value),
    Patch(Patch),
}

/// Serves a POST, PUT or PATCH in either group.
pub(crate) async fn write(
    call: &RequestContext,
    target: &Target,
    request: Request<Body>,
    hold: ByteCharge,
) -> Result<Response<Body>, Failure> {
    let update = match (request.method(), target.name.as_str()) {
        (&Method::POST, "") if !target.namespace.is_empty() => {
            let event = parse(target, body::read(request, hold).await?)?;
            return record(call, target, event, None, ApplyMode::Create).await;
        }
        (method, "") | (method @ &Method::POST, _) => return Err(failure::method_not_allowed(method)),
        (&Method::PUT, _) => Update::Replace(body::read(request, hold).await?),
        _ => Update::Patch(Patch::read(request, hold).await?),
    };
    for _ in 0..write::ATTEMPTS_MAX {
        let live = match (list::get(call, target, false).await, &update) {
            (Err(failure), Update::Replace(body)) if failure.code() == StatusCode::NOT_FOUND => {
                return record(
                    call,
                    target,
                    parse(target, body.clone())?,
                    None,
                    ApplyMode::Create,
                )
                .await;
            }
            (live, _) => live?,
        };
        let (mut event, mode) = updated(target, &live, &update)?;
        let (version, read) = (
            &mut object::meta_mut(&mut event).resource_version,
            &object::meta(&live).resource_version,
        );
        if !version.is_empty() && version != read {
            return Err(target.subject().modified_conflict());
        }
        version.clone_from(read);
        match record(call, target, event, Some(&live), mode).await {
            Err(failure) if failure.code() == StatusCode::CONFLICT => {}
            response => return response,
        }
    }
    Err(target.subject().modified_conflict())
}

fn updated(target: &Target, live: &Object, update: &Update) -> Result<(Object, ApplyMode), Failure> {
    let Patch { patch_type, value } = match update {
        Update::Replace(body) => return Ok((parse(target, body.clone())?, ApplyMode::Replace)),
        Update::Patch(patch) => patch,
    };
    let PatchType::Patch(patch_type) = *patch_type else {
        return Err(failure::unsupported_media_type(
            "an Event does not support server-side apply",
        ));
    };
    let mut document = response::object(live.clone());
    if target.is_older_version {
        document = to_events_group(document);
    }
    // The only lists of an Event are in its metadata, which has the same names in both groups.
    let patched = patch::apply_to_json(document, Some(Kind::Event), value, patch_type);
    let patched = patched.map_err(|cause| failure::invalid(format!("the patch: {cause}")))?;
    Ok((parse(target, patched)?, ApplyMode::Patch))
}

fn parse(target: &Target, mut body: Value) -> Result<Object, Failure> {
    if target.is_older_version {
        rename(&mut body, RENAMED_FIELDS);
        if body["apiVersion"] == EVENTS_GROUP_VERSION {
            body["apiVersion"] = Kind::Event.api_version().into();
        }
    }
    Ok(write::parse_unvalidated(target, body)?.object)
}

async fn record(
    call: &RequestContext,
    target: &Target,
    event: Object,
    live: Option<&Object>,
    mode: ApplyMode,
) -> Result<Response<Body>, Failure> {
    let name = object::meta(&event).name.clone();
    let subject = Subject {
        name: &name,
        ..target.subject()
    };
    let event: Event = object::into(event).unwrap_or_default();
    if target.is_older_version {
        let errors = validate_for_events_group(&event, live.and_then(object::of));
        if !errors.is_empty() {
            return Err(subject.invalid_fields(&errors));
        }
    }
    let request = RecordEventRequest {
        event: Some(event),
        mode: mode.as_str().to_owned(),
        dry_run: call.dry_run(std::iter::empty())?,
        ..RecordEventRequest::default()
    };
    let recorded = call.api().record_event(call.grpc_request(request)).await;
    let recorded = recorded.map_err(|status| subject.translate_error(status))?;
    let code = if live.is_some() {
        StatusCode::OK
    } else {
        StatusCode::CREATED
    };
    Ok(response::with_content(
        code,
        "application/json",
        target.serialize(call, recorded.into_inner()),
    ))
}

/// Converts an Event from the core group to `events.k8s.io`.
pub(crate) fn to_events_group(mut event: Value) -> Value {
    rename(&mut event, RENAMED_FIELDS.map(|(newer, older)| (older, newer)));
    event["apiVersion"] = EVENTS_GROUP_VERSION.into();
    if let Value::Object(fields) = &mut event {
        // Only the core group writes `reportingComponent` and `reportingInstance` if they are empty.
        fields.retain(|_, value| value != "");
    }
    event
}

/// Converts a field selector from `events.k8s.io` to the core group.
pub(crate) fn selector_to_core_group(selector: &str) -> String {
    let terms = selector.split(',').map(|term| {
        let mut renamed = RENAMED_FIELDS.iter();
        let renamed =
            renamed.find_map(|(newer, older)| Some(format!("{older}{}", term.strip_prefix(newer)?)));
        renamed.unwrap_or_else(|| term.to_owned())
    });
    terms.collect::<Vec<_>>().join(",")
}

fn rename(event: &mut Value, names: [(&str, &str); RENAMED_FIELDS.len()]) {
    let Value::Object(fields) = event else { return };
    for (from, to) in names {
        if let Some(value) = fields.remove(from) {
            fields.insert(to.to_owned(), value);
        }
    }
}
