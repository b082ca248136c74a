//! Writes to the `status` subresource of built-in kinds. The whole object is sent to the gRPC API, which decides what the write may change.

use http::{Method, Request, Response, StatusCode};
use model::patch;
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;
use serde_json::Value;
use tonic::body::Body;

use crate::body::{self, Patch, PatchType};
use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::path::Target;
use crate::write::{apply, apply_item, normalize_body, parse_normalized, patch_with_retry, write_response};
use crate::{ByteCharge, response};

/// The apply modes of a subresource that writes a status. They determine the required permission.
#[derive(Clone, Copy, Debug)]
pub(super) struct StatusModes {
    pub(super) update: ApplyMode,
    pub(super) patch: ApplyMode,
}

pub(super) const STATUS: StatusModes = StatusModes {
    update: ApplyMode::Status,
    patch: ApplyMode::PatchStatus,
};

/// Serves a PUT or PATCH.
pub(super) async fn write(
    call: &RequestContext,
    target: &Target,
    modes: StatusModes,
    request: Request<Body>,
    hold: ByteCharge,
) -> Result<Response<Body>, Failure> {
    if request.method() == Method::PUT {
        let object = parse_with_status(target, body::read(request, hold).await?)?;
        let response = apply(call, target, apply_item(object, modes.update), "", "status").await?;
        return write_response(call, target, response, StatusCode::OK);
    }
    let change = Patch::read(request, hold).await?;
    let how = match change.patch_type {
        PatchType::Patch(how) => how,
        PatchType::Apply => patch::PatchType::Strategic,
    };
    patch_with_retry(call, target, modes.patch, "status", |live| {
        let patched = patch::apply_to_json(response::object(live), Some(target.kind), &change.value, how);
        let patched = patched.map_err(|cause| failure::invalid(format!("the patch: {cause}")))?;
        Ok((parse_with_status(target, patched)?, Vec::new()))
    })
    .await
}

fn parse_with_status(target: &Target, whole: Value) -> Result<Object, Failure> {
    let status = whole["status"].clone();
    let mut whole = normalize_body(target, whole)?;
    whole["status"] = status;
    Ok(parse_normalized(target, &whole)?.object)
}
