//! The LoadBalancer Service that holds a Gateway's own address. Its class makes the announcing node forward its ports to the proxy.

use std::collections::BTreeMap;

use model::kinds::ingress::PORTS;
use model::kinds::service::{INGRESS_CLASS, LOAD_BALANCER};
use model::{default, object};
use proto::v1::int_or_string::Value;
use proto::v1::{IntOrString, ObjectMeta, OwnerReference, Service, ServicePort, ServiceSpec};

use crate::graph::inputs::Reader;
use crate::id::{GROUP, Name};
use crate::listeners::ResolvedGateway;
use crate::parse::gateway::{AddressRequest, Gateway};
use crate::{Graph, POOL_ANNOTATION, Problem};

/// The label that names the Gateway of a generated object (Gateway API, GEP-1762).
const GATEWAY_LABEL: &str = "gateway.networking.k8s.io/gateway-name";
/// The part of the Gateway's name that the Service's name repeats. With the prefix and the suffix it fits in a DNS label.
const NAME_BYTES_MAX: usize = 40;
/// The part of the Gateway's uid that makes the Service's name unique.
const UID_BYTES: usize = 8;
const SEVERAL_ADDRESSES: &str = "spec.addresses: a Gateway can have only one address; remove the others";

/// The state of a Gateway's own address.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct OwnAddress {
    pool: Option<String>,
    /// The address, once the Service has one.
    pub(crate) allocated: Option<String>,
    /// Why clients cannot use the address yet.
    pub(crate) problem: Option<Problem>,
}

/// The desired state of a Gateway's Service.
#[derive(Clone, Debug, PartialEq)]
pub enum ServicePlan {
    /// The Gateway needs no Service.
    Absent,
    /// The Gateway is invalid. An existing Service stays, so that a mistake does not release the address.
    Unchanged,
    /// The Service, without a uid and a cluster IP.
    Present(Box<Service>),
}

impl OwnAddress {
    pub(crate) fn read(name: &Name, spec: &Gateway, pool: Option<&String>, reader: &mut Reader) -> Self {
        let service_name = Name::new(&name.namespace, &service_name(name, spec));
        let service = reader.service(&service_name).filter(|service| {
            let mut owners = service.metadata.iter().flat_map(|meta| &meta.owner_references);
            owners.any(|owner| owner.uid == spec.uid)
        });
        let status = service.and_then(|service| service.status.as_ref());
        // Clients cannot write the assignment, unlike `status.loadBalancer`.
        let assignment = status.and_then(|status| status.assignment.as_ref());
        let assignment = assignment.filter(|assignment| !assignment.address.is_empty());
        let mut conditions = status.into_iter().flat_map(|status| &status.conditions);
        let cause = conditions.find(|condition| condition.status == "False");
        let reason = match (spec.address, cause) {
            (AddressRequest::Exact(_), Some(_)) => "AddressNotUsable",
            _ => "AddressNotAssigned",
        };
        let message = match (service, cause) {
            (None, _) => format!("Service {service_name}, which holds the address, is not created yet"),
            (_, None) => format!("Service {service_name} waits for its address"),
            (_, Some(cause)) => format!("Service {service_name} waits for its address: {}", cause.message),
        };
        let is_verified = assignment.is_some_and(|assignment| assignment.verified);
        let problem = match spec.address {
            AddressRequest::Several => Some(Problem::new("AddressNotUsable", SEVERAL_ADDRESSES)),
            AddressRequest::Exact(wanted)
                if assignment.is_some_and(|it| it.address != wanted.to_string()) =>
            {
                let message = format!(
                    "{wanted} is not a free address of a pool, so the Gateway keeps its previous address"
                );
                Some(Problem::new("AddressNotUsable", message))
            }
            _ => (!is_verified).then(|| Problem::new(reason, message)),
        };
        Self {
            pool: pool.cloned(),
            allocated: assignment.map(|assignment| assignment.address.clone()),
            problem,
        }
    }
}

impl Graph {
    /// Returns the desired state of the Service that a Gateway owns.
    pub fn service_plan(&self, gateway: &Name) -> ServicePlan {
        let Some(gateway) = self.gateway(gateway) else {
            return ServicePlan::Absent;
        };
        match (&gateway.own_address, &gateway.problem) {
            (None, _) => ServicePlan::Absent,
            (Some(_), Some(_)) => ServicePlan::Unchanged,
            (Some(_), None) if gateway.spec.address == AddressRequest::Several => ServicePlan::Unchanged,
            (Some(own), None) => ServicePlan::Present(Box::new(service(gateway, own))),
        }
    }
}

/// Rejects labels and annotations that are invalid on a Service.
pub(crate) fn validate(gateway: &ResolvedGateway) -> Option<Problem> {
    let service = object::from(service(gateway, gateway.own_address.as_ref()?));
    let error = model::validate::object(&service).into_iter().next()?;
    let message = format!("the Service for the Gateway's address would be invalid: {error}");
    Some(Problem::new("InvalidParameters", message))
}

fn service_name(gateway: &Name, spec: &Gateway) -> String {
    let part = |text: &str, length: usize| -> String {
        let letters = text.chars().take(length);
        let letters = letters.map(|it| if it.is_ascii_alphanumeric() { it } else { '-' });
        letters.collect::<String>().trim_matches('-').to_ascii_lowercase()
    };
    format!(
        "gateway-{}-{}",
        part(&gateway.name, NAME_BYTES_MAX),
        part(&spec.uid, UID_BYTES)
    )
}

fn service(gateway: &ResolvedGateway, own: &OwnAddress) -> Service {
    let load_balancer_ip = match gateway.spec.address {
        AddressRequest::Exact(address) => address.to_string(),
        AddressRequest::Any | AddressRequest::None | AddressRequest::Several => String::new(),
    };
    let mut service = object::from(Service {
        metadata: Some(metadata(gateway, own)),
        spec: Some(ServiceSpec {
            r#type: LOAD_BALANCER.to_owned(),
            load_balancer_class: INGRESS_CLASS.to_owned(),
            load_balancer_ip,
            allocate_load_balancer_node_ports: Some(false),
            ports: ports(&gateway.spec),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    });
    default::apply_defaults(&mut service);
    object::into(service).unwrap_or_default()
}

fn metadata(gateway: &ResolvedGateway, own: &OwnAddress) -> ObjectMeta {
    let (name, spec) = (&gateway.name, &gateway.spec);
    let (mut labels, mut annotations) = (spec.labels.clone(), spec.annotations.clone());
    if name.name.len() <= model::name::LABEL_MAX {
        labels.insert(GATEWAY_LABEL.to_owned(), name.name.clone());
    }
    annotations.extend(own.pool.clone().map(|pool| (POOL_ANNOTATION.to_owned(), pool)));
    ObjectMeta {
        name: service_name(name, spec),
        namespace: name.namespace.clone(),
        labels,
        annotations,
        owner_references: vec![OwnerReference {
            api_version: format!("{GROUP}/v1"),
            kind: "Gateway".to_owned(),
            name: name.name.clone(),
            uid: spec.uid.clone(),
            controller: Some(true),
            block_owner_deletion: Some(true),
        }],
        ..ObjectMeta::default()
    }
}

/// Returns one port for each listener port. The target port selects the proxy's plain or TLS socket. Rejected listeners count too, because
/// a Service needs a port.
fn ports(gateway: &Gateway) -> Vec<ServicePort> {
    let mut listeners: Vec<_> = gateway.listeners.iter().collect();
    listeners.sort_by_key(|listener| listener.problem.is_none()); // a later entry replaces an earlier one
    let uses_tls: BTreeMap<u32, bool> = listeners.iter().map(|it| (it.port, it.uses_tls())).collect();
    let ports = uses_tls.into_iter().map(|(port, uses_tls)| ServicePort {
        name: format!("port-{port}"),
        port: port.cast_signed(),
        target_port: Some(IntOrString {
            value: Some(Value::Number(PORTS[usize::from(uses_tls)].into())),
        }),
        ..ServicePort::default()
    });
    ports.collect()
}
