//! The subresources of built-in kinds, such as `scale`, `log` and `eviction`: their table and their handlers.

pub(crate) mod binding;
mod status;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{Method, Request, Response, StatusCode};
use http_body_util::StreamBody;
use hyper::body::Frame;
use model::{Kind, object, patch};
use proto::Timestamp;
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;
use rpc::v1::{CreateServiceAccountTokenRequest, LogsRequest, PodRef, ScaleRequest};
use serde_json::{Value, json};
use tonic::Code;
use tonic::body::Body;

use crate::body::{self, Patch, PatchType};
use crate::context::RequestContext;
use crate::delete::{self, DeleteOptions};
use crate::failure::{self, Failure};
use crate::path::Target;
use crate::response::ResponseFormat;
use crate::review::audiences;
use crate::streaming::{exec, port_forward};
use crate::{ByteCharge, crd, list, response, scale, write};

/// The response for a followed log begins after this time, even if the container has written nothing.
const FIRST_LOG_CHUNK_TIMEOUT: Duration = Duration::from_secs(1);

/// Group, version and kind.
pub(crate) type GroupVersionKind = (&'static str, &'static str, &'static str);

/// A subresource.
#[derive(Debug)]
pub(crate) struct Subresource {
    pub(crate) name: &'static str,
    /// Selects the kinds that have this subresource.
    pub(crate) applies_to: fn(Kind) -> bool,
    /// The type of its content. None: the object itself.
    pub(crate) content_type: Option<GroupVersionKind>,
    pub(crate) verbs: &'static [&'static str],
    handler: Handler,
}

#[derive(Clone, Copy, Debug)]
enum Handler {
    Status,
    Scale,
    Log,
    Exec,
    /// Changes the pod with this apply mode.
    Change(ApplyMode),
    Approval,
    Finalize,
    Attach,
    PortForward,
    /// Listed for discovery. `crate::proxy` serves these paths before they are parsed.
    Proxy,
    Eviction,
    Binding,
    Token,
}

impl PartialEq for Subresource {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

pub(crate) const SUBRESOURCES: &[Subresource] = &[
    Subresource {
        name: "status",
        applies_to: |kind| kind.user_writable() && kind.has_status(),
        content_type: None,
        verbs: &["get", "patch", "update"],
        handler: Handler::Status,
    },
    Subresource {
        name: "scale",
        applies_to: |kind| kind.user_writable() && kind.has_replicas(),
        content_type: Some(("autoscaling", "v1", "Scale")),
        verbs: &["get", "patch", "update"],
        handler: Handler::Scale,
    },
    Subresource {
        name: "approval",
        applies_to: |kind| kind == Kind::CertificateSigningRequest,
        content_type: None,
        verbs: &["get", "patch", "update"],
        handler: Handler::Approval,
    },
    Subresource {
        name: "finalize",
        applies_to: |kind| kind == Kind::Namespace,
        content_type: None,
        verbs: &["update"],
        handler: Handler::Finalize,
    },
    Subresource {
        name: "log",
        applies_to: |kind| kind == Kind::Pod,
        content_type: None,
        verbs: &["get"],
        handler: Handler::Log,
    },
    Subresource {
        name: "exec",
        applies_to: |kind| kind == Kind::Pod,
        content_type: Some(("", "v1", "PodExecOptions")),
        verbs: &["create", "get"],
        handler: Handler::Exec,
    },
    Subresource {
        name: "ephemeralcontainers",
        applies_to: |kind| kind == Kind::Pod,
        content_type: None,
        verbs: &["get", "patch", "update"],
        handler: Handler::Change(ApplyMode::Debug),
    },
    Subresource {
        name: "resize",
        applies_to: |kind| kind == Kind::Pod,
        content_type: None,
        verbs: &["get", "patch", "update"],
        handler: Handler::Change(ApplyMode::Resize),
    },
    Subresource {
        name: "attach",
        applies_to: |kind| kind == Kind::Pod,
        content_type: Some(("", "v1", "PodAttachOptions")),
        verbs: &["create", "get"],
        handler: Handler::Attach,
    },
    Subresource {
        name: "portforward",
        applies_to: |kind| kind == Kind::Pod,
        content_type: Some(("", "v1", "PodPortForwardOptions")),
        verbs: &["create", "get"],
        handler: Handler::PortForward,
    },
    Subresource {
        name: "binding",
        applies_to: |kind| kind == Kind::Pod,
        content_type: Some(("", "v1", "Binding")),
        verbs: &["create"],
        handler: Handler::Binding,
    },
    Subresource {
        name: "proxy",
        applies_to: |kind| kind == Kind::Pod,
        content_type: Some(("", "v1", "PodProxyOptions")),
        verbs: &["create", "delete", "get", "patch", "update"],
        handler: Handler::Proxy,
    },
    Subresource {
        name: "proxy",
        applies_to: |kind| kind == Kind::Service,
        content_type: Some(("", "v1", "ServiceProxyOptions")),
        verbs: &["create", "delete", "get", "patch", "update"],
        handler: Handler::Proxy,
    },
    Subresource {
        name: "proxy",
        applies_to: |kind| kind == Kind::Node,
        content_type: Some(("", "v1", "NodeProxyOptions")),
        verbs: &["get"],
        handler: Handler::Proxy,
    },
    // Without this group and version in discovery, `kubectl drain` deletes pods instead of evicting them.
    Subresource {
        name: "eviction",
        applies_to: |kind| kind == Kind::Pod,
        content_type: Some(("policy", "v1", "Eviction")),
        verbs: &["create"],
        handler: Handler::Eviction,
    },
    Subresource {
        name: "token",
        applies_to: |kind| kind == Kind::ServiceAccount,
        content_type: Some(("authentication.k8s.io", "v1", "TokenRequest")),
        verbs: &["create"],
        handler: Handler::Token,
    },
];

/// Returns a subresource by name, for custom resources, whose CRD enables it.
pub(crate) fn find_by_name(name: &str) -> Option<&'static Subresource> {
    SUBRESOURCES.iter().find(|subresource| subresource.name == name)
}

/// Returns a subresource by name if the kind has it.
pub(crate) fn find(kind: Kind, name: &str) -> Option<&'static Subresource> {
    SUBRESOURCES
        .iter()
        .find(|subresource| subresource.name == name && (subresource.applies_to)(kind))
}

pub(crate) async fn read(
    call: &Arc<RequestContext>,
    target: &Target,
    subresource: &Subresource,
    request: Request<Body>,
) -> Result<Response<Body>, Failure> {
    if let (Handler::Scale, Some(custom)) = (subresource.handler, &target.crd) {
        return crd::read_scale(call, target, custom).await;
    }
    match subresource.handler {
        Handler::Status | Handler::Approval | Handler::Change(_) => list::get_one(call, target).await,
        Handler::Scale => {
            let live = list::get(call, target, false).await?;
            let scale = scale_object(&live);
            let shown = match call.format {
                ResponseFormat::Table(_) => scale_table(
                    &scale,
                    &model::display::age::since(creation_time(&live), call.now()),
                ),
                _ => scale,
            };
            Ok(response::json(StatusCode::OK, &shown))
        }
        Handler::Log => crate::streaming::one_way::upgrade_log(request, serve_log(call, target).await?),
        Handler::Proxy => Err(failure::path_not_found()),
        Handler::Exec | Handler::Attach | Handler::PortForward => {
            start_stream(call, target, subresource, request).await
        }
        Handler::Binding | Handler::Eviction | Handler::Finalize | Handler::Token => {
            Err(failure::method_not_allowed(request.method()))
        }
    }
}

pub(crate) async fn write(
    call: &Arc<RequestContext>,
    target: &Target,
    subresource: &Subresource,
    request: Request<Body>,
    hold: ByteCharge,
) -> Result<Response<Body>, Failure> {
    let method = request.method().clone();
    if let Some(custom) = &target.crd
        && matches!(method, Method::PUT | Method::PATCH)
    {
        return match subresource.handler {
            Handler::Scale => crd::write_scale(call, target, custom, request, hold).await,
            _ => crd::write_status(call, target, request, hold).await,
        };
    }
    match (subresource.handler, &method) {
        (Handler::Status, &Method::PUT | &Method::PATCH) => {
            status::write(call, target, status::STATUS, request, hold).await
        }
        (Handler::Binding, &Method::POST) => {
            binding::create(call, target, &body::read(request, hold).await?).await
        }
        (Handler::Change(mode), &Method::PATCH) => {
            write::patch(call, target, Patch::read(request, hold).await?, mode).await
        }
        (Handler::Change(mode), &Method::PUT) => {
            write::replace(call, target, body::read(request, hold).await?, mode).await
        }
        (Handler::Approval, &Method::PATCH) => {
            let patch = Patch::read(request, hold).await?;
            write::patch(call, target, patch, ApplyMode::PatchApproval).await
        }
        (Handler::Approval, &Method::PUT) => {
            let body = body::read(request, hold).await?;
            write::replace(call, target, body, ApplyMode::Approval).await
        }
        (Handler::Finalize, &Method::PUT) => {
            // Parse without defaults, because defaulting would hide whether the client removed the finalizer `kubernetes`.
            let namespace = write::parse_unvalidated(target, body::read(request, hold).await?)?.object;
            let response = write::apply(
                call,
                target,
                write::apply_item(namespace, ApplyMode::Finalize),
                "",
                "finalize",
            )
            .await?;
            write::write_response(call, target, response, StatusCode::OK)
        }
        (Handler::Scale, &Method::PUT | &Method::PATCH) => write_scale(call, target, request, hold).await,
        (Handler::Eviction, &Method::POST) => {
            let eviction = body::read(request, hold).await?;
            let options = eviction
                .get("deleteOptions")
                .filter(|options| options.is_object());
            let options = DeleteOptions::read(call, options.cloned())?;
            delete::evict(call, target, &options).await?;
            Ok(delete::success_status(StatusCode::CREATED, json!({})))
        }
        (Handler::Token, &Method::POST) => {
            serve_token_request(call, target, &body::read(request, hold).await?).await
        }
        // kubectl uses POST for SPDY.
        (Handler::Exec | Handler::Attach | Handler::PortForward, &Method::POST) => {
            start_stream(call, target, subresource, request).await
        }
        _ => Err(failure::method_not_allowed(&method)),
    }
}

/// Starts a bidirectional stream: exec, attach or port forwarding.
async fn start_stream(
    call: &Arc<RequestContext>,
    target: &Target,
    subresource: &Subresource,
    request: Request<Body>,
) -> Result<Response<Body>, Failure> {
    match subresource.handler {
        Handler::PortForward => port_forward::serve_port_forward(call, target, request).await,
        does => exec::serve_exec(call, target, matches!(does, Handler::Attach), request).await,
    }
}

/// Builds the `Scale` object: the desired and current replicas, and the pod selector as a string.
fn scale_object(object: &Object) -> Value {
    let whole = response::object(object.clone());
    let replicas = |subresource: &str| whole[subresource]["replicas"].as_i64().unwrap_or_default();
    let selector = format_selector(&whole["spec"]["selector"]);
    scale::document(
        &whole["metadata"],
        replicas("spec"),
        replicas("status"),
        &selector,
    )
}

fn creation_time(object: &Object) -> Option<&Timestamp> {
    object::meta(object).creation_timestamp.as_ref()
}

/// Formats a `Scale` object as a table, for `kubectl get deployment web --subresource=scale`.
fn scale_table(scale: &Value, age: &str) -> Value {
    let columns = ["Name", "Desired", "Available", "Age"].map(|name| {
        let format = if name == "Name" { "name" } else { "" };
        json!({ "name": name, "type": "string", "format": format, "description": "", "priority": 0 })
    });
    let cells = [
        &scale["metadata"]["name"],
        &scale["spec"]["replicas"].as_i64().unwrap_or_default().into(),
        &scale["status"]["replicas"],
        &age.into(),
    ];
    json!({
        "kind": "Table", "apiVersion": response::META_API_VERSION, "metadata": {}, "columnDefinitions": columns,
        "rows": [{ "cells": cells, "object": response::partial_object_metadata(scale) }],
    })
}

/// Formats a label selector as in a query: `app=web,tier in (a,b)`.
fn format_selector(selector: &Value) -> String {
    let text = |value: &Value, name: &str| value[name].as_str().unwrap_or_default().to_owned();
    // For some kinds, the selector is a plain map of labels.
    let labels = selector.get("matchLabels").unwrap_or(selector).as_object();
    let labels = labels.into_iter().flatten();
    let labels = labels.filter_map(|(key, value)| Some(format!("{key}={}", value.as_str()?)));
    let expressions = selector["matchExpressions"].as_array().into_iter().flatten();
    let expressions = expressions.map(|expression| {
        let values = expression["values"].as_array().into_iter().flatten();
        let values: Vec<&str> = values.filter_map(Value::as_str).collect();
        let (key, values) = (text(expression, "key"), values.join(","));
        match expression["operator"].as_str() {
            Some("In") => format!("{key} in ({values})"),
            Some("NotIn") => format!("{key} notin ({values})"),
            Some("DoesNotExist") => format!("!{key}"),
            _ => key,
        }
    });
    labels.chain(expressions).collect::<Vec<_>>().join(",")
}

async fn write_scale(
    call: &RequestContext,
    target: &Target,
    request: Request<Body>,
    hold: ByteCharge,
) -> Result<Response<Body>, Failure> {
    let is_patch = *request.method() == Method::PATCH;
    let change = match is_patch {
        true => Patch::read(request, hold).await?,
        false => Patch {
            patch_type: PatchType::Patch(patch::PatchType::Merge),
            value: body::read(request, hold).await?,
        },
    };
    let (how, mode) = match change.patch_type {
        PatchType::Patch(how) => (how, ""),
        PatchType::Apply if write::apply_options(call)?.force => {
            (patch::PatchType::Merge, ApplyMode::Apply.as_str())
        }
        PatchType::Apply => (patch::PatchType::Merge, ApplyMode::ApplyWithoutForce.as_str()),
    };
    let live = list::get(call, target, false).await?;
    let before = scale_object(&live);
    let wanted = patch::apply_to_json(before.clone(), None, &change.value, how);
    let mut wanted = wanted.map_err(|cause| failure::bad_patch(&change.value, how, &cause))?;
    if !is_patch {
        // A PUT replaces the spec, so omitted replicas mean zero.
        wanted["spec"] = change.value["spec"].clone();
    }
    let version = &wanted["metadata"]["resourceVersion"];
    let named = version.as_str().is_some_and(|version| !version.is_empty());
    if named && *version != before["metadata"]["resourceVersion"] {
        return Err(target.subject().modified_conflict());
    }
    let request = ScaleRequest {
        key: Some(target.key()),
        replicas: scale::desired_replicas(&wanted)?,
        current_replicas: Some(scale::desired_replicas(&before)?).filter(|_| named && !is_patch),
        manager: write::field_manager(call)?,
        mode: mode.to_owned(),
        dry_run: call.dry_run(std::iter::empty())?,
    };
    let response = call.api().scale(call.grpc_request(request)).await;
    let object = response.map_err(|status| match status.code() {
        Code::Aborted if mode.is_empty() => target.subject().modified_conflict(),
        _ => target.subject().translate_error(status),
    })?;
    Ok(response::json(StatusCode::OK, &scale_object(object.get_ref())))
}

async fn serve_log(call: &RequestContext, target: &Target) -> Result<Response<Body>, Failure> {
    let query = &call.query;
    let since = match (query.number("sinceSeconds")?, query.text("sinceTime")) {
        (None, "") => None,
        (Some(seconds), "") => Some(call.now().saturating_sub_unsigned(seconds)),
        (None, time) => {
            let time = model::display::age::parse(time);
            Some(time.ok_or_else(|| {
                failure::bad_request("sinceTime must be a time such as 2026-01-31T10:00:00Z")
            })?)
        }
        (Some(_), _) => {
            return Err(failure::bad_request(
                "sinceSeconds and sinceTime exclude each other",
            ));
        }
    };
    let tail = query.number("tailLines")?.map(i32::try_from);
    let tail = tail
        .transpose()
        .map_err(|_| failure::bad_request("tailLines is too large"))?;
    let request = LogsRequest {
        pod: Some(PodRef {
            namespace: target.namespace.clone(),
            name: target.name.clone(),
            container: query.text("container").to_owned(),
        }),
        follow: query.flag("follow")?,
        previous: query.flag("previous")?,
        tail_lines: tail.unwrap_or(-1),
        since: since.map(|seconds| Timestamp { seconds, nanos: 0 }),
        timestamps: query.flag("timestamps")?,
        ..LogsRequest::default()
    };
    let limit = query.number("limitBytes")?;
    let limit = limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
    let follows = request.follow && !request.previous;
    let mut chunks = call.api().logs(call.grpc_request(request)).await?.into_inner();
    // An error from the node arrives as the first message. Wait for it, because a response that has begun can only be aborted.
    let first = tokio::select! {
        biased;
        first = chunks.message() => first.map_err(|status| match status.code() {
            Code::NotFound => failure::bad_request(status.message()), // the pod exists, so 404 would mislead
            _ => status.into(),
        })?,
        () = tokio::time::sleep(FIRST_LOG_CHUNK_TIMEOUT), if follows => None,
    };
    let chunks = stream::iter(first.map(Ok)).chain(chunks);
    let frames = stream::unfold((chunks, limit), |(mut chunks, left)| async move {
        if left == 0 {
            return None;
        }
        match chunks.next().await? {
            Ok(chunk) => {
                let mut data = Bytes::from(chunk.data);
                data.truncate(left);
                let left = left - data.len();
                Some((Ok(Frame::data(data)), (chunks, left)))
            }
            Err(status) => Some((Err(status), (chunks, 0))),
        }
    });
    let body = Body::new(StreamBody::new(Box::pin(frames)));
    Ok(response::with_body(StatusCode::OK, "text/plain", body))
}

/// Serves a TokenRequest for a ServiceAccount.
async fn serve_token_request(
    call: &RequestContext,
    target: &Target,
    request: &Value,
) -> Result<Response<Body>, Failure> {
    let spec = &request["spec"];
    let audiences = audiences(spec)?;
    let seconds = match &spec["expirationSeconds"] {
        Value::Null => Some(0),
        value => value.as_u64().map(|seconds| call.shorten_token_lifetime(seconds)),
    };
    let bound = &spec["boundObjectRef"];
    let text = |name: &str| bound[name].as_str().unwrap_or_default().to_owned();
    if bound.is_object() && text("kind") != "Pod" {
        return Err(failure::invalid(
            "spec.boundObjectRef.kind: a token can be bound only to a Pod",
        ));
    }
    let token_request = CreateServiceAccountTokenRequest {
        namespace: target.namespace.clone(),
        name: target.name.clone(),
        expiration_seconds: seconds
            .ok_or_else(|| failure::invalid("spec.expirationSeconds: must be a number"))?,
        bound_pod: text("name"),
        bound_pod_uid: text("uid"),
        audiences: audiences.clone(),
    };
    if call.dry_run(std::iter::empty())? {
        return Err(failure::bad_request("a TokenRequest does not support dryRun"));
    }
    let response = call
        .api()
        .create_service_account_token(call.grpc_request(token_request))
        .await;
    let response = response
        .map_err(|status| target.subject().translate_error(status))?
        .into_inner();
    let expires = response.expires.unwrap_or_default();
    let given = json!({
        "kind": "TokenRequest", "apiVersion": "authentication.k8s.io/v1",
        "metadata": { "name": target.name, "namespace": target.namespace, "creationTimestamp": null },
        "spec": {
            "audiences": audiences, "boundObjectRef": bound,
            "expirationSeconds": expires.seconds.saturating_sub(call.now()),
        },
        "status": { "token": response.token, "expirationTimestamp": model::display::age::format_timestamp(&expires) },
    });
    Ok(response::json(StatusCode::CREATED, &given))
}

#[cfg(test)]
mod tests {
    use model::selector::Labels;

    use super::*;

    #[test]
    fn formatted_selector_round_trips() {
        let selector = json!({
            "matchLabels": { "app": "web" },
            "matchExpressions": [
                { "key": "tier", "operator": "In", "values": ["a", "b"] },
                { "key": "old", "operator": "DoesNotExist" },
            ],
        });
        let text = format_selector(&selector);
        assert_eq!(text, "app=web,tier in (a,b),!old");
        assert_eq!(Labels::parse(&text).unwrap().to_string(), text);
        assert_eq!(format_selector(&json!({ "app": "web" })), "app=web");
        assert_eq!(format_selector(&Value::Null), "");
    }
}
