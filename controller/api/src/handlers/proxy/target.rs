//! The server that a proxy call names, and the permission that the call needs.

use http::{Method, Request};
use kube_api::proxy::headers;
use kube_api::request_info::{self, RequestInfo};
use model::{Kind, object};
use nodes::tunnel::{Port, Route};
use rpc::v1::ProxyStart;
use state::rbac::Access;
use tonic::Status;

use crate::parse_key;

pub(super) enum ProxyTarget {
    /// The `proxy` subresource of a pod or a Service.
    Workload {
        route: Route,
        name: String,
        is_https: bool,
    },
    /// The `proxy` subresource of a node.
    Node {
        name: String,
        port: Option<u16>,
    },
    Aggregated {
        group: String,
        version: String,
    },
}

impl ProxyTarget {
    /// Returns no permission for the discovery document of an aggregated API, which every user may read.
    pub(super) fn parse(start: &ProxyStart, request: &Request<()>) -> Result<(Self, Option<Access>), Status> {
        match Kind::from_name(&start.kind) {
            Some(kind @ (Kind::Pod | Kind::Service | Kind::Node)) => {
                parse_subresource(kind, start, request.method())
            }
            Some(Kind::ApiService) => parse_aggregated(request),
            _ => Err(Status::invalid_argument(
                "the kind of a proxy call must be Pod, Service, Node or APIService",
            )),
        }
    }

    /// Whether the request only reads, and so is not audited. Any request to a pod may have an effect there.
    pub(super) fn is_read_only(&self, request: &Request<()>) -> bool {
        matches!(self, Self::Aggregated { .. } | Self::Node { .. })
            && matches!(*request.method(), Method::GET | Method::HEAD)
            && !headers::is_upgrade(request.headers())
    }
}

/// Parses the name as Kubernetes does (apimachinery, pkg/util/net/port_split.go).
fn parse_subresource(
    kind: Kind,
    start: &ProxyStart,
    method: &Method,
) -> Result<(ProxyTarget, Option<Access>), Status> {
    let (scheme, name, port) = match Vec::from_iter(start.name.splitn(4, ':'))[..] {
        [name] => ("", name, ""),
        [name, port] => ("", name, port),
        [scheme @ ("" | "http" | "https"), name, port] => (scheme, name, port),
        _ => {
            return Err(Status::invalid_argument(
                "the target of a proxy must be NAME, NAME:PORT, http:NAME:PORT or https:NAME:PORT",
            ));
        }
    };
    let (_, key) = parse_key(Some(&object::make_key(kind, &start.namespace, name)))?;
    let port = match port.parse::<u16>() {
        Ok(number @ 1..) => Port::Number(number),
        _ if port.is_empty() => Port::Name(String::new()),
        _ if model::name::validate_dns1123_label(port).is_ok()
            && !port.bytes().all(|it| it.is_ascii_digit()) =>
        {
            Port::Name(port.to_owned())
        }
        _ => {
            return Err(Status::invalid_argument(
                "the port must be a number from 1 to 65535, or a port's name",
            ));
        }
    };
    // As in Kubernetes, `resourceNames` match the whole segment, so a rule can allow a single port.
    let access = Access::for_object(&request_info::verb_of(method), kind, &key.namespace, &start.name);
    let access = Some(access.subresource("proxy"));
    let (namespace, name) = (key.namespace, key.name);
    if kind == Kind::Node {
        let port = match port {
            Port::Number(number) => Some(number),
            Port::Name(name) if name.is_empty() => None,
            Port::Name(_) => return Err(Status::invalid_argument("the ports of a node have no names")),
        };
        return Ok((ProxyTarget::Node { name, port }, access));
    }
    let target = ProxyTarget::Workload {
        name: name.clone(),
        is_https: scheme == "https",
        route: match kind {
            Kind::Pod => Route::Pod {
                namespace,
                name,
                port,
            },
            _ => Route::Service {
                namespace,
                name,
                port,
            },
        },
    };
    Ok((target, access))
}

fn parse_aggregated(request: &Request<()>) -> Result<(ProxyTarget, Option<Access>), Status> {
    let info = RequestInfo::parse(request.method(), request.uri()).map_err(Status::invalid_argument)?;
    let is_discovery = info.resource.is_empty();
    if is_discovery && !matches!(*request.method(), Method::GET | Method::HEAD) {
        return Err(Status::permission_denied("a discovery document can only be read"));
    }
    let access = Access {
        verb: info.verb,
        group: info.group.clone(),
        resource: info.resource,
        namespace: info.namespace,
        name: info.name,
    };
    let target = ProxyTarget::Aggregated {
        group: info.group,
        version: info.version,
    };
    Ok((target, (!is_discovery).then_some(access)))
}
