//! Warnings for an Ingress that requests automatic certificates and would not get them.

use model::Kind;
use model::kinds::acme::{ISSUER_ANNOTATION, cert_manager_annotation, check_host, requested_issuer};
use model::kinds::ingress::certificates;
use model::text::excerpt;
use proto::Feature;
use proto::v1::{Ingress, ObjectMeta};

use super::FieldWarning;
use crate::store::State;

pub(super) fn warnings(state: &State, meta: &ObjectMeta, ingress: &Ingress) -> Vec<FieldWarning> {
    let path = |key: &str| format!("metadata.annotations[{key}]");
    let is_misspelled = |key: &&String| key.starts_with("acme.bulkhead.io/") && *key != ISSUER_ANNOTATION;
    let misspelled = meta.annotations.keys().filter(is_misspelled);
    let unknown = misspelled.map(|key| {
        (
            path(key),
            format!("has no effect; did you mean `{ISSUER_ANNOTATION}`?"),
        )
    });
    let obstacle =
        requested_issuer(meta).and_then(|issuer| check_request(state, meta, ingress, issuer).err());
    let obstacle = obstacle.map(|cause| {
        (
            path(ISSUER_ANNOTATION),
            format!("no certificate is ordered: {cause}"),
        )
    });
    unknown.chain(obstacle).collect()
}

fn check_request(state: &State, meta: &ObjectMeta, ingress: &Ingress, issuer: &str) -> Result<(), String> {
    let requested: Vec<_> = ingress.spec.iter().flat_map(certificates).collect();
    if requested.is_empty() {
        return Err("spec.tls names no Secret to store it in".to_owned());
    }
    if let Some(annotation) = cert_manager_annotation(meta) {
        return Err(format!("the annotation {annotation} leaves that to cert-manager"));
    }
    requested
        .iter()
        .flat_map(|(_, hosts)| hosts)
        .try_for_each(|host| check_host(host))?;
    // Without a cluster, the classes and the issuers are unknown.
    if state.settings().is_none() {
        Ok(())
    } else if !state.supports(Feature::AutomaticHttps) {
        Err("not all controllers support automatic HTTPS yet; upgrade them".to_owned())
    } else if !state.has_built_in_class(ingress) {
        Err("the built-in ingress controller does not serve the Ingress".to_owned())
    } else if !state.has_record(Kind::AcmeIssuer, "", issuer) {
        Err(format!(
            "there is no AcmeIssuer `{}`; see `ctl create acmeissuer --help`",
            excerpt(issuer)
        ))
    } else {
        Ok(())
    }
}
