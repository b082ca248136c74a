//! Connects the Gateway API, whose objects are custom resources, to the state. The `gateway` crate has its rules.

use std::collections::BTreeSet;

use gateway::{Cluster, Graph};
use model::kinds::ingress::SHARE_HOSTS;
use model::validate::{Cause, FieldError};
use model::{Kind, crd, object};
use proto::Feature;
use proto::v1::{Ingress, Object};

use crate::key::ObjectKey;
use crate::record::Record;
use crate::store::State;

pub use gateway::{CONTROLLER_NAME, GATEWAYS, Id, Resource, diagnosis};

/// A [`Graph`] that follows the state. It is built at the first Gateway API object, so other clusters do not pay for it.
#[derive(Clone, Debug, Default)]
pub struct GatewayCache {
    graph: Option<Graph>,
    /// The cluster uses the Gateway API. The graph still waits for the schema level.
    is_wanted: bool,
    /// A change has arrived since the last attempt to build the graph.
    is_build_due: bool,
}

impl GatewayCache {
    /// Starts to follow a state. The first refresh reports all objects.
    pub fn from_state(state: &State) -> Self {
        let mut definitions = state.definitions().established();
        let is_wanted = definitions.any(|definition| definition.group() == gateway::GROUP);
        Self {
            graph: None,
            is_wanted,
            is_build_due: is_wanted,
        }
    }

    /// Records the change of an object other than a pod.
    pub fn observe(&mut self, before: Option<&Object>, after: Option<&Object>) {
        if let Some(graph) = &mut self.graph {
            graph.observe(before, after);
        } else if after.and_then(Id::from_object).is_some() {
            (self.is_wanted, self.is_build_due) = (true, true);
        }
    }

    /// Whether [`GatewayCache::refresh`] has work.
    pub fn is_due(&self) -> bool {
        self.is_build_due || self.graph.as_ref().is_some_and(Graph::is_due)
    }

    /// Returns the objects that the observed changes affect. `state` must contain exactly those changes.
    pub fn refresh(&mut self, state: &State) -> BTreeSet<Id> {
        self.is_build_due = false;
        if self.graph.is_none() && self.is_wanted && state.supports(Feature::GatewayApi) {
            let graph = self.graph.insert(Graph::default());
            let kinds = [Kind::Ingress, Kind::CustomResourceDefinition].into_iter();
            let records = kinds.flat_map(|kind| state.entries(kind, None, None));
            for object in records
                .filter_map(|(_, record)| whole(record))
                .chain(state.gateway_api_objects())
            {
                graph.observe(None, Some(object));
            }
        }
        let graph = self.graph.as_mut();
        graph.map(|graph| graph.refresh(state)).unwrap_or_default()
    }

    /// Returns the graph as of the last refresh; `None` if the cluster does not use the Gateway API.
    pub fn graph(&self) -> Option<&Graph> {
        self.graph.as_ref()
    }
}

/// Returns the key under which a Gateway API object is stored.
pub fn stored_key(id: &Id) -> ObjectKey {
    ObjectKey::new(id.resource.stored_kind(), &id.name.namespace, &id.stored_name())
}

/// Describes an object as `gateway shop/web`. A Gateway has its own kind and name there, instead of the stored ones.
pub(crate) fn describe(key: &ObjectKey) -> String {
    match Id::from_stored(key.kind, key.namespace(), key.name()) {
        Some(id) => format!("{} {}", id.resource.kind().to_ascii_lowercase(), id.name),
        None => format!("{} {}/{}", key.kind.singular(), key.namespace(), key.name()),
    }
}

impl Cluster for State {
    fn object(&self, kind: Kind, namespace: &str, name: &str) -> Option<&Object> {
        whole(self.records.get(&ObjectKey::new(kind, namespace, name))?)
    }

    fn is_built_in_ingress(&self, ingress: &Ingress) -> bool {
        self.has_built_in_class(ingress)
    }
}

impl State {
    /// Returns a stored Gateway API object.
    pub fn gateway_api_object(&self, id: &Id) -> Option<&Object> {
        whole(self.records.get(&stored_key(id))?)
    }

    /// Whether an object is a Gateway whose class belongs to the built-in controller.
    ///
    /// Raft's apply uses the result, so this function does not call the parser of the `gateway` crate, which may change.
    pub fn is_built_in_gateway(&self, object: &Object) -> bool {
        let controller_matches = || {
            Id::from_object(object).filter(|id| id.resource == Resource::Gateway)?;
            let body = crd::body(object)?;
            let class = Id::new(
                Resource::GatewayClass,
                "",
                body["spec"]["gatewayClassName"].as_str()?,
            );
            Some(crd::body(self.gateway_api_object(&class)?)?["spec"]["controllerName"] == CONTROLLER_NAME)
        };
        self.supports(Feature::GatewayApi) && controller_matches() == Some(true)
    }

    /// Returns the Gateways of the built-in controller. Once their CRD exists, the cost is proportional to all custom resources.
    pub fn built_in_gateways(&self) -> impl Iterator<Item = (&ObjectKey, &Object)> {
        let installed = self.definitions().get(GATEWAYS).into_iter();
        let records = installed.flat_map(|_| self.custom_resources_of(GATEWAYS));
        let objects = records.filter_map(|(key, record)| Some((key, whole(record)?)));
        objects.filter(|(_, object)| self.is_built_in_gateway(object))
    }

    /// Describes the Service or pod that keeps the proxy from receiving connections at the ports 80 and 443 of the nodes.
    pub fn ingress_port_holder(&self) -> Option<String> {
        self.services().ingress_port_holder()
    }

    /// Rejects an update of a Gateway that adds a hostname which a Gateway of another namespace serves. A new Gateway needs no check,
    /// because it loses every conflict.
    pub fn gateway_listener_conflict(
        &self,
        old: Option<&Object>,
        new: &Object,
        may_consent: &dyn Fn(&ObjectKey) -> bool,
    ) -> Option<FieldError> {
        let created = object::meta(old.filter(|_| self.is_built_in_gateway(new))?).creation_timestamp;
        let mut updated = new.clone();
        object::meta_mut(&mut updated).creation_timestamp = created;
        let displaced = gateway::displaced_gateways(self, &mut self.gateway_api_objects(), &updated);
        let owner = displaced.into_iter().find(|id| !may_consent(&stored_key(id)))?;
        let message = format!(
            "a new hostname overlaps one that namespace {} serves; to share, annotate that namespace or its Gateway with {SHARE_HOSTS}={}",
            owner.name.namespace,
            object::meta(new).namespace
        );
        Some(FieldError::with_cause(
            Cause::Forbidden,
            "spec.listeners",
            message,
        ))
    }

    fn gateway_api_objects(&self) -> impl Iterator<Item = &Object> {
        let kinds = [Kind::ClusterCustomObject, Kind::CustomObject].into_iter();
        let records = kinds.flat_map(|kind| self.entries(kind, None, None));
        let objects = records.filter_map(|(_, record)| whole(record));
        objects.filter(|object| Id::from_object(object).is_some())
    }
}

pub(super) fn whole(record: &Record) -> Option<&Object> {
    match record {
        Record::Whole(object) => Some(object),
        Record::Pod(_) => None,
    }
}
