//! Evaluates a Gateway: its class, its address, and the conflicts and certificates of its listeners.

use std::sync::Arc;

use model::kinds::ingress::{PORTS, SHARE_HOSTS, TLS_SECRET};
use proto::node::v1::{GatewayListener, GatewayView};
use proto::v1::Secret;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::graph::inputs::{Endpoint, Precedence, Reader};
use crate::id::{Id, Name};
use crate::ownership::lists_namespace;
use crate::parse::Reference;
use crate::parse::gateway::{AddressRequest, Gateway, Listener};
use crate::service::{self, OwnAddress};
use crate::{Problem, hostname};

/// A Gateway of the built-in controller.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ResolvedGateway {
    pub(crate) name: Name,
    pub(crate) spec: Arc<Gateway>,
    /// Why the whole Gateway is not accepted.
    pub(crate) problem: Option<Problem>,
    /// `None`: the Gateway uses the shared addresses.
    pub(crate) own_address: Option<OwnAddress>,
    /// In the order of the spec.
    pub(crate) listeners: Vec<ListenerState>,
    /// The namespaces whose Gateways may take hostnames that this Gateway covers, separated by commas.
    pub(crate) shared_with: String,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ListenerState {
    /// Why the listener is not accepted.
    pub(crate) problem: Option<Problem>,
    /// The problem is a conflict with another listener.
    pub(crate) is_conflicted: bool,
    /// The first certificate that cannot be used.
    pub(crate) certificate_problem: Option<Problem>,
    /// The Secrets that the Gateway may refer to. They include missing ones, which an issuer may still create.
    certificates: Vec<Name>,
}

impl ResolvedGateway {
    /// Returns `None` for a Gateway of another controller.
    pub(crate) fn evaluate(name: &Name, spec: &Arc<Gateway>, reader: &mut Reader) -> Option<Self> {
        let class = reader.class(&spec.class)?;
        let class_problem = class.problem.as_ref().map(|problem| {
            let message = format!("GatewayClass {} is not accepted: {}", spec.class, problem.message);
            Problem::new("InvalidParameters", message)
        });
        let pool = spec.pool.as_ref().or(class.pool.as_ref());
        let problem = spec.problem.clone().or(class_problem);
        // A Gateway with a problem may have lost its address request, and keeps the address that it has.
        let is_own = pool.is_some() || spec.address != AddressRequest::None;
        let own_address = (is_own || problem.is_some()).then(|| OwnAddress::read(name, spec, pool, reader));
        let namespace = reader.namespace(&name.namespace);
        let of_namespace = namespace.and_then(|meta| meta.annotations.get(SHARE_HOSTS));
        let mut gateway = Self {
            name: name.clone(),
            spec: spec.clone(),
            problem,
            own_address,
            listeners: Vec::new(),
            shared_with: format!("{},{}", spec.shared_with, of_namespace.map_or("", String::as_str)),
        };
        gateway.problem = gateway.problem.take().or_else(|| service::validate(&gateway));
        let listeners = spec.listeners.iter();
        gateway.listeners = listeners
            .map(|it| gateway.evaluate_listener(it, reader))
            .collect();
        Some(gateway)
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.own_address.is_none()
    }

    /// Returns each listener, and whether it is accepted.
    pub(crate) fn listeners(&self) -> impl Iterator<Item = (&Listener, bool)> {
        let states = self.listeners.iter();
        let accepted = states.map(|state| self.problem.is_none() && state.problem.is_none());
        self.spec.listeners.iter().zip(accepted)
    }

    /// Returns everything that the evaluation of a route may read.
    pub(crate) fn attachment_view(&self) -> (bool, Vec<(&Listener, bool)>) {
        (self.is_shared(), self.listeners().collect())
    }

    /// Returns the endpoints that the Gateway serves at the shared addresses.
    pub(crate) fn claims(&self) -> Vec<(Endpoint, Precedence)> {
        let served = self
            .listeners()
            .filter(|(_, is_accepted)| *is_accepted && self.is_shared());
        let claims = served.map(|(it, _)| ((it.port, it.hostname.clone()), self.precedence()));
        claims.collect()
    }

    /// Returns `None` while the Gateway waits for its own address. A Gateway with an address is sent even without listeners, so that
    /// nodes serve nothing else there.
    pub(crate) fn view(&self) -> Option<GatewayView> {
        let address = match &self.own_address {
            Some(own) => own.allocated.clone()?,
            None => String::new(),
        };
        let listeners = self.listeners().zip(&self.listeners);
        let accepted = listeners.filter(|((_, is_accepted), _)| *is_accepted);
        let listeners = accepted.map(|((listener, _), state)| GatewayListener {
            name: listener.name.clone(),
            protocol: listener.protocol.clone(),
            port: listener.port,
            hostname: listener.hostname.clone(),
            certificates: state.certificates.iter().map(Name::to_string).collect(),
        });
        let view = GatewayView {
            namespace: self.name.namespace.clone(),
            name: self.name.name.clone(),
            address,
            listeners: listeners.collect(),
        };
        (!view.listeners.is_empty() || !self.is_shared()).then_some(view)
    }

    fn precedence(&self) -> Precedence {
        (self.spec.created, self.name.clone())
    }

    fn evaluate_listener(&self, listener: &Listener, reader: &mut Reader) -> ListenerState {
        let mut state = ListenerState {
            problem: listener.problem.clone().or_else(|| self.port_problem(listener)),
            ..ListenerState::default()
        };
        if state.problem.is_none() {
            let own = self.conflict_within(listener);
            state.problem = own.or_else(|| self.conflict_with_older_gateway(listener, reader));
            state.is_conflicted = state.problem.is_some();
        }
        if listener.protocol == "HTTPS" && listener.problem.is_none() && listener.certificates.is_empty() {
            state.certificate_problem = Some(invalid_certificate("tls.certificateRefs is empty".to_owned()));
        }
        for reference in &listener.certificates {
            let checked = self.check_reference(reference, reader).and_then(|()| {
                state.certificates.push(reference.name.clone());
                check_secret(&reference.name, reader.secret(&reference.name))
            });
            state.certificate_problem = state.certificate_problem.or(checked.err());
        }
        state
    }

    fn port_problem(&self, listener: &Listener) -> Option<Problem> {
        let port = u32::from(PORTS[usize::from(listener.uses_tls())]);
        (self.is_shared() && listener.port != port).then(|| {
            let message = format!(
                "the shared ingress addresses serve {} only on port {port}; for port {}, {OWN_ADDRESS_HINT}",
                listener.protocol, listener.port
            );
            Problem::new("PortUnavailable", message)
        })
    }

    /// Listeners of one Gateway that are not distinct are all rejected (`GatewaySpec.listeners`, "Handling indistinct Listeners").
    fn conflict_within(&self, listener: &Listener) -> Option<Problem> {
        let others = self.spec.listeners.iter();
        let mut rivals = others.filter(|other| other.name != listener.name && other.port == listener.port);
        let rival = rivals.find(|other| {
            let is_indistinct =
                other.uses_tls() != listener.uses_tls() || other.hostname == listener.hostname;
            is_indistinct && other.problem.is_none() && self.port_problem(other).is_none()
        })?;
        let (reason, clash) = match rival.protocol == listener.protocol {
            true => ("HostnameConflict", "the same hostname".to_owned()),
            false => ("ProtocolConflict", format!("the protocol {}", rival.protocol)),
        };
        let message = format!("listener {} uses port {} with {clash}", rival.name, rival.port);
        Some(Problem::new(reason, message))
    }

    /// At the shared addresses, the most specific listener receives a request. A newer listener could therefore take requests from an
    /// older one that covers its hostname, which needs the consent of that listener's namespace. A hostname is protected on both ports,
    /// because port 80 is enough to obtain a certificate for it.
    fn conflict_with_older_gateway(&self, listener: &Listener, reader: &mut Reader) -> Option<Problem> {
        let patterns = self.is_shared().then(|| hostname::covering(&listener.hostname))?;
        let mut endpoints = patterns
            .iter()
            .flat_map(|it| PORTS.map(|port| (u32::from(port), it)));
        let (own, namespace) = (self.precedence(), &self.name.namespace);
        let message = endpoints.find_map(|(port, pattern)| {
            let holder = reader.older_claim((port, pattern.clone()), &own)?;
            let is_guest = lists_namespace(&holder.shared_with, namespace);
            let remedy = match port == listener.port && *pattern == listener.hostname {
                true => "attach the routes to that Gateway".to_owned(),
                false if is_guest || holder.name.namespace == *namespace => return None,
                false => format!("annotate that Gateway with {SHARE_HOSTS}={namespace}"),
            };
            let hosts = if pattern.is_empty() { "all hosts" } else { pattern };
            Some(format!(
                "Gateway {} serves {hosts} on port {port} of the shared ingress addresses; {remedy}, or {OWN_ADDRESS_HINT}",
                holder.name
            ))
        })?;
        Some(Problem::new("HostnameConflict", message))
    }

    /// The grant is checked before the Secret is read, so the status reveals nothing about another namespace.
    fn check_reference(&self, reference: &Reference, reader: &mut Reader) -> Result<(), Problem> {
        let secret = &reference.name;
        if !reference.is("", "Secret") {
            let message = format!("{} {secret} is not a Secret of the core group", reference.kind);
            return Err(invalid_certificate(message));
        }
        match reader.permits(&Id::gateway(&self.name), "Secret", secret) {
            true => Ok(()),
            false => Err(Problem::not_permitted(&Id::gateway(&self.name), "Secret", secret)),
        }
    }
}

const OWN_ADDRESS_HINT: &str =
    "give this Gateway its own address with the annotation bulkhead.io/address-pool";

fn invalid_certificate(message: String) -> Problem {
    Problem::new("InvalidCertificateRef", message)
}

/// Checks the format of a Secret. `ctl why` also checks that the key fits the certificate.
fn check_secret(name: &Name, secret: Option<&Secret>) -> Result<(), Problem> {
    let problem = |text: &str| Err(invalid_certificate(format!("Secret {name} {text}")));
    let Some(secret) = secret else {
        return problem("does not exist");
    };
    let data = |key: &str| secret.data.get(key).map_or(&[][..], Vec::as_slice);
    if secret.r#type != TLS_SECRET {
        return problem(&format!("must be of type {TLS_SECRET}"));
    }
    if CertificateDer::from_pem_slice(data("tls.crt")).is_err() {
        return problem("has no PEM certificate in tls.crt");
    }
    match PrivateKeyDer::from_pem_slice(data("tls.key")) {
        Ok(_) => Ok(()),
        Err(_) => problem("has no PEM private key in tls.key"),
    }
}
