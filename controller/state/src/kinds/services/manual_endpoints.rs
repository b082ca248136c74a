//! Manually managed endpoints of a Service: EndpointSlices labelled with its name, and the Endpoints object of its name.

use std::net::Ipv4Addr;

use imbl::OrdSet;
use model::kinds::endpoint_slice::{
    ALWAYS_ROUTE, BY_SELECTOR, FQDN, HEADLESS_LABEL, IPV6, MANAGED_BY, SERVICE_NAME_LABEL, SKIP_MIRROR,
    port_for_service_port,
};
use model::kinds::service::{EXTERNAL_NAME, has_cluster_ip};
use model::{Kind, object};
use proto::Feature;
use proto::v1::object::Object as Any;
use proto::v1::{Endpoint, EndpointAddress, EndpointConditions, EndpointPort, Endpoints, Object, Service};

use super::service_address_range;
use crate::key::ObjectKey;
use crate::record::Record;
use crate::store::State;

/// Endpoints with the same ports.
pub(crate) struct EndpointGroup {
    pub(crate) ports: Vec<EndpointPort>,
    pub(crate) endpoints: Vec<Endpoint>,
}

/// The manual endpoint objects of each Service. A clone shares all data with the original.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ManualEndpoints {
    by_service: OrdSet<(ObjectKey, ObjectKey)>,
}

impl ManualEndpoints {
    /// Updates the index after an object was created, changed or removed.
    pub(super) fn update(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        if !matches!(key.kind, Kind::EndpointSlice | Kind::Endpoints) {
            return;
        }
        let [old, new] = [old, new].map(|record| match record? {
            Record::Whole(object) => service_of(object),
            Record::Pod(_) => None,
        });
        if old == new {
            return;
        }
        if let Some(service) = old {
            self.by_service.remove(&(service, key.clone()));
        }
        if let Some(service) = new {
            self.by_service.insert((service, key.clone()));
        }
    }

    fn for_service<'a>(&'a self, service: &'a ObjectKey) -> impl Iterator<Item = &'a ObjectKey> {
        let first = (service.clone(), ObjectKey::new(Kind::Namespace, "", ""));
        let all = self.by_service.range(first..);
        all.take_while(move |(other, _)| other == service)
            .map(|(_, key)| key)
    }
}

/// Returns the Service that an EndpointSlice or an Endpoints object provides IPv4 addresses for.
pub fn service_of(object: &Object) -> Option<ObjectKey> {
    if matches!(&object.object, Some(Any::EndpointSlice(slice)) if [FQDN, IPV6].contains(&slice.address_type.as_str()))
    {
        return None;
    }
    let meta = object::meta(object);
    let name = match object::try_kind(object)? {
        Kind::EndpointSlice => meta.labels.get(SERVICE_NAME_LABEL)?,
        // The skip-mirror label means that the writer of the Endpoints object also maintains an EndpointSlice.
        Kind::Endpoints if meta.labels.get(SKIP_MIRROR).is_some_and(|skip| skip == "true") => return None,
        Kind::Endpoints => &meta.name,
        _ => return None,
    };
    Some(ObjectKey::new(Kind::Service, &meta.namespace, name))
}

/// Converts the subsets of an Endpoints object to the form of EndpointSlices.
pub(crate) fn endpoint_groups(endpoints: &Endpoints) -> impl Iterator<Item = EndpointGroup> {
    let endpoint = |address: &EndpointAddress, ready| Endpoint {
        addresses: vec![address.ip.clone()],
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            ..EndpointConditions::default()
        }),
        hostname: address.hostname.clone(),
        target_ref: address.target_ref.clone(),
        node_name: address.node_name.clone(),
        ..Endpoint::default()
    };
    endpoints.subsets.iter().map(move |subset| {
        let ready = subset.addresses.iter().map(|address| endpoint(address, true));
        let others = subset.not_ready_addresses.iter();
        let others = others.map(|address| endpoint(address, false));
        EndpointGroup {
            ports: subset.ports.clone(),
            endpoints: ready.chain(others).collect(),
        }
    })
}

/// Whether a Service has a selector.
fn has_selector(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|spec| !spec.selector.is_empty())
}

impl State {
    /// Whether a key names a Service whose Endpoints are generated from its selector.
    fn selects_pods(&self, key: &ObjectKey) -> bool {
        let spec = self
            .records
            .get(key)
            .and_then(|record| super::as_service(record)?.spec.as_ref());
        spec.is_some_and(|spec| !spec.selector.is_empty() && spec.r#type != EXTERNAL_NAME)
    }

    /// Returns the key of the Endpoints that a written object replaces with generated ones. In Kubernetes, the endpoints controller
    /// overwrites the object of the Service's name.
    pub(crate) fn superseded_endpoints(&self, written: &ObjectKey) -> Option<ObjectKey> {
        (written.kind == Kind::Service
            && self.supports(Feature::AnyCreationOrder)
            && self.selects_pods(written))
        .then(|| ObjectKey::new(Kind::Endpoints, written.namespace(), written.name()))
    }

    /// Whether a write of this object has no effect, because the Endpoints of its name are generated from a Service's selector.
    pub fn generates_endpoints(&self, written: &Object) -> bool {
        object::try_kind(written) == Some(Kind::Endpoints)
            && service_of(written)
                .and_then(|service| self.superseded_endpoints(&service))
                .is_some_and(|key| !self.records.contains_key(&key))
    }

    /// Returns the label because of which a Service ignores an EndpointSlice.
    pub(crate) fn excluding_label(&self, slice: &Object) -> Option<&'static str> {
        let meta = object::meta(slice);
        if !self.supports(Feature::IgnoredSlices)
            || meta
                .annotations
                .get(ALWAYS_ROUTE)
                .is_some_and(|value| value == "true")
        {
            return None;
        }
        let service = service_of(slice)?;
        let spec = super::as_service(self.records.get(&service)?)?.spec.as_ref()?;
        if meta.labels.contains_key(HEADLESS_LABEL) && has_cluster_ip(spec) {
            return Some(HEADLESS_LABEL);
        }
        // A slice of Kubernetes' own controller comes from a backup and has stale addresses. That controller would rewrite it.
        (meta.labels.get(MANAGED_BY)? == BY_SELECTOR && self.selects_pods(&service)).then_some(MANAGED_BY)
    }

    /// Returns the annotated slices that keep their traffic after the schema level has risen from `before`. Removing the label would last
    /// only until the next apply of the manifest.
    pub(crate) fn migrated_slices(&self, before: u32) -> Vec<(ObjectKey, Object)> {
        let slices = self.entries(Kind::EndpointSlice, None, None);
        let migrated = slices.filter_map(|(key, record)| {
            let Record::Whole(slice) = record else { return None };
            let mut slice = (!Feature::IgnoredSlices.is_in(before) && self.excluding_label(slice).is_some())
                .then(|| Object::clone(slice))?;
            object::meta_mut(&mut slice)
                .annotations
                .insert(ALWAYS_ROUTE.to_owned(), "true".to_owned());
            Some((key.clone(), slice))
        });
        migrated.collect()
    }

    /// Returns the manual endpoints of a Service. If it has a cluster IP, they exclude Service addresses, which validation accepts only
    /// before that Service exists.
    pub(crate) fn manual_endpoints(&self, service: &ObjectKey) -> Vec<EndpointGroup> {
        let mut all = Vec::new();
        for key in self.services().manual_endpoints.for_service(service) {
            let Some(Record::Whole(object)) = self.records.get(key) else {
                continue;
            };
            match &object.object {
                Some(Any::EndpointSlice(_)) if self.excluding_label(object).is_some() => {}
                Some(Any::EndpointSlice(slice)) => all.push(EndpointGroup {
                    ports: slice.ports.clone(),
                    endpoints: slice.endpoints.clone(),
                }),
                Some(Any::Endpoints(endpoints)) => all.extend(endpoint_groups(endpoints)),
                _ => {}
            }
        }
        if !all.is_empty()
            && self.translates_packets(service)
            && let Some(range) = self.settings().and_then(service_address_range)
        {
            let is_service = |text: &String| {
                text.parse::<Ipv4Addr>()
                    .is_ok_and(|it| range.contains(&u32::from(it)))
            };
            for group in &mut all {
                group
                    .endpoints
                    .retain(|it| !it.addresses.first().is_some_and(is_service));
            }
        }
        all
    }

    /// Whether a key names a Service with a cluster IP.
    fn translates_packets(&self, service: &ObjectKey) -> bool {
        let service = self.records.get(service).and_then(super::as_service);
        service
            .and_then(|it| it.spec.as_ref())
            .is_some_and(has_cluster_ip)
    }

    /// Whether a Service has manual endpoints for one of its ports, or any if it has no ports.
    pub fn has_manual_endpoints(&self, service: &Service) -> bool {
        let (Some(key), Some(spec)) = (super::service_key(service), &service.spec) else {
            return false;
        };
        let serves = |group: &EndpointGroup| {
            let mut ports = spec.ports.iter();
            spec.ports.is_empty()
                || ports.any(|port| port_for_service_port(&group.ports, &port.name, &port.protocol) > 0)
        };
        let groups = self.manual_endpoints(&key);
        groups
            .iter()
            .any(|group| !group.endpoints.is_empty() && serves(group))
    }

    /// Validates manual endpoints. Below `Feature::AnyCreationOrder`, it also rejects a selector on a Service that has an Endpoints object.
    pub(crate) fn manual_endpoints_error(&self, object: &Object) -> Option<String> {
        let service = |key: &ObjectKey| self.records.get(key).and_then(super::as_service);
        match &object.object {
            Some(Any::Endpoints(endpoints)) => {
                let key = service_of(object)?;
                if self.selects_pods(&key)
                    || (!self.supports(Feature::AnyCreationOrder) && service(&key).is_some_and(has_selector))
                {
                    return Some(format!(
                        "{key} selects pods, and its Endpoints follow from them: remove its selector, or write an EndpointSlice with the \
                         label {SERVICE_NAME_LABEL}"
                    ));
                }
                let addresses = endpoints.subsets.iter().flat_map(|subset| &subset.addresses);
                self.service_address_error(object, addresses.map(|address| address.ip.as_str()))
            }
            Some(Any::EndpointSlice(slice)) => {
                let addresses = slice.endpoints.iter().flat_map(|one| &one.addresses);
                self.service_address_error(object, addresses.map(String::as_str))
            }
            Some(Any::Service(written))
                if has_selector(written) && !self.supports(Feature::AnyCreationOrder) =>
            {
                let key = super::service_key(written)?;
                let endpoints = ObjectKey::new(Kind::Endpoints, key.namespace(), key.name());
                self.records.contains_key(&endpoints).then(|| {
                    format!(
                        "spec.selector: {endpoints} lists the endpoints of {key}: delete them, or remove the selector"
                    )
                })
            }
            _ => None,
        }
    }

    /// Rejects Service addresses as endpoints: a packet is translated only once, so it would be lost or loop.
    /// Only a Service with a cluster IP translates packets. Rook lists its monitors' Services for an optional headless Service.
    fn service_address_error<'a>(
        &self,
        object: &Object,
        mut written: impl Iterator<Item = &'a str>,
    ) -> Option<String> {
        if self.supports(Feature::AnyCreationOrder) && !self.translates_packets(&service_of(object)?) {
            return None;
        }
        let range = service_address_range(self.settings()?)?;
        let inside = written.find(|text| {
            let address = text.parse::<Ipv4Addr>();
            address.is_ok_and(|address| range.contains(&u32::from(address)))
        })?;
        Some(format!(
            "{inside} is in the Service CIDR ({}), and a Service cannot be an endpoint: use the addresses of its backends",
            self.settings()?.service_cidr
        ))
    }
}
