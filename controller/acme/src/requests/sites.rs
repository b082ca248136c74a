//! Reduces Ingresses and Gateways to the TLS Secrets that they use.

use model::kinds::acme::requested_issuer;
use model::kinds::ingress::certificates;
use model::{Kind, crd, object};
use proto::v1::{CustomObject, Ingress, Object, ObjectMeta};
use serde::Deserialize;
use state::State;
use state::record::Record;

/// An Ingress or a Gateway.
pub(super) struct Site<'a> {
    /// KIND/NAME.
    pub(super) name: String,
    pub(super) meta: &'a ObjectMeta,
    /// The Secrets in the site's namespace, each with its hosts.
    pub(super) certificates: Vec<(String, Vec<String>)>,
    /// The nodes serve the site, and it has the issuer annotation.
    pub(super) is_served: bool,
}

/// The fields of a Gateway that name certificates. The CRD's schema has validated them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Content {
    spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    listeners: Vec<Listener>,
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

/// Returns the sites of all classes, because a site of another class may leave a shared Secret to cert-manager.
pub(super) fn collect(state: &State) -> Vec<Site<'_>> {
    let ingresses = state.entries(Kind::Ingress, None, None);
    let ingresses = ingresses.filter_map(|(_, record)| from_ingress(state, record.typed()?));
    let custom = state.entries(Kind::CustomObject, None, None);
    let custom = custom.filter_map(|(key, record)| match record {
        Record::Whole(object) if crd::split_name(key.name()).0 == gateway::GATEWAYS => {
            from_gateway(state, object)
        }
        _ => None,
    });
    ingresses.chain(custom).collect()
}

fn from_ingress<'a>(state: &State, ingress: &'a Ingress) -> Option<Site<'a>> {
    let (meta, spec) = (ingress.metadata.as_ref()?, ingress.spec.as_ref()?);
    let own = |(secret, hosts): (&str, Vec<&str>)| {
        (secret.to_owned(), hosts.into_iter().map(str::to_owned).collect())
    };
    Some(Site {
        name: format!("Ingress/{}", meta.name),
        meta,
        certificates: certificates(spec).map(own).collect(),
        is_served: is_requesting(meta) && state.has_built_in_class(ingress),
    })
}

fn from_gateway<'a>(state: &State, stored: &'a Object) -> Option<Site<'a>> {
    let (custom, meta) = (object::of::<CustomObject>(stored)?, object::meta(stored));
    let Content { spec } = serde_json::from_str(&custom.spec.as_ref()?.text).ok()?;
    let certificates = spec
        .listeners
        .iter()
        .filter_map(|listener| listener.certificate(&meta.namespace));
    Some(Site {
        name: format!("Gateway/{}", crd::split_name(&meta.name).1),
        meta,
        certificates: certificates.collect(),
        is_served: is_requesting(meta) && state.is_built_in_gateway(stored),
    })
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
