//! Writes of Events, and their second API group. `events.k8s.io` has the same objects as the core group, with some fields renamed.

use http::{Method, Request, Response, StatusCode};
use model::kinds::event::validate_for_events_group;
use model::managed_fields::{ApplyError, Manifest, ObjectType, OnConflict, Subresource, Write};
use model::{Kind, object, patch};
use proto::Timestamp;
use proto::v1::object::Object as Any;
use proto::v1::{Event, EventSource, Object};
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

/// The body of a write.
enum Change {
    Replace(Value),
    Patch(Value, patch::PatchType),
    Apply(Value),
}

/// Serves a POST, PUT or PATCH in either group. Events bypass admission, so the field managers are recorded here.
pub(crate) async fn write(
    call: &RequestContext,
    target: &Target,
    request: Request<Body>,
    hold: ByteCharge,
) -> Result<Response<Body>, Failure> {
    let change = match (request.method(), target.name.as_str()) {
        (&Method::POST, "") if !target.namespace.is_empty() => {
            let change = Change::Replace(body::read(request, hold).await?);
            return record(call, target, changed_event(call, target, None, &change)?, None).await;
        }
        (method, "") | (method @ &Method::POST, _) => return Err(failure::method_not_allowed(method)),
        (&Method::PUT, _) => Change::Replace(body::read(request, hold).await?),
        _ => {
            let Patch { patch_type, value } = Patch::read(request, hold).await?;
            match patch_type {
                PatchType::Patch(patch_type) => Change::Patch(value, patch_type),
                PatchType::Apply => Change::Apply(value),
            }
        }
    };
    for _ in 0..write::ATTEMPTS_MAX {
        let may_create = !matches!(change, Change::Patch(..));
        let live = match list::get(call, target, false).await {
            Err(failure) if may_create && failure.code() == StatusCode::NOT_FOUND => None,
            live => Some(live?),
        };
        let event = changed_event(call, target, live.as_ref(), &change)?;
        match record(call, target, event, live.as_ref()).await {
            Err(failure) if failure.code() == StatusCode::CONFLICT => {}
            response => return response,
        }
    }
    Err(target.subject().modified_conflict())
}

/// Returns the Event after a change, with its field managers and with the resourceVersion of `live`.
fn changed_event(
    call: &RequestContext,
    target: &Target,
    live: Option<&Object>,
    change: &Change,
) -> Result<Object, Failure> {
    let mut document = match change {
        Change::Replace(body) | Change::Apply(body) => body.clone(),
        Change::Patch(patch, patch_type) => {
            let mut document = live.cloned().map(response::object).unwrap_or_default();
            if target.is_older_version {
                document = to_events_group(document);
            }
            // The only lists of an Event are in its metadata, which has the same names in both groups.
            let patched = patch::apply_to_json(document, Some(Kind::Event), patch, *patch_type);
            patched.map_err(|cause| failure::bad_patch(patch, *patch_type, &cause))?
        }
    };
    if target.is_older_version {
        rename(&mut document, RENAMED_FIELDS);
        if document["apiVersion"] == EVENTS_GROUP_VERSION {
            document["apiVersion"] = Kind::Event.api_version().into();
        }
    }
    let mut event = write::parse_unvalidated(target, document.clone())?.object;
    if let Some(live) = live {
        let (version, read) = (
            &mut object::meta_mut(&mut event).resource_version,
            &object::meta(live).resource_version,
        );
        if !version.is_empty() && version != read {
            return Err(target.subject().modified_conflict());
        }
        version.clone_from(read);
        keep_empty_source(&mut event, live);
    }
    let write = Write {
        manager: &write::field_manager(call)?,
        object_type: ObjectType::BuiltIn(Kind::Event),
        subresource: Subresource::None,
        time: Timestamp {
            seconds: call.now(),
            nanos: 0,
        },
        live,
        last_applied: &[],
    };
    let written = if let Change::Apply(_) = change {
        let on_conflict = if write::apply_options(call)?.force {
            OnConflict::Force
        } else {
            OnConflict::Fail
        };
        write.apply(event, Manifest::Json(&document), on_conflict)
    } else {
        write
            .update(&mut event)
            .map(|()| event)
            .map_err(ApplyError::Invalid)
    };
    written.map_err(|error| match error {
        ApplyError::Invalid(errors) => target.subject().invalid_fields(&errors),
        ApplyError::Conflicts(conflicts) => failure::apply_conflicts(&conflicts),
    })
}

/// Clients read an unset `source` as `{}`. Writing that back must not create a new version.
fn keep_empty_source(event: &mut Object, live: &Object) {
    if let (Some(Any::Event(event)), Some(Any::Event(live))) = (&mut event.object, &live.object)
        && event
            .source
            .iter()
            .chain(&live.source)
            .all(|source| *source == EventSource::default())
    {
        event.source.clone_from(&live.source);
    }
}

async fn record(
    call: &RequestContext,
    target: &Target,
    event: Object,
    live: Option<&Object>,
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
    let (mode, code) = match live {
        Some(_) => (ApplyMode::Replace, StatusCode::OK),
        None => (ApplyMode::Create, StatusCode::CREATED),
    };
    let request = RecordEventRequest {
        event: Some(event),
        mode: mode.as_str().to_owned(),
        dry_run: call.dry_run(std::iter::empty())?,
        ..RecordEventRequest::default()
    };
    let recorded = call.api().record_event(call.grpc_request(request)).await;
    let recorded = recorded.map_err(|status| subject.translate_error(status))?;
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
