//! The settings of the built-in ingress controller, which are annotations of its IngressClass.

use std::collections::BTreeMap;

use proto::v1::{IngressClass, ObjectMeta};

use super::BUILTIN_NAME;
use crate::kinds::ingress::address_ranges::AddressRanges;
use crate::validate::Errors;

/// The addresses of the HTTP proxies whose `X-Forwarded-*` headers are trusted.
pub const TRUSTED_PROXIES: &str = "ingress.bulkhead.io/trusted-proxies";
/// The addresses of the load balancers that begin each connection with a PROXY protocol header.
pub const PROXY_PROTOCOL: &str = "ingress.bulkhead.io/proxy-protocol";
/// Whether the proxy logs each request.
pub const ACCESS_LOG: &str = "ingress.bulkhead.io/access-log";
/// Whether the backends of Ingresses receive request headers whose names have other characters than letters, digits and `-`.
pub const UNDERSCORES_IN_HEADERS: &str = "ingress.bulkhead.io/underscores-in-headers";
/// The prefix of all settings.
const PREFIX: &str = "ingress.bulkhead.io/";

/// The settings that apply to all Ingresses and Gateways.
///
/// The two lists are separate because a TCP load balancer passes on the `X-Forwarded-For` that the client wrote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProxySettings {
    /// See [`TRUSTED_PROXIES`].
    pub trusted_proxies: AddressRanges,
    /// See [`PROXY_PROTOCOL`].
    pub proxy_protocol: AddressRanges,
    /// See [`ACCESS_LOG`].
    pub access_log: bool,
    /// See [`UNDERSCORES_IN_HEADERS`].
    pub underscores_in_headers: bool,
}

impl ProxySettings {
    /// Parses the annotations of the built-in class. An invalid list, which validation rejects, contains no address.
    pub fn parse(annotations: &BTreeMap<String, String>) -> Self {
        let ranges = |key: &str| {
            let text = annotations.get(key);
            text.and_then(|text| text.parse().ok()).unwrap_or_default()
        };
        let is_set = |key: &str| annotations.get(key).is_some_and(|value| value == "true");
        Self {
            trusted_proxies: ranges(TRUSTED_PROXIES),
            proxy_protocol: ranges(PROXY_PROTOCOL),
            access_log: is_set(ACCESS_LOG),
            underscores_in_headers: is_set(UNDERSCORES_IN_HEADERS),
        }
    }
}

/// Whether a class has any setting.
fn has_settings(class: &IngressClass) -> bool {
    settings(class).next().is_some()
}

/// Returns the built-in class with only its identity and its settings, or `None` if nodes need nothing from `class`.
pub fn for_nodes(class: &IngressClass) -> Option<IngressClass> {
    let meta = class.metadata.as_ref()?;
    (meta.name == BUILTIN_NAME && has_settings(class)).then(|| IngressClass {
        metadata: Some(ObjectMeta {
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            annotations: settings(class)
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect(),
            ..ObjectMeta::default()
        }),
        ..IngressClass::default()
    })
}

/// Rejects settings on any class except the built-in one. The table of annotations validates their values.
pub(super) fn validate(errors: &mut Errors, class: &IngressClass) {
    if class
        .metadata
        .as_ref()
        .is_some_and(|meta| meta.name == BUILTIN_NAME)
    {
        return;
    }
    for (key, _) in settings(class) {
        let message = format!("all classes share one proxy: set it on the IngressClass {BUILTIN_NAME}");
        errors.add_forbidden(format!("metadata.annotations[{key}]"), message);
    }
}

pub(crate) fn validate_ranges(text: &str) -> Result<(), String> {
    text.parse::<AddressRanges>().map(drop).map_err(String::from)
}

fn settings(class: &IngressClass) -> impl Iterator<Item = (&String, &String)> {
    let annotations = class.metadata.iter().flat_map(|meta| &meta.annotations);
    annotations.filter(|(key, _)| key.starts_with(PREFIX))
}
