//! The identities of Gateway API objects.

use std::fmt;

use model::{Kind, crd, object};
use proto::v1::Object;

/// The API group.
pub const GROUP: &str = "gateway.networking.k8s.io";
/// The name of the CustomResourceDefinition of Gateways.
pub const GATEWAYS: &str = "gateways.gateway.networking.k8s.io";

/// A kind of the Gateway API that affects routing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "each variant is the name of a kind")]
pub enum Resource {
    GatewayClass,
    Gateway,
    HttpRoute,
    GrpcRoute,
    TlsRoute,
    ReferenceGrant,
    BackendTlsPolicy,
}

impl Resource {
    const ALL: [Self; 7] = [
        Self::GatewayClass,
        Self::Gateway,
        Self::HttpRoute,
        Self::GrpcRoute,
        Self::TlsRoute,
        Self::ReferenceGrant,
        Self::BackendTlsPolicy,
    ];

    /// Returns the `kind` of manifests and the plural name.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::GatewayClass => ("GatewayClass", "gatewayclasses"),
            Self::Gateway => ("Gateway", "gateways"),
            Self::HttpRoute => ("HTTPRoute", "httproutes"),
            Self::GrpcRoute => ("GRPCRoute", "grpcroutes"),
            Self::TlsRoute => ("TLSRoute", "tlsroutes"),
            Self::ReferenceGrant => ("ReferenceGrant", "referencegrants"),
            Self::BackendTlsPolicy => ("BackendTLSPolicy", "backendtlspolicies"),
        }
    }

    /// Returns the `kind` of manifests.
    pub fn kind(self) -> &'static str {
        self.names().0
    }

    /// Looks up the `kind` of a manifest.
    pub fn from_kind(kind: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|resource| resource.kind() == kind)
    }

    /// Whether this is HTTPRoute, GRPCRoute or TLSRoute.
    pub fn is_route(self) -> bool {
        matches!(self, Self::HttpRoute | Self::GrpcRoute | Self::TlsRoute)
    }

    /// Returns the kind under which the objects are stored.
    pub fn stored_kind(self) -> Kind {
        match self {
            Self::GatewayClass => Kind::ClusterCustomObject,
            _ => Kind::CustomObject,
        }
    }
}

/// The namespace and name of an object. It is formatted as NAMESPACE/NAME.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// Empty for a GatewayClass.
    pub namespace: String,
    /// The name that clients see.
    pub name: String,
}

impl Name {
    /// Copies both parts.
    pub fn new(namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Parses NAMESPACE/NAME.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (namespace, name) = text.split_once('/')?;
        Some(Self::new(namespace, name))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// The identity of a Gateway API object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    /// The kind.
    pub resource: Resource,
    /// The namespace and name.
    pub name: Name,
}

impl Id {
    /// Builds an identity from its parts.
    pub fn new(resource: Resource, namespace: &str, name: &str) -> Self {
        Self {
            resource,
            name: Name::new(namespace, name),
        }
    }

    /// Returns the identity of a stored object; `None` if it does not belong to the Gateway API.
    pub fn from_stored(kind: Kind, namespace: &str, stored_name: &str) -> Option<Self> {
        if !kind.is_custom() {
            return None;
        }
        let (definition, name) = crd::split_name(stored_name);
        let plural = definition.strip_suffix(GROUP)?.strip_suffix('.')?;
        let is_it = |resource: &Resource| resource.names().1 == plural && resource.stored_kind() == kind;
        Some(Self::new(Resource::ALL.into_iter().find(is_it)?, namespace, name))
    }

    /// Like [`Id::from_stored`], for a whole object.
    pub fn from_object(object: &Object) -> Option<Self> {
        let (kind, meta) = (object::try_kind(object)?, object::meta(object));
        Self::from_stored(kind, &meta.namespace, &meta.name)
    }

    /// Returns the name under which the object is stored.
    pub fn stored_name(&self) -> String {
        crd::name(&format!("{}.{GROUP}", self.resource.names().1), &self.name.name)
    }

    pub(crate) fn gateway(name: &Name) -> Self {
        Self {
            resource: Resource::Gateway,
            name: name.clone(),
        }
    }
}
