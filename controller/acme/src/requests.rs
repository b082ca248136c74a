//! Finds the certificates that Ingresses and Gateways request, and refuses the requests that must not reach a CA. Pure.

mod sites;

use std::collections::{BTreeMap, BTreeSet};

use model::kinds::acme::{DNS_NAMES_MAX, cert_manager_annotation, check_host, requested_issuer};
use model::kinds::ingress::SHARE_HOSTS;
use model::text::excerpt;
use model::{Kind, name};
use proto::v1::AcmeCertificateSpec;
use state::key::ObjectKey;
use state::{HostOwners, State};

use sites::Site;
pub(crate) use sites::is_gateway_api;

/// The most objects that `spec.requestedBy` lists.
const REQUESTERS_MAX: usize = 20;

/// A requested certificate.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Request {
    pub(crate) spec: AcmeCertificateSpec,
    /// The reason why the certificate must not be ordered.
    pub(crate) refusal: Option<String>,
}

/// Returns the requests by the key of their AcmeCertificate. The cost is proportional to the number of Ingresses and custom resources.
pub(crate) fn collect(state: &State) -> BTreeMap<ObjectKey, Request> {
    let sites = sites::collect(state);
    let mut users: BTreeMap<ObjectKey, Vec<(&Site<'_>, &[String])>> = BTreeMap::new();
    for site in &sites {
        for (secret, hosts) in &site.certificates {
            let key = ObjectKey::new(Kind::AcmeCertificate, &site.meta.namespace, secret);
            users.entry(key).or_default().push((site, hosts));
        }
    }
    let owners = HostOwners::new(state);
    let requests = users.into_iter().filter_map(|(key, users)| {
        let request = merge(&users, &owners, &key)?;
        Some((key, request))
    });
    requests.collect()
}

/// Merges the requests of the sites that use one Secret. Returns `None` if no site requests a certificate.
fn merge(users: &[(&Site<'_>, &[String])], owners: &HostOwners<'_>, key: &ObjectKey) -> Option<Request> {
    let (mut issuers, mut hosts, mut requesters) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for (site, own) in users {
        if let Some(issuer) = requested_issuer(site.meta).filter(|_| site.is_served) {
            issuers.insert(issuer);
            hosts.extend(own.iter());
            requesters.insert(&site.name);
        }
    }
    let issuer = excerpt(issuers.first()?);
    let is_storable = name::validate_dns1123_subdomain(key.name()).is_ok();
    is_storable.then(|| Request {
        refusal: check_users(users, &issuers)
            .and_then(|()| check_hosts(&hosts, owners, key))
            .err(),
        spec: AcmeCertificateSpec {
            issuer,
            dns_names: hosts
                .iter()
                .take(DNS_NAMES_MAX)
                .map(|host| (*host).clone())
                .collect(),
            requested_by: requesters.into_iter().take(REQUESTERS_MAX).cloned().collect(),
        },
    })
}

fn check_users(users: &[(&Site<'_>, &[String])], issuers: &BTreeSet<&str>) -> Result<(), String> {
    for (site, _) in users {
        if let Some(annotation) = cert_manager_annotation(site.meta) {
            let name = &site.name;
            return Err(format!(
                "{name} has the annotation {annotation}, so its Secret is left to cert-manager"
            ));
        }
    }
    match issuers.len() {
        1 => Ok(()),
        count => Err(format!(
            "{count} different issuers are requested for this Secret: use one Secret for each"
        )),
    }
}

fn check_hosts(hosts: &BTreeSet<&String>, owners: &HostOwners<'_>, key: &ObjectKey) -> Result<(), String> {
    match hosts.len() {
        0 => {
            return Err(
                "no host is named: set the hosts of the Ingress or the hostname of the listener".to_owned(),
            );
        }
        1..=DNS_NAMES_MAX => {}
        count => {
            return Err(format!(
                "{count} hosts are requested, the limit is {DNS_NAMES_MAX}: use several Secrets"
            ));
        }
    }
    for host in hosts {
        check_host(host)?;
        name::validate_dns1123_subdomain(host).map_err(|cause| format!("host {}: {cause}", excerpt(host)))?;
        // Unlike in admission, ownership also applies to the objects of administrators.
        let namespace = key.namespace();
        if let Some(owner) = owners.foreign_owner(namespace, host) {
            return Err(format!(
                "host {host} belongs to namespace {owner}; to share it, annotate that namespace with {SHARE_HOSTS}={namespace}"
            ));
        }
    }
    Ok(())
}
