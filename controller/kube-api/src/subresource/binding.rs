//! The `binding` subresource of a pod, to which a scheduler posts its decision (Kubernetes, pkg/registry/core/pod/storage, `BindingREST`).

use std::collections::BTreeMap;

use http::{Response, StatusCode};
use model::Kind;
use proto::state::v1::Bind;
use rpc::v1::BindPodRequest;
use serde_json::{Value, json};
use tonic::body::Body;

use crate::context::RequestContext;
use crate::delete;
use crate::failure::{self, Failure};
use crate::path::Target;

/// Serves the older resource `bindings`, for which the body names the pod. It is authorized and admitted as `pods/binding`.
pub(crate) async fn create_in_namespace(
    call: &RequestContext,
    namespace: &str,
    binding: &Value,
) -> Result<Response<Body>, Failure> {
    let name = binding["metadata"]["name"]
        .as_str()
        .filter(|name| !name.is_empty());
    let name = name.ok_or_else(|| failure::invalid("metadata.name: Required value"))?;
    let pod = Target {
        kind: Kind::Pod,
        crd: None,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        subresource: super::find(Kind::Pod, "binding"),
        is_older_version: false,
    };
    create(call, &pod, binding).await
}

pub(super) async fn create(
    call: &RequestContext,
    target: &Target,
    binding: &Value,
) -> Result<Response<Body>, Failure> {
    let text = |pointer| {
        binding
            .pointer(pointer)
            .and_then(Value::as_str)
            .unwrap_or_default()
    };
    if !["", target.name.as_str()].contains(&text("/metadata/name")) {
        return Err(failure::bad_request(
            "name in URL does not match name in Binding object",
        ));
    }
    if !matches!(text("/target/kind"), "" | "Node") {
        return Err(failure::invalid(
            "target.kind: Unsupported value: a pod can be bound only to a Node",
        ));
    }
    if text("/target/name").is_empty() {
        return Err(failure::invalid("target.name: Required value"));
    }
    let annotations: Option<BTreeMap<String, String>> =
        serde_json::from_value(binding["metadata"]["annotations"].clone())
            .map_err(|cause| failure::bad_request(format!("metadata.annotations: {cause}")))?;
    let request = BindPodRequest {
        binding: Some(Bind {
            pod: Some(target.key()),
            uid: text("/metadata/uid").to_owned(),
            node: text("/target/name").to_owned(),
        }),
        annotations: annotations.unwrap_or_default(),
        dry_run: call.dry_run(std::iter::empty())?,
    };
    let response = call.api().bind_pod(call.grpc_request(request)).await;
    response.map_err(|status| target.subject().translate_error(status))?;
    Ok(delete::success_status(StatusCode::CREATED, json!({})))
}
