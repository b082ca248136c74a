//! Gateways and their listeners, with the problems that do not depend on other objects.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use model::kinds::ingress::SHARE_HOSTS;
use model::object;
use model::selector::Labels;
use proto::v1::{LabelSelector, LabelSelectorRequirement, Object};

use super::Reference;
use super::field::Field;
use crate::id::{GROUP, Resource};
use crate::{POOL_ANNOTATION, Problem};

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Gateway {
    pub(crate) uid: String,
    pub(crate) created: i64,
    pub(crate) class: String,
    /// The address pool in its annotations.
    pub(crate) pool: Option<String>,
    /// The value of the annotation [`SHARE_HOSTS`].
    pub(crate) shared_with: String,
    pub(crate) address: AddressRequest,
    /// The labels and annotations for the Service that holds its address.
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
    pub(crate) listeners: Vec<Listener>,
    /// Why the whole Gateway is not accepted.
    pub(crate) problem: Option<Problem>,
}

/// The content of `spec.addresses`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum AddressRequest {
    #[default]
    None,
    /// An entry without a value.
    Any,
    Exact(Ipv4Addr),
    /// A valid request that cannot be met.
    Several,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Listener {
    pub(crate) name: String,
    pub(crate) port: u32,
    pub(crate) protocol: String,
    pub(crate) hostname: String,
    pub(crate) certificates: Vec<Reference>,
    pub(crate) namespaces: Namespaces,
    /// The kinds of routes that may attach.
    pub(crate) kinds: Vec<Resource>,
    /// A kind in `allowedRoutes` that does not fit the protocol.
    pub(crate) kind_problem: Option<Problem>,
    /// Why the listener is not accepted.
    pub(crate) problem: Option<Problem>,
}

/// The namespaces whose routes may attach to a listener.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Namespaces {
    #[default]
    Same,
    All,
    Selected(Labels),
}

impl Gateway {
    pub(crate) fn parse(object: &Object) -> Self {
        let (body, meta) = (super::body(object), object::meta(object));
        let mut gateway = Self {
            uid: meta.uid.clone(),
            created: super::created(object),
            pool: meta.annotations.get(POOL_ANNOTATION).cloned(),
            shared_with: meta.annotations.get(SHARE_HOSTS).cloned().unwrap_or_default(),
            ..Self::default()
        };
        gateway.problem = gateway.read_spec(&Field::spec(&body), &meta.namespace).err();
        gateway
    }

    fn read_spec(&mut self, spec: &Field, namespace: &str) -> Result<(), Problem> {
        let invalid = |problem: Problem| problem.with_reason("Invalid");
        self.class = spec.get("gatewayClassName").text().map_err(invalid)?.to_owned();
        self.listeners = listeners(&spec.get("listeners"), namespace).map_err(invalid)?;
        self.address = address(&spec.get("addresses")).map_err(|it| it.with_reason("UnsupportedAddress"))?;
        self.read_infrastructure(&spec.get("infrastructure"))
            .map_err(|problem| problem.with_reason("InvalidParameters"))?;
        let listener_sets = spec.get("allowedListeners").get("namespaces").get("from");
        listener_sets.choice(&["None"]).map_err(invalid)?;
        spec.get("defaultScope").choice(&["None"]).map_err(invalid)?;
        let known = [
            "addresses",
            "allowedListeners",
            "defaultScope",
            "gatewayClassName",
            "infrastructure",
            "listeners",
        ];
        spec.allow_only(&known).map_err(invalid)
    }

    fn read_infrastructure(&mut self, field: &Field) -> Result<(), Problem> {
        field.allow_only(&["labels", "annotations"])?;
        self.labels = field.get("labels").string_map()?;
        self.annotations = field.get("annotations").string_map()?;
        Ok(())
    }
}

fn address(field: &Field) -> Result<AddressRequest, Problem> {
    let entry = |entry: &Field| {
        entry.get("type").choice(&["IPAddress"])?;
        entry.allow_only(&["type", "value"])?;
        let value = entry.get("value");
        match value.text_or("")? {
            "" => Ok(AddressRequest::Any),
            text => match text.parse() {
                Ok(address) => Ok(AddressRequest::Exact(address)),
                Err(_) => Err(value.problem("must be an IPv4 address from an address pool")),
            },
        }
    };
    Ok(match field.list(&entry)?[..] {
        [] => AddressRequest::None,
        [request] => request,
        _ => AddressRequest::Several,
    })
}

fn listeners(field: &Field, namespace: &str) -> Result<Vec<Listener>, Problem> {
    let mut listeners: Vec<Listener> = Vec::new();
    for item in field.items()? {
        let listener = Listener::parse(&item, namespace)?;
        if listeners.iter().any(|other| other.name == listener.name) {
            return Err(item.get("name").problem("must be unique"));
        }
        listeners.push(listener);
    }
    match listeners.is_empty() {
        true => Err(field.problem("needs at least one listener")),
        false => Ok(listeners),
    }
}

impl Listener {
    fn parse(field: &Field, namespace: &str) -> Result<Self, Problem> {
        let name = field.get("name");
        name.check(model::name::validate_dns1123_subdomain(name.text()?))?;
        let mut listener = Self {
            name: name.text()?.to_owned(),
            port: field.get("port").port()?,
            protocol: field.get("protocol").text()?.to_owned(),
            ..Self::default()
        };
        listener.problem = listener.read_settings(field, namespace).err();
        Ok(listener)
    }

    /// Whether clients begin with a TLS handshake.
    pub(crate) fn uses_tls(&self) -> bool {
        self.protocol != "HTTP"
    }

    fn read_settings(&mut self, field: &Field, namespace: &str) -> Result<(), Problem> {
        let protocol = field.get("protocol").choice(&["HTTP", "HTTPS", "TLS"]);
        let protocol = protocol.map_err(|problem| problem.with_reason("UnsupportedProtocol"))?;
        field.allow_only(&["name", "port", "protocol", "hostname", "tls", "allowedRoutes"])?;
        self.hostname = field.get("hostname").hostname()?;
        let tls = field.get("tls");
        tls.allow_only(&["mode", "certificateRefs"])?;
        let possible: &[Resource] = match (protocol, tls.get("mode").text_or("Terminate")?) {
            ("HTTP", _) if tls.is_set() => return Err(tls.problem("needs the protocol HTTPS or TLS")),
            ("HTTP", _) | ("HTTPS", "Terminate") => &[Resource::HttpRoute, Resource::GrpcRoute],
            ("TLS", "Passthrough") => &[Resource::TlsRoute],
            _ => {
                let message =
                    "must be Terminate for the protocol HTTPS, and Passthrough for the protocol TLS";
                return Err(tls.get("mode").problem(message));
            }
        };
        if protocol == "HTTPS" {
            let reference = |item: &Field| Reference::parse(item, "", "Secret", namespace);
            self.certificates = tls.get("certificateRefs").list(&reference)?;
        }
        let allowed = field.get("allowedRoutes");
        allowed.allow_only(&["namespaces", "kinds"])?;
        self.namespaces = namespaces(&allowed.get("namespaces"))?;
        self.read_kinds(&allowed.get("kinds"), possible)
    }

    fn read_kinds(&mut self, field: &Field, possible: &[Resource]) -> Result<(), Problem> {
        let items = field.items()?;
        if items.is_empty() {
            self.kinds = possible.to_vec();
        }
        for item in items {
            let (group, kind) = (item.get("group").text_or(GROUP)?, item.get("kind").text()?);
            match Resource::from_kind(kind).filter(|kind| group == GROUP && possible.contains(kind)) {
                Some(resource) if self.kinds.contains(&resource) => {}
                Some(resource) => self.kinds.push(resource),
                None => {
                    let message = format!(
                        "{kind}.{group} is not supported with the protocol {}",
                        self.protocol
                    );
                    self.kind_problem = Some(item.problem(message).with_reason("InvalidRouteKinds"));
                }
            }
        }
        Ok(())
    }
}

fn namespaces(field: &Field) -> Result<Namespaces, Problem> {
    field.allow_only(&["from", "selector"])?;
    match field.get("from").choice(&["Same", "All", "Selector"])? {
        "Same" => Ok(Namespaces::Same),
        "All" => Ok(Namespaces::All),
        _ => selector(&field.get("selector")).map(Namespaces::Selected),
    }
}

fn selector(field: &Field) -> Result<Labels, Problem> {
    if !field.is_set() {
        return Err(field.problem("is required with `from: Selector`"));
    }
    field.allow_only(&["matchLabels", "matchExpressions"])?;
    let requirement = |item: &Field| {
        Ok(LabelSelectorRequirement {
            key: item.get("key").text()?.to_owned(),
            operator: item.get("operator").text()?.to_owned(),
            values: item
                .get("values")
                .list(&|value| value.text().map(str::to_owned))?,
        })
    };
    let selector = LabelSelector {
        match_labels: field.get("matchLabels").string_map()?,
        match_expressions: field.get("matchExpressions").list(&requirement)?,
    };
    Labels::from_selector(&selector).map_err(|error| field.problem(error))
}
