//! Finds the pods behind a route. No address is read from any object: a backend is a pod's UID, its node and a port.

use model::Kind;
use model::kinds::endpoint_slice::{self, SERVICE_NAME_LABEL};
use model::kinds::service::{EXTERNAL_NAME, pod_port};
use proto::v1::{EndpointSlice, Endpoints, ObjectReference, PodSpec, Service, ServicePort, ServiceSpec};
use state::State;
use state::key::ObjectKey;
use state::record::PodRecord;

use super::{Port, Route, TunnelError};

/// The port of a pod that declares none, as in Kubernetes (pkg/registry/core/pod/strategy.go, `ResourceLocation`).
const DEFAULT_POD_PORT: u16 = 80;

/// A port of one pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Backend {
    key: ObjectKey,
    pub(super) uid: String,
    pub(super) node: String,
    pub(super) port: u16,
}

impl std::fmt::Display for Backend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "pod {}/{}", self.key.namespace(), self.key.name())
    }
}

impl Backend {
    /// Returns the route to only this backend.
    pub(super) fn route(&self) -> Route {
        Route::Pod {
            namespace: self.key.namespace().to_owned(),
            name: self.key.name().to_owned(),
            port: Port::Number(self.port),
        }
    }

    /// Returns `None` for a pod that runs on no node, and for port 0, which stands for a port name that the pod lacks.
    fn new(key: &ObjectKey, pod: &PodRecord, port: u32) -> Option<Self> {
        let port = u16::try_from(port).ok().filter(|port| *port > 0)?;
        (pod.is_bound() && !pod.status.finished).then(|| Self {
            key: key.clone(),
            uid: pod.uid.to_string(),
            node: pod.node.to_string(),
            port,
        })
    }
}

/// Returns at least one backend. Successive values of `turn` start with different ones.
pub(super) fn find(state: &State, route: &Route, turn: usize) -> Result<Vec<Backend>, TunnelError> {
    match route {
        Route::Pod {
            namespace,
            name,
            port,
        } => Ok(vec![find_pod(state, namespace, name, port)?]),
        Route::Service {
            namespace,
            name,
            port,
        } => {
            let (spec, port) = find_service_port(state, namespace, name, port)?;
            let mut found = selected_backends(state, namespace, spec, port);
            found.extend(manual_backends(state, namespace, name, port));
            if found.is_empty() {
                return Err(TunnelError::NoEndpoints {
                    service: name.clone(),
                });
            }
            let first = turn % found.len();
            found.rotate_left(first);
            Ok(found)
        }
        Route::Host { .. } => Err(TunnelError::Invalid(format!("{route} is not in the cluster"))),
    }
}

/// Whether a pooled connection may be reused. For a pod that a selector matches, the cost does not depend on the number of pods.
pub(super) fn still_serves(state: &State, route: &Route, backend: &Backend) -> bool {
    match route {
        Route::Pod {
            namespace,
            name,
            port,
        } => find_pod(state, namespace, name, port).is_ok_and(|found| found == *backend),
        Route::Service {
            namespace,
            name,
            port,
        } => {
            let Ok((spec, port)) = find_service_port(state, namespace, name, port) else {
                return false;
            };
            let pod = pod_record(state, &backend.key).filter(|pod| pod.deleted.is_none());
            let selected = pod.and_then(|pod| selected_backend(&backend.key, pod, spec, port));
            selected.as_ref() == Some(backend)
                || manual_backends(state, namespace, name, port).contains(backend)
        }
        Route::Host { .. } => false,
    }
}

fn pod_record<'a>(state: &'a State, key: &ObjectKey) -> Option<&'a PodRecord> {
    Some(state.records().get(key)?.pod()?.as_ref())
}

fn find_pod(state: &State, namespace: &str, name: &str, port: &Port) -> Result<Backend, TunnelError> {
    let key = ObjectKey::new(Kind::Pod, namespace, name);
    let pod = pod_record(state, &key).ok_or_else(|| TunnelError::NotFound {
        resource: "pods",
        name: name.to_owned(),
    })?;
    let containers = pod.template.spec().map_or(&[][..], |spec| &spec.containers);
    let mut declared = containers.iter().flat_map(|container| &container.ports);
    let number = match port {
        Port::Number(number) => i32::from(*number),
        Port::Name(wanted) if wanted.is_empty() => declared
            .next()
            .map_or(DEFAULT_POD_PORT.into(), |port| port.container_port),
        Port::Name(wanted) => match declared.find(|port| port.name == *wanted) {
            Some(port) => port.container_port,
            None => {
                return Err(TunnelError::Invalid(format!(
                    "pod {name} has no port named {wanted}"
                )));
            }
        },
    };
    Backend::new(&key, pod, number.unsigned_abs())
        .ok_or_else(|| TunnelError::Invalid(format!("pod {name} is not running on a node")))
}

fn find_service_port<'a>(
    state: &'a State,
    namespace: &str,
    name: &str,
    port: &Port,
) -> Result<(&'a ServiceSpec, &'a ServicePort), TunnelError> {
    let record = state
        .records()
        .get(&ObjectKey::new(Kind::Service, namespace, name));
    let spec = record.and_then(|record| record.typed::<Service>()?.spec.as_ref());
    let spec = spec.ok_or_else(|| TunnelError::NotFound {
        resource: "services",
        name: name.to_owned(),
    })?;
    if spec.r#type == EXTERNAL_NAME {
        return Err(TunnelError::Invalid(format!(
            "service {name} has type ExternalName, and the controller connects only to pods"
        )));
    }
    let mut ports = spec.ports.iter().filter(|port| port.protocol == "TCP");
    let (found, text) = match port {
        Port::Number(number) => (
            ports.find(|port| port.port == i32::from(*number)),
            number.to_string(),
        ),
        Port::Name(wanted) => (ports.find(|port| port.name == *wanted), format!("{wanted:?}")),
    };
    let found = found.ok_or_else(|| TunnelError::NoServicePort {
        service: name.to_owned(),
        port: text,
    })?;
    Ok((spec, found))
}

/// Returns the ready pods of a Service, or its terminating ones while none is ready (KEP-1669).
fn selected_backends(state: &State, namespace: &str, spec: &ServiceSpec, port: &ServicePort) -> Vec<Backend> {
    let (mut ready, mut terminating) = (Vec::new(), Vec::new());
    for (key, record) in state.entries(Kind::Pod, Some(namespace), None) {
        let Some(pod) = record.pod() else { continue };
        match pod.deleted {
            None => ready.extend(selected_backend(key, pod, spec, port)),
            Some(_) => terminating.extend(selected_backend(key, pod, spec, port)),
        }
    }
    if ready.is_empty() { terminating } else { ready }
}

fn selected_backend(
    key: &ObjectKey,
    pod: &PodRecord,
    spec: &ServiceSpec,
    port: &ServicePort,
) -> Option<Backend> {
    if spec.selector.is_empty() || !(pod.status.ready || spec.publish_not_ready_addresses) {
        return None;
    }
    let labels = pod.labels(key);
    if !spec
        .selector
        .iter()
        .all(|(name, value)| labels.get(name) == Some(value))
    {
        return None;
    }
    let pod_spec: &PodSpec = pod.template.spec()?;
    Backend::new(key, pod, pod_port(port, pod_spec))
}

/// Returns the ready manual endpoints whose `targetRef` names a pod in the Service's namespace. Their addresses are ignored, because a
/// tenant can write any address there.
fn manual_backends(state: &State, namespace: &str, name: &str, port: &ServicePort) -> Vec<Backend> {
    let mut found = Vec::new();
    let mut add = |target: Option<&ObjectReference>, number: u32| {
        let is_local_pod = |target: &&ObjectReference| {
            target.kind == Kind::Pod.as_str()
                && (target.namespace.is_empty() || target.namespace == namespace)
        };
        if let Some(target) = target.filter(is_local_pod) {
            let key = ObjectKey::new(Kind::Pod, namespace, &target.name);
            found.extend(pod_record(state, &key).and_then(|pod| Backend::new(&key, pod, number)));
        }
    };
    let slices = state.entries(Kind::EndpointSlice, Some(namespace), None);
    for slice in slices.filter_map(|(_, record)| record.typed::<EndpointSlice>()) {
        let owner = slice
            .metadata
            .as_ref()
            .and_then(|meta| meta.labels.get(SERVICE_NAME_LABEL));
        if owner.is_none_or(|owner| owner != name) {
            continue;
        }
        let number = endpoint_slice::port_for_service_port(&slice.ports, &port.name, &port.protocol);
        for endpoint in &slice.endpoints {
            if endpoint_slice::ready_and_draining(endpoint).0 {
                add(endpoint.target_ref.as_ref(), number);
            }
        }
    }
    let endpoints = state
        .records()
        .get(&ObjectKey::new(Kind::Endpoints, namespace, name));
    let endpoints = endpoints.and_then(|record| record.typed::<Endpoints>());
    for subset in endpoints.iter().flat_map(|endpoints| &endpoints.subsets) {
        let number = endpoint_slice::port_for_service_port(&subset.ports, &port.name, &port.protocol);
        for address in &subset.addresses {
            add(address.target_ref.as_ref(), number);
        }
    }
    found
}
