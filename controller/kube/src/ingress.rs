//! The `status` subresource of an Ingress, which a third-party ingress controller writes.

use http::{Method, Request, Response, StatusCode};
use model::{object, patch};
use rpc::apply_mode::ApplyMode;
use serde_json::{Value, json};
use tonic::body::Body;

use crate::body::{self, How, Patch};
use crate::call::Call;
use crate::failure::{self, Failure};
use crate::place::Target;
use crate::write::{ATTEMPTS_MAX, apply, fit, item, part_of, written};
use crate::{Held, list, shown};

pub(crate) async fn write_status(
    call: &Call,
    target: &Target,
    request: Request<Body>,
    hold: Held,
) -> Result<Response<Body>, Failure> {
    if request.method() == Method::PUT {
        return put(call, target, body::read(request, hold).await?, ApplyMode::Status).await;
    }
    let change = Patch::read(request, hold).await?;
    let how = match change.how {
        How::Patch(how) => how,
        How::Apply => patch::Patch::Merge, // nobody keeps books of who has said what of a status
    };
    let mut before = String::new();
    for _ in 0..ATTEMPTS_MAX {
        let live = list::get(call, target, false).await?;
        let version = object::meta(&live).resource_version.clone();
        let patched = patch::patched_json(shown::object(live), Some(target.kind), &change.value, how);
        let patched = patched.map_err(|cause| failure::invalid(format!("the patch: {cause}")))?;
        let is_final = patched["metadata"]["resourceVersion"] != version || before == version;
        match put(call, target, patched, ApplyMode::PatchStatus).await {
            Err(failure) if failure.code() == StatusCode::CONFLICT && !is_final => before = version,
            answer => return answer,
        }
    }
    Err(target.subject().modified())
}

/// Writes the status. As in Kubernetes, only the identity and the resourceVersion of the rest of the object are used.
async fn put(call: &Call, target: &Target, whole: Value, mode: ApplyMode) -> Result<Response<Body>, Failure> {
    let said = whole["status"].clone();
    let whole = fit(target, whole)?;
    let meta = &whole["metadata"];
    let status = json!({
        "apiVersion": whole["apiVersion"], "kind": whole["kind"], "status": said,
        "metadata": {
            "name": target.name, "namespace": target.namespace, "uid": meta["uid"], "resourceVersion": meta["resourceVersion"],
        },
    });
    let answer = apply(
        call,
        target,
        item(part_of(target, &status)?.object, mode),
        "",
        "status",
    )
    .await?;
    written(call, target, answer, StatusCode::OK)
}
