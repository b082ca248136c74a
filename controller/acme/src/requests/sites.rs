//! Reduces Ingresses, Gateways and routes to the hosts and the TLS Secrets that they use.

use std::collections::BTreeSet;

use model::kinds::acme::requested_issuer;
use model::kinds::ingress::certificates;
use model::{Kind, crd, object};
use proto::v1::{CustomObject, Ingress, Object, ObjectMeta};
use serde::Deserialize;
use state::State;
use state::record::Record;

/// The API of a site, in the order in which nodes prefer them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Api {
    Ingress,
    Gateway,
}

/// An Ingress, a Gateway or a route.
pub(super) struct Site<'a> {
    pub(super) api: Api,
    /// KIND/NAME.
    pub(super) name: String,
    pub(super) meta: &'a ObjectMeta,
    /// All hosts and wildcards.
    pub(super) hosts: BTreeSet<String>,
    /// The Secrets in the site's namespace, each with its hosts.
    pub(super) certificates: Vec<(String, Vec<String>)>,
    /// The namespaces of a route's Gateways, which terminate TLS for the route's hosts.
    pub(super) parent_namespaces: Vec<String>,
    /// The nodes serve the site, and it has the issuer annotation.
    pub(super) is_served: bool,
}

/// The fields of Gateways and routes that name hosts. The CRDs' schemas have validated them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Content {
    spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    listeners: Vec<Listener>,
    hostnames: Vec<String>,
    parent_refs: Vec<Reference>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Listener {
    hostname: Option<String>,
    protocol: String,
    tls: ListenerTls,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ListenerTls {
    certificate_refs: Vec<Reference>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Reference {
    kind: Option<String>,
    namespace: Option<String>,
    name: String,
}

/// Whether the stored name of a custom resource belongs to the Gateway API.
pub(crate) fn is_gateway_api(stored_name: &str) -> bool {
    let group = |definition| crd::split_plural_and_group(definition).1;
    group(crd::split_name(stored_name).0) == group(gateway::GATEWAYS)
}

/// Returns the sites of all classes, because a host has an owner whichever controller serves it.
pub(super) fn collect(state: &State) -> Vec<Site<'_>> {
    let ingresses = state.entries(Kind::Ingress, None, None);
    let ingresses = ingresses.filter_map(|(_, record)| from_ingress(state, record.typed()?));
    let custom = state.entries(Kind::CustomObject, None, None);
    let custom = custom.filter_map(|(key, record)| match record {
        Record::Whole(object) if is_gateway_api(key.name()) => from_gateway_api(state, object),
        _ => None,
    });
    ingresses.chain(custom).collect()
}

fn from_ingress<'a>(state: &State, ingress: &'a Ingress) -> Option<Site<'a>> {
    let (meta, spec) = (ingress.metadata.as_ref()?, ingress.spec.as_ref()?);
    let routed = spec.rules.iter().map(|rule| &rule.host);
    let hosts = routed.chain(spec.tls.iter().flat_map(|tls| &tls.hosts));
    let own = |(secret, hosts): (&str, Vec<&str>)| {
        (secret.to_owned(), hosts.into_iter().map(str::to_owned).collect())
    };
    Some(Site {
        api: Api::Ingress,
        name: format!("Ingress/{}", meta.name),
        meta,
        hosts: hosts.cloned().collect(),
        certificates: certificates(spec).map(own).collect(),
        parent_namespaces: Vec::new(),
        is_served: is_requesting(meta) && state.has_built_in_class(ingress),
    })
}

fn from_gateway_api<'a>(state: &State, stored: &'a Object) -> Option<Site<'a>> {
    let (custom, meta) = (object::of::<CustomObject>(stored)?, object::meta(stored));
    let Content { spec } = serde_json::from_str(&custom.spec.as_ref()?.text).ok()?;
    if !spec.hostnames.is_empty() && !is_accepted(custom) {
        return None;
    }
    let listening = spec
        .listeners
        .iter()
        .filter_map(|listener| listener.hostname.clone());
    let certificates = spec
        .listeners
        .iter()
        .filter_map(|listener| listener.certificate(&meta.namespace));
    Some(Site {
        api: Api::Gateway,
        // Only Gateways have certificates, and the name of another site is never shown.
        name: format!("Gateway/{}", crd::split_name(&meta.name).1),
        meta,
        hosts: listening.chain(spec.hostnames).collect(),
        certificates: certificates.collect(),
        parent_namespaces: spec
            .parent_refs
            .into_iter()
            .filter_map(|parent| parent.namespace)
            .collect(),
        is_served: is_requesting(meta) && state.is_built_in_gateway(stored),
    })
}

/// Whether a Gateway has accepted a route. Otherwise any namespace could claim a host with a route that attaches nowhere.
fn is_accepted(route: &CustomObject) -> bool {
    let status = route.status.as_ref().and_then(|status| status.value.as_ref());
    let status = status.map(crd::parse_json).unwrap_or_default();
    let parents = status["parents"].as_array().into_iter().flatten();
    let mut conditions = parents
        .filter_map(|parent| parent["conditions"].as_array())
        .flatten();
    conditions.any(|condition| condition["type"] == "Accepted" && condition["status"] == "True")
}

fn is_requesting(meta: &ObjectMeta) -> bool {
    requested_issuer(meta).is_some() && meta.deletion_timestamp.is_none()
}

impl Listener {
    /// Returns the first Secret of an HTTPS listener. A ReferenceGrant permits only reading, so a Secret of another namespace is skipped.
    fn certificate(&self, namespace: &str) -> Option<(String, Vec<String>)> {
        let secret = self
            .tls
            .certificate_refs
            .first()
            .filter(|_| self.protocol == "HTTPS")?;
        let is_own = secret.kind.as_ref().is_none_or(|kind| kind == "Secret")
            && secret.namespace.as_ref().is_none_or(|own| own == namespace);
        is_own.then(|| (secret.name.clone(), Vec::from_iter(self.hostname.clone())))
    }
}
