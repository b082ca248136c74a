//! Which Ingresses the built-in controller serves, and their conflicts over the ingress ports 80 and 443.

use std::collections::BTreeSet;

use model::kinds::ingress::nginx::NginxOptions;
use model::kinds::ingress::{CLASS_ANNOTATION, EXACT, PORTS, class_name, support};
use model::kinds::ingress_class::{CONTROLLER, EMULATED_CLASSES, is_default, is_served};
use model::kinds::service::uses_built_in_balancer;
use model::validate::FieldError;
use model::{InvalidValue, Kind, object};
use proto::Feature;
use proto::v1::object::Object as Any;
use proto::v1::{Ingress, IngressClass, Object, Service};

use crate::fields::quantity::HostPort;
use crate::key::ObjectKey;
use crate::kinds::hosts::HostOwners;
use crate::kinds::services::ServiceIndex;
use crate::record::millis;
use crate::store::State;

impl State {
    /// Whether the nodes route requests to the backends of an Ingress. The error is the reason why they do not.
    pub fn check_ingress_served(&self, ingress: &Ingress) -> Result<(), InvalidValue> {
        self.check_class(ingress)?;
        match support::unsupported_features(ingress).first() {
            Some(error) => Err(InvalidValue(format!("its paths return 503 because of {error}"))),
            None => Ok(()),
        }
    }

    /// Whether the class of an Ingress belongs to the built-in ingress controller.
    pub fn has_built_in_class(&self, ingress: &Ingress) -> bool {
        self.check_class(ingress).is_ok()
    }

    /// Lists the features of an Ingress that the built-in ingress controller would have to ignore. The list is empty for the class
    /// of another controller. An Ingress without a class counts as having the default class.
    pub fn unsupported_features(&self, object: &Object) -> Vec<FieldError> {
        let classed = self.with_default_ingress_class(object);
        let ingress = object::of::<Ingress>(classed.as_ref().unwrap_or(object));
        let ingress = ingress.filter(|ingress| self.has_built_in_class(ingress));
        let mut errors = ingress.map(support::unsupported_features).unwrap_or_default();
        if errors.is_empty() && ingress.is_some_and(support::needs_request_filters) {
            errors.extend(self.missing_upgrade_for_filters());
        }
        errors
    }

    /// Describes a path whose access restriction has no effect, because an older Ingress has the same path.
    pub fn shadowed_restriction(&self, owners: &HostOwners<'_>, ingress: &Ingress) -> Option<String> {
        NginxOptions::from_ingress(ingress).filter(|it| it.restricts_access() && it.canary.is_none())?;
        let (own, meta) = (
            BTreeSet::from_iter(matched_paths(ingress)),
            ingress.metadata.as_ref()?,
        );
        let age = (
            millis(meta.creation_timestamp.as_ref()),
            meta.namespace.as_str(),
            meta.name.as_str(),
        );
        let hosts = BTreeSet::from_iter(own.iter().map(|(host, ..)| *host));
        let neighbours = BTreeSet::from_iter(hosts.into_iter().flat_map(|host| owners.claimants(host)));
        neighbours.iter().find_map(|key| {
            let other = self.records.get(key)?.typed::<Ingress>()?;
            let (host, path, _) = matched_paths(other).find(|path| own.contains(path))?;
            let wins = (millis(other.metadata.as_ref()?.creation_timestamp.as_ref()), key.namespace(), key.name()) < age
                && self.has_built_in_class(other)
                && NginxOptions::from_ingress(other).is_none_or(|it| it.canary.is_none());
            wins.then(|| format!(
                "its access restriction has no effect on {host}{path}: an older Ingress in namespace {} has the same path; remove the path there",
                key.namespace()
            ))
        })
    }

    /// Names a controller or agent of an earlier version, because of which nodes would answer a filtered Ingress with 503.
    fn missing_upgrade_for_filters(&self) -> Option<FieldError> {
        let outdated = match !self.supports(Feature::IngressFilters) {
            true => "the controllers".to_owned(),
            false => format!(
                "the agent of node {}",
                self.nodes_below(Feature::IngressFilters.level()).first()?
            ),
        };
        let message = format!(
            "its ingress-nginx annotations or regular expression paths need schema level {}: upgrade {outdated} first",
            Feature::IngressFilters.level()
        );
        Some(FieldError::new("metadata.annotations", message))
    }

    fn check_class(&self, ingress: &Ingress) -> Result<(), String> {
        let name = class_name(ingress);
        if name.is_empty() {
            return Err(
                "it names no ingressClassName, and no class was the default when it was created".to_owned(),
            );
        }
        let key = ObjectKey::new(Kind::IngressClass, "", name);
        match self
            .records
            .get(&key)
            .and_then(|record| record.typed::<IngressClass>())
        {
            None if EMULATED_CLASSES.contains(&name) && self.supports(Feature::ThirdPartyIngressClasses) => {
                Ok(())
            }
            None => Err(format!("there is no IngressClass {name}")),
            Some(class) if is_served(class) => Ok(()),
            Some(class) => {
                let controller = class.spec.as_ref().map_or("", |spec| &spec.controller);
                Err(format!(
                    "the IngressClass {name} belongs to {controller}, and the built-in controller is {CONTROLLER}"
                ))
            }
        }
    }

    /// Returns an Ingress without a class with the default class filled in. Of several defaults the newest wins, as in Kubernetes.
    pub(crate) fn with_default_ingress_class(&self, object: &Object) -> Option<Object> {
        let ingress = object::of::<Ingress>(object).filter(|ingress| class_name(ingress).is_empty())?;
        let annotations = ingress.metadata.as_ref().map(|meta| &meta.annotations);
        if annotations.is_some_and(|annotations| annotations.contains_key(CLASS_ANNOTATION)) {
            return None; // the legacy annotation names a class
        }
        let classes = self.entries(Kind::IngressClass, None, None);
        let defaults = classes
            .filter_map(|(_, record)| record.typed::<IngressClass>())
            .filter(|class| is_default(class));
        let metas = defaults.filter_map(|class| class.metadata.as_ref());
        let newest = metas.max_by_key(|meta| millis(meta.creation_timestamp.as_ref()))?;
        let mut ingress = ingress.clone();
        ingress.spec.as_mut()?.ingress_class_name.clone_from(&newest.name);
        Some(object::from(ingress))
    }

    /// Returns the conflict over the ingress ports that an Ingress or a Service would cause.
    pub(crate) fn ingress_port_conflict(&self, object: &Object) -> Option<String> {
        match &object.object {
            Some(Any::Ingress(ingress)) if self.has_built_in_class(ingress) => {
                let holder = self.services().ingress_port_holder()?;
                Some(format!(
                    "Ingresses are reached at the ports 80 and 443 of the nodes, and {holder}"
                ))
            }
            Some(Any::Service(service))
                if uses_ingress_ports(service) && !self.may_wait_for_ports(service) =>
            {
                self.ingress_ports_in_use()
            }
            _ => None,
        }
    }

    /// Returns the conflict with an Ingress that a pod with these host ports would cause.
    pub fn host_port_ingress_conflict(&self, ports: &[HostPort]) -> Option<String> {
        match ServiceIndex::includes_ingress_port(ports) {
            true => self.ingress_ports_in_use(),
            false => None,
        }
    }

    /// Returns an Ingress or Gateway for which the nodes listen on the ingress ports.
    pub(crate) fn first_built_in_ingress(&self) -> Option<&ObjectKey> {
        let mut all = self.entries(Kind::Ingress, None, None);
        let ingress = all.find(|(_, record)| {
            let ingress = record.typed::<Ingress>();
            ingress.is_some_and(|ingress| self.has_built_in_class(ingress))
        });
        let gateway = || self.built_in_gateways().next().map(|(key, _)| key);
        ingress.map(|(key, _)| key).or_else(gateway)
    }

    fn ingress_ports_in_use(&self) -> Option<String> {
        let key = self.first_built_in_ingress()?;
        Some(format!(
            "the ports 80 and 443 of the nodes are taken by {}, and shared by all Ingresses",
            super::gateways::describe(key)
        ))
    }
}

/// Returns the host and the text of each path, and whether the path is exact.
pub(super) fn matched_paths(ingress: &Ingress) -> impl Iterator<Item = (&str, &str, bool)> {
    ingress.spec.iter().flat_map(|spec| &spec.rules).flat_map(|rule| {
        rule.http
            .iter()
            .flat_map(|http| &http.paths)
            .map(|path| match path.path_type == EXACT {
                true => (rule.host.as_str(), path.path.as_str(), true),
                false => (rule.host.as_str(), path.path.trim_end_matches('/'), false),
            })
    })
}

fn uses_ingress_ports(service: &Service) -> bool {
    let Some(spec) = &service.spec else { return false };
    let is_one = |port: i32| PORTS.iter().any(|own| i32::from(*own) == port);
    uses_built_in_balancer(spec)
        && spec
            .ports
            .iter()
            .any(|port| port.protocol == "TCP" && is_one(port.port))
}
