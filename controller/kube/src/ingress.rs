//! The `status` subresource of an Ingress, which a third-party ingress controller writes.

use http::{Method, Request, Response, StatusCode};
use model::patch;
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;
use serde_json::{Value, json};
use tonic::body::Body;

use crate::body::{self, How, Patch};
use crate::call::Call;
use crate::failure::{self, Failure};
use crate::place::Target;
use crate::write::{apply, fit, item, part_of, patch_with_retry, written};
use crate::{Held, shown};

pub(crate) async fn write_status(
    call: &Call,
    target: &Target,
    request: Request<Body>,
    hold: Held,
) -> Result<Response<Body>, Failure> {
    if request.method() == Method::PUT {
        let object = status_only(target, body::read(request, hold).await?)?;
        let response = apply(call, target, item(object, ApplyMode::Status), "", "status").await?;
        return written(call, target, response, StatusCode::OK);
    }
    let change = Patch::read(request, hold).await?;
    let how = match change.how {
        How::Patch(how) => how,
        How::Apply => patch::Patch::Merge, // field ownership is not tracked for a status
    };
    patch_with_retry(call, target, ApplyMode::PatchStatus, "status", |live| {
        let patched = patch::patched_json(shown::object(live), Some(target.kind), &change.value, how);
        let patched = patched.map_err(|cause| failure::invalid(format!("the patch: {cause}")))?;
        Ok((status_only(target, patched)?, Vec::new()))
    })
    .await
}

/// Builds the object for a status write. As in Kubernetes, only the identity and the resourceVersion of the rest of the object are used.
fn status_only(target: &Target, whole: Value) -> Result<Object, Failure> {
    let said = whole["status"].clone();
    let whole = fit(target, whole)?;
    let meta = &whole["metadata"];
    let status = json!({
        "apiVersion": whole["apiVersion"], "kind": whole["kind"], "status": said,
        "metadata": {
            "name": target.name, "namespace": target.namespace, "uid": meta["uid"], "resourceVersion": meta["resourceVersion"],
        },
    });
    Ok(part_of(target, &status)?.object)
}
