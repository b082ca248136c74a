//! Writes to the `status` subresource of built-in kinds. The whole object is sent to the gRPC API, which decides what the write may change.

use http::{Method, Request, Response};
use rpc::apply_mode::ApplyMode;
use tonic::body::Body;

use crate::ByteCharge;
use crate::body::{self, Patch};
use crate::context::RequestContext;
use crate::failure::Failure;
use crate::path::Target;
use crate::write::{patch, replace};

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
    match request.method() == Method::PUT {
        true => replace(call, target, body::read(request, hold).await?, modes.update).await,
        false => patch(call, target, Patch::read(request, hold).await?, modes.patch).await,
    }
}
