//! Which namespace may add rules to a host that the Ingresses of another namespace already use.
//!
//! Nodes merge all rules for a host, so a longer path from another namespace would receive the host's requests and cookies. The class
//! of an Ingress is not considered, because the controller behind a class can change later.

use std::collections::{BTreeMap, BTreeSet};

use model::Kind;
use model::kinds::ingress::SHARE_HOSTS;
use model::validate::FieldError;
use proto::v1::{Ingress, ObjectMeta};

use crate::record::millis;
use crate::store::State;

/// An index of all Ingresses by host.
pub struct IngressHosts<'a> {
    state: &'a State,
    /// The empty host stands for rules without a host.
    by_host: BTreeMap<&'a str, Vec<&'a ObjectMeta>>,
    /// Hosts by their name without the first label, to find the hosts that a wildcard covers.
    by_parent: BTreeMap<&'a str, BTreeSet<&'a str>>,
}

/// One way in which an Ingress affects the requests for a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum HostUse<'a> {
    Rule,
    /// The path and its type.
    Path(&'a str, &'a str),
    DefaultBackend,
    Certificate,
}

impl<'a> IngressHosts<'a> {
    /// Builds the index. The cost is proportional to the number of Ingresses.
    pub fn new(state: &'a State) -> Self {
        let mut index = Self {
            state,
            by_host: BTreeMap::new(),
            by_parent: BTreeMap::new(),
        };
        let records = state.entries(Kind::Ingress, None, None);
        for ingress in records.filter_map(|(_, record)| record.typed::<Ingress>()) {
            let Some(meta) = &ingress.metadata else { continue };
            for host in BTreeSet::from_iter(host_uses(ingress).into_iter().map(|(host, _)| host)) {
                index.by_host.entry(host).or_default().push(meta);
                if let Some((_, parent)) = host.split_once('.') {
                    index.by_parent.entry(parent).or_default().insert(host);
                }
            }
        }
        index
    }

    /// Returns the first host of another namespace for which `new` has a rule, path or certificate that `old` lacks.
    pub fn conflict(&self, old: Option<&Ingress>, new: &Ingress) -> Option<FieldError> {
        let namespace = new.metadata.as_ref()?.namespace.as_str();
        let (before, after) = (old.map(host_uses).unwrap_or_default(), host_uses(new));
        let hosts = BTreeSet::from_iter(after.difference(&before).map(|(host, _)| *host));
        hosts.into_iter().find_map(|host| {
            let owner = &self.blocking_ingress(namespace, host)?.namespace;
            let what = match host {
                "" => "requests without a matching host are".to_owned(),
                host => format!("host {host} is"),
            };
            Some(FieldError {
                cause: model::validate::Cause::Forbidden,
                path: "spec.rules".to_owned(),
                message: format!(
                    "{what} served by namespace {owner}; to share, annotate that namespace or its Ingress with {SHARE_HOSTS}={namespace}"
                ),
            })
        })
    }

    /// Finds an Ingress that keeps `namespace` from using `host`. A new host also needs the consent of the wildcard that covers it,
    /// and a new wildcard needs the consent of every host that it covers.
    fn blocking_ingress(&self, namespace: &str, host: &str) -> Option<&'a ObjectMeta> {
        let mut users = self.by_host.get(host).into_iter().flatten();
        let is_new = users.all(|meta| meta.namespace != namespace);
        let overlapping = || match host.split_once('.').filter(|_| is_new)? {
            ("*", parent) => {
                let mut covered = self.by_parent.get(parent)?.iter();
                covered.find_map(|host| self.foreign_owner(namespace, host))
            }
            (_, parent) => self.foreign_owner(namespace, &format!("*.{parent}")),
        };
        self.foreign_owner(namespace, host).or_else(overlapping)
    }

    /// Returns the oldest Ingress with exactly this host, unless `namespace` owns the host or its owner shares it with `namespace`.
    fn foreign_owner(&self, namespace: &str, host: &str) -> Option<&'a ObjectMeta> {
        let users = self.by_host.get(host)?;
        let oldest = *users
            .iter()
            .min_by_key(|meta| millis(meta.creation_timestamp.as_ref()))?;
        let is_allowed = users.iter().any(|meta| match meta.namespace == namespace {
            // A namespace that the host is shared with can add it to an Ingress that is older than the owner's. That must not lock the
            // owner out.
            true => oldest.namespace == namespace || self.state.shares_hosts(meta, &oldest.namespace),
            false => self.state.shares_hosts(meta, namespace),
        });
        (!is_allowed).then_some(oldest)
    }
}

impl State {
    /// Whether an Ingress or its namespace allows the namespace `guest` to use its hosts.
    pub fn shares_hosts(&self, ingress: &ObjectMeta, guest: &str) -> bool {
        let namespace = self.namespace(&ingress.namespace);
        let metas = namespace
            .and_then(|it| it.metadata.as_ref())
            .into_iter()
            .chain([ingress]);
        let lists = metas.filter_map(|meta| meta.annotations.get(SHARE_HOSTS));
        let mut names = lists.flat_map(|list| list.split(',').map(str::trim));
        names.any(|name| name == "*" || name == guest)
    }
}

fn host_uses(ingress: &Ingress) -> BTreeSet<(&str, HostUse<'_>)> {
    let mut uses = BTreeSet::new();
    let Some(spec) = &ingress.spec else { return uses };
    for rule in &spec.rules {
        let host = rule.host.as_str();
        uses.insert((host, HostUse::Rule));
        uses.extend(
            spec.default_backend
                .as_ref()
                .map(|_| (host, HostUse::DefaultBackend)),
        );
        let paths = rule.http.iter().flat_map(|http| &http.paths);
        uses.extend(paths.map(|path| (host, HostUse::Path(&path.path, &path.path_type))));
    }
    if spec.rules.is_empty() {
        uses.insert(("", HostUse::DefaultBackend));
    }
    let hosts = spec.tls.iter().flat_map(|tls| &tls.hosts);
    uses.extend(hosts.map(|host| (host.as_str(), HostUse::Certificate)));
    uses
}
