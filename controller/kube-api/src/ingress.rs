//! The `status` subresource of an Ingress, which a third-party ingress controller writes.

use http::{Method, Request, Response, StatusCode};
use model::patch;
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;
use serde_json::{Value, json};
use tonic::body::Body;

use crate::body::{self, Patch, PatchType};
use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::path::Target;
use crate::write::{apply, apply_item, normalize_body, parse_normalized, patch_with_retry, write_response};
use crate::{ByteCharge, response};

pub(crate) async fn write_status(
    call: &RequestContext,
    target: &Target,
    request: Request<Body>,
    hold: ByteCharge,
) -> Result<Response<Body>, Failure> {
    if request.method() == Method::PUT {
        let object = status_only(target, body::read(request, hold).await?)?;
        let response = apply(call, target, apply_item(object, ApplyMode::Status), "", "status").await?;
        return write_response(call, target, response, StatusCode::OK);
    }
    let change = Patch::read(request, hold).await?;
    let how = match change.patch_type {
        PatchType::Patch(how) => how,
        PatchType::Apply => patch::PatchType::Merge, // field ownership is not tracked for a status
    };
    patch_with_retry(call, target, ApplyMode::PatchStatus, "status", |live| {
        let patched = patch::apply_to_json(response::object(live), Some(target.kind), &change.value, how);
        let patched = patched.map_err(|cause| failure::invalid(format!("the patch: {cause}")))?;
        Ok((status_only(target, patched)?, Vec::new()))
    })
    .await
}

/// Builds the object for a status write. As in Kubernetes, only the identity and the resourceVersion of the rest of the object are used.
fn status_only(target: &Target, whole: Value) -> Result<Object, Failure> {
    let new_status = whole["status"].clone();
    let whole = normalize_body(target, whole)?;
    let meta = &whole["metadata"];
    let status = json!({
        "apiVersion": whole["apiVersion"], "kind": whole["kind"], "status": new_status,
        "metadata": {
            "name": target.name, "namespace": target.namespace, "uid": meta["uid"], "resourceVersion": meta["resourceVersion"],
        },
    });
    Ok(parse_normalized(target, &status)?.object)
}
