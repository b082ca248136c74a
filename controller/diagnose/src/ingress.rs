//! Diagnoses an Ingress: its class, the nodes that serve it, its backends and its certificates.

use model::kinds::ingress::{
    TLS_SECRET, backends, certificates, format_addresses, host_matches, is_served_by_third_party,
};
use model::kinds::service::EXTERNAL_NAME;
use model::{Kind, object};
use proto::v1::{Ingress, IngressServiceBackend, Secret, Service, ServicePort};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;
use x509_parser::prelude::X509Certificate;

use crate::{Cause, Diagnoser, Severity, cause, format_duration};

/// How long before its expiry a certificate is reported.
const EXPIRY_WARNING_MS: i64 = 14 * 86_400_000;

impl Diagnoser<'_> {
    pub(crate) fn diagnose_ingress(&self, ingress: &Ingress) -> Vec<Cause> {
        let meta = ingress.metadata.clone().unwrap_or_default();
        let (Some(spec), subject) = (&ingress.spec, format!("ingress/{}", meta.name)) else {
            return Vec::new();
        };
        if is_served_by_third_party(ingress) {
            return Vec::new(); // another ingress controller is responsible
        }
        if let Err(why) = self.state.check_ingress_served(ingress) {
            let message = format!("no ingress controller serves it: {why}");
            let hint = "set ingressClassName: bulkhead, or create an IngressClass of that name with controller: bulkhead.io/ingress";
            return vec![cause(Severity::Error, &subject, "NotServed", message).hint(hint)];
        }
        let mut causes = Vec::new();
        if format_addresses(ingress).is_empty() {
            let message = "no node serves it: each node is not ready, has port 80 or 443 in use, or is excluded by a label";
            let hint = "`ctl describe node NODE` shows the condition IngressUnavailable, and the label bulkhead.io/ingress";
            causes.push(cause(Severity::Error, &subject, "NoNode", message).hint(hint));
        }
        causes.extend(self.diagnose_filters(&subject, &meta.namespace, ingress));
        let mut seen: Vec<&IngressServiceBackend> = Vec::new();
        for backend in backends(spec) {
            if !seen.contains(&backend) {
                seen.push(backend);
                causes.extend(self.diagnose_backend(&subject, &meta.namespace, backend));
            }
        }
        let is_automatic = |name: &str| {
            self.state
                .has_record(Kind::AcmeCertificate, &meta.namespace, name)
        };
        let requests = model::kinds::acme::requested_issuer(&meta).is_some();
        for (secret, hosts) in certificates(spec).filter(|(name, _)| !(requests && is_automatic(name))) {
            causes.extend(self.diagnose_certificate(&subject, &meta.namespace, secret, &hosts));
        }
        causes
    }

    pub(crate) fn diagnose_backend(
        &self,
        subject: &str,
        namespace: &str,
        backend: &IngressServiceBackend,
    ) -> Vec<Cause> {
        let name = &backend.name;
        let key = object::make_key(Kind::Service, namespace, name);
        let Some(service) = self.state.get(&key).and_then(object::into::<Service>) else {
            let message = format!("there is no service {name} in namespace {namespace}: its clients get 503");
            return vec![cause(Severity::Error, subject, "NoService", message)];
        };
        let spec = service.spec.clone().unwrap_or_default();
        if spec.r#type == EXTERNAL_NAME {
            return self.diagnose_external_backend(subject, namespace, backend, &spec);
        }
        let wanted = backend.port.clone().unwrap_or_default();
        let is_it = |port: &&ServicePort| match wanted.name.as_str() {
            "" => port.port == wanted.number,
            name => port.name == name,
        };
        match spec.ports.iter().find(is_it) {
            Some(port) if port.protocol == "TCP" => {
                let mut causes = self.diagnose_endpoints(&service);
                causes.extend(self.blocked_backend(subject, &service, port));
                causes
            }
            _ => {
                let requested_port = match wanted.name.as_str() {
                    "" => wanted.number.to_string(),
                    name => name.to_owned(),
                };
                let available = spec.ports.iter().map(|port| match port.name.as_str() {
                    "" => port.port.to_string(),
                    name => format!("{} ({name})", port.port),
                });
                let message = format!(
                    "service {name} has no TCP port {requested_port}, only {}: its clients get 503",
                    available.collect::<Vec<_>>().join(", ")
                );
                vec![cause(Severity::Error, subject, "NoPort", message)]
            }
        }
    }

    pub(crate) fn diagnose_certificate(
        &self,
        subject: &str,
        namespace: &str,
        name: &str,
        hosts: &[&str],
    ) -> Vec<Cause> {
        let error = |reason, message: String| cause(Severity::Error, subject, reason, message);
        let key = object::make_key(Kind::Secret, namespace, name);
        let Some(secret) = self.state.get(&key).and_then(object::into::<Secret>) else {
            let message = format!(
                "there is no secret {name} in namespace {namespace}: clients get the untrusted default certificate"
            );
            let hint = format!(
                "`ctl create secret tls {name} --cert FILE --key FILE -n {namespace}` creates it, or the annotation acme.bulkhead.io/issuer requests one"
            );
            return vec![error("NoCertificate", message).hint(hint)];
        };
        if secret.r#type != TLS_SECRET {
            let message = format!(
                "secret {name} is of type {}, but must be of type {TLS_SECRET}",
                secret.r#type
            );
            return vec![error("NoCertificate", message)];
        }
        let leaf = match crate::certificate::served_certificate(subject, name, &secret) {
            Ok(leaf) => leaf,
            Err(cause) => return vec![*cause],
        };
        let Ok((_, certificate)) = parse_x509_certificate(&leaf) else {
            return vec![error(
                "NoCertificate",
                format!("tls.crt of secret {name} is not a certificate"),
            )];
        };
        let mut causes = Vec::new();
        let millis = |time: x509_parser::time::ASN1Time| time.timestamp().saturating_mul(1000);
        let (from, until) = (
            millis(certificate.validity().not_before),
            millis(certificate.validity().not_after),
        );
        if until < self.now_ms {
            let ago = format_duration(self.now_ms - until);
            causes.push(error(
                "CertificateExpired",
                format!("the certificate of secret {name} expired {ago} ago"),
            ));
        } else if from > self.now_ms {
            let left = format_duration(from - self.now_ms);
            causes.push(error(
                "CertificateNotValid",
                format!("the certificate of secret {name} is not valid for another {left}"),
            ));
        } else if until < self.now_ms.saturating_add(EXPIRY_WARNING_MS) {
            let message = format!(
                "the certificate of secret {name} expires in {}",
                format_duration(until - self.now_ms)
            );
            causes.push(cause(Severity::Info, subject, "CertificateExpires", message));
        }
        let names = dns_names(&certificate);
        let is_named = |host: &str| names.iter().any(|name| name == host || host_matches(name, host));
        let missing = hosts.iter().copied().filter(|host| !is_named(host));
        let missing: Vec<&str> = missing.collect();
        if !missing.is_empty() {
            let message = format!(
                "the certificate of secret {name} is not for {}, only for {}",
                missing.join(", "),
                names.join(", ")
            );
            causes.push(error("CertificateOfOthers", message));
        }
        causes
    }
}

/// Returns the DNS names of a certificate. The common name does not count (RFC 9525).
fn dns_names(certificate: &X509Certificate) -> Vec<String> {
    let Ok(Some(names)) = certificate.subject_alternative_name() else {
        return Vec::new();
    };
    let names = names.value.general_names.iter();
    let names = names.filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    names.collect()
}
