//! The inputs of an evaluation. [`Reader`] records each input that it returns, so the graph knows which objects a change affects.

use std::collections::{BTreeMap, BTreeSet};

use model::{Kind, object};
use proto::v1::{Ingress, ObjectMeta, Secret, Service};

use crate::Cluster;
use crate::id::{Id, Name};
use crate::listeners::ResolvedGateway;
use crate::parse::Class;
use crate::parse::grant::Grant;

/// Something that an evaluation has read, whether it existed or not.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Input {
    Class(String),
    /// The parts of a Gateway that decide about attachment.
    Gateway(Name),
    /// The labels and annotations of a namespace.
    Namespace(String),
    /// The spec of a Service, and its BackendTLSPolicies.
    Backend(Name),
    /// A whole Service, including its status.
    Service(Name),
    Secret(Name),
    /// The ReferenceGrants in a namespace.
    Grants(String),
    /// The Ingresses with a rule for this host or wildcard.
    IngressHost(String),
    IngressClasses,
    Claim(Endpoint),
}

/// A port and a hostname at the shared addresses.
pub(crate) type Endpoint = (u32, String);
/// The creation time and name of a Gateway. The lowest value wins a conflict (Gateway API, API Design Guide, "Conflicts").
pub(crate) type Precedence = (i64, Name);

/// The indexed objects and results that evaluations read.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Tables {
    /// The classes of the built-in controller.
    pub(super) classes: BTreeMap<String, Class>,
    pub(super) grants: BTreeMap<Name, Grant>,
    /// Services, each with a BackendTLSPolicy that targets it.
    pub(super) tls_policies: BTreeSet<(Name, Name)>,
    /// Hosts, each with an Ingress that has a rule for it.
    pub(super) ingress_hosts: BTreeSet<(String, Name)>,
    /// The Gateways of those classes.
    pub(super) gateways: BTreeMap<Name, ResolvedGateway>,
    /// The listeners that are served at the shared addresses.
    pub(super) claims: BTreeSet<(Endpoint, Precedence)>,
}

pub(crate) struct Reader<'a> {
    cluster: &'a dyn Cluster,
    tables: &'a Tables,
    inputs: BTreeSet<Input>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(cluster: &'a dyn Cluster, tables: &'a Tables) -> Self {
        Self {
            cluster,
            tables,
            inputs: BTreeSet::new(),
        }
    }

    pub(super) fn into_inputs(self) -> Vec<Input> {
        self.inputs.into_iter().collect()
    }

    pub(crate) fn class(&mut self, name: &str) -> Option<&'a Class> {
        self.inputs.insert(Input::Class(name.to_owned()));
        self.tables.classes.get(name)
    }

    /// Returns a Gateway of the built-in controller. Only changes of [`ResolvedGateway::attachment_view`] are tracked.
    pub(crate) fn gateway(&mut self, name: &Name) -> Option<&'a ResolvedGateway> {
        self.inputs.insert(Input::Gateway(name.clone()));
        self.tables.gateways.get(name)
    }

    pub(crate) fn namespace(&mut self, name: &str) -> Option<&'a ObjectMeta> {
        self.inputs.insert(Input::Namespace(name.to_owned()));
        self.cluster.object(Kind::Namespace, "", name).map(object::meta)
    }

    /// Returns a Service. Only changes of its spec are tracked.
    pub(crate) fn backend(&mut self, name: &Name) -> Option<&'a Service> {
        self.inputs.insert(Input::Backend(name.clone()));
        object::of(self.cluster.object(Kind::Service, &name.namespace, &name.name)?)
    }

    pub(crate) fn tls_policy(&mut self, service: &Name) -> Option<&'a Name> {
        self.inputs.insert(Input::Backend(service.clone()));
        let first = (service.clone(), Name::default());
        let (target, policy) = self.tables.tls_policies.range(first..).next()?;
        (target == service).then_some(policy)
    }

    pub(crate) fn service(&mut self, name: &Name) -> Option<&'a Service> {
        self.inputs.insert(Input::Service(name.clone()));
        object::of(self.cluster.object(Kind::Service, &name.namespace, &name.name)?)
    }

    pub(crate) fn secret(&mut self, name: &Name) -> Option<&'a Secret> {
        self.inputs.insert(Input::Secret(name.clone()));
        object::of(self.cluster.object(Kind::Secret, &name.namespace, &name.name)?)
    }

    /// Whether `from` may refer to a Service or Secret.
    pub(crate) fn permits(&mut self, from: &Id, kind: &str, to: &Name) -> bool {
        if from.name.namespace == to.namespace {
            return true;
        }
        self.inputs.insert(Input::Grants(to.namespace.clone()));
        let grants = self.tables.grants.range(Name::new(&to.namespace, "")..);
        let mut grants = grants.take_while(|(name, _)| name.namespace == to.namespace);
        grants.any(|(_, grant)| grant.permits(from, kind, &to.name))
    }

    /// Returns an Ingress that receives the requests for an exact host. The wildcard of an Ingress stands for one label.
    pub(crate) fn ingress_for(&mut self, host: &str) -> Option<&'a Name> {
        let wildcard = host.split_once('.').map(|(_, parent)| format!("*.{parent}"));
        let mut patterns = [host.to_owned()].into_iter().chain(wildcard);
        patterns.find_map(|pattern| self.ingress_with_rule(pattern))
    }

    fn ingress_with_rule(&mut self, host: String) -> Option<&'a Name> {
        self.inputs.insert(Input::IngressHost(host.clone()));
        let users = self.tables.ingress_hosts.range((host.clone(), Name::default())..);
        let mut users = users
            .take_while(|(other, _)| *other == host)
            .map(|(_, name)| name);
        users.find(|name| {
            self.inputs.insert(Input::IngressClasses);
            let ingress = self.cluster.object(Kind::Ingress, &name.namespace, &name.name);
            let ingress = ingress.and_then(object::of::<Ingress>);
            ingress.is_some_and(|ingress| self.cluster.is_built_in_ingress(ingress))
        })
    }

    /// Returns the Gateway that serves an endpoint, if it has precedence over `own`.
    pub(crate) fn older_claim(
        &mut self,
        endpoint: Endpoint,
        own: &Precedence,
    ) -> Option<&'a ResolvedGateway> {
        self.inputs.insert(Input::Claim(endpoint.clone()));
        let first = (endpoint, (i64::MIN, Name::default()));
        let (claimed, holder) = self.tables.claims.range(&first..).next()?;
        let holder = (*claimed == first.0 && holder < own).then_some(&holder.1)?;
        self.tables.gateways.get(holder)
    }
}

/// The inputs of each evaluated object, in both directions.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Dependencies {
    by_object: BTreeMap<Id, Vec<Input>>,
    by_input: BTreeMap<Input, BTreeSet<Id>>,
}

impl Dependencies {
    pub(super) fn readers(&self, input: &Input) -> impl Iterator<Item = &Id> + use<'_> {
        self.by_input.get(input).into_iter().flatten()
    }

    pub(super) fn replace(&mut self, id: &Id, inputs: Vec<Input>) {
        for input in self.by_object.remove(id).unwrap_or_default() {
            if let Some(readers) = self.by_input.get_mut(&input)
                && readers.remove(id)
                && readers.is_empty()
            {
                self.by_input.remove(&input);
            }
        }
        for input in &inputs {
            self.by_input.entry(input.clone()).or_default().insert(id.clone());
        }
        if !inputs.is_empty() {
            self.by_object.insert(id.clone(), inputs);
        }
    }
}
