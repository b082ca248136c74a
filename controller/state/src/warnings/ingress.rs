//! Warnings for Ingresses: no controller, no trusted certificate, or annotations without effect.

use model::kinds::ingress::nginx::NginxOptions;
use model::kinds::ingress::support::{Support, classify, effective_annotations};
use model::kinds::ingress::{class_name, is_served_by_third_party};
use model::{Kind, object};
use proto::v1::{Ingress, Object};

use super::FieldWarning;
use crate::HostOwners;
use crate::store::State;

/// The CRD that shows that cert-manager is installed.
const CERTIFICATES: &str = "certificates.cert-manager.io";

pub(super) fn warnings(state: &State, hosts: &HostOwners<'_>, applied: &Object) -> Vec<FieldWarning> {
    let Some(ingress) = object::of::<Ingress>(applied) else {
        return Vec::new();
    };
    let tls = ingress.spec.iter().flat_map(|spec| &spec.tls).enumerate();
    let open = tls.filter(|(_, tls)| tls.secret_name.is_empty());
    let mut found: Vec<FieldWarning> = open
        .map(|(index, _)| {
            let message = "names no Secret: clients get a certificate that no browser trusts, unless another Ingress has one \
                           for the host";
            (format!("spec.tls[{index}].secretName"), message.to_owned())
        })
        .collect();
    found.extend(super::acme::warnings(state, object::meta(applied), ingress));
    if state.has_built_in_class(ingress) {
        let (annotations, problems) = effective_annotations(ingress);
        found.extend(
            problems
                .into_iter()
                .map(|problem| (problem.path, problem.message)),
        );
        found.extend(
            annotations
                .iter()
                .filter_map(|(key, value)| annotation_warning(state, key, value)),
        );
        if NginxOptions::from_ingress(ingress).is_some_and(|it| it.canary.is_some() && it.restricts_access())
        {
            let message = "the source ranges and the authentication of a canary have no effect: those of the main Ingress apply";
            found.push(("metadata.annotations".to_owned(), message.to_owned()));
        }
        found.extend(
            state
                .shadowed_restriction(hosts, ingress)
                .map(|message| ("spec.rules".to_owned(), message)),
        );
        return found;
    }
    // Without a cluster, the existing classes are unknown. An Ingress without a class gets the cluster's default.
    let is_known = state.settings().is_some() && !class_name(ingress).is_empty();
    if let Err(why) = state.check_ingress_served(ingress)
        && is_known
        && !is_served_by_third_party(ingress)
    {
        let message = format!(
            "no ingress controller serves it: {why}; remove the field to use the built-in controller"
        );
        found.push(("spec.ingressClassName".to_owned(), message));
    }
    found
}

fn annotation_warning(state: &State, key: &str, value: &str) -> Option<FieldWarning> {
    let message = match classify(key, value) {
        Support::Accepted => return None,
        Support::NeedsCertManager if state.has_record(Kind::CustomResourceDefinition, "", CERTIFICATES) => {
            return None;
        }
        Support::NeedsCertManager => {
            "has no effect: cert-manager is not installed, so no certificate is issued; use the annotation acme.bulkhead.io/issuer instead"
        }
        Support::Ignored => "has no effect: the built-in ingress controller ignores it",
        Support::Unsupported(_) => "is not supported, so every path of the Ingress returns 503; remove it",
    };
    Some((format!("metadata.annotations[{key}]"), message.to_owned()))
}
