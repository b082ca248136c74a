//! ReferenceGrant: the consent of a namespace to references from other namespaces.

use proto::v1::Object;
use serde_json::Value;

use super::field::ITEMS_MAX;
use crate::id::{GROUP, Id, Resource};

/// The entries of a ReferenceGrant that concern this controller. A malformed entry permits nothing.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Grant {
    /// The kinds and namespaces of the objects that may refer.
    from: Vec<(Resource, String)>,
    /// The core kinds that they may refer to, each for one name or for all.
    to: Vec<(String, Option<String>)>,
}

impl Grant {
    pub(crate) fn parse(object: &Object) -> Self {
        let body = super::body(object);
        let entries = |side: &str, group: &'static str| {
            let all = body["spec"][side].as_array().into_iter().flatten();
            all.take(ITEMS_MAX).filter(move |entry| entry["group"] == group)
        };
        let from = entries("from", GROUP).filter_map(|entry| {
            let resource = Resource::from_kind(entry["kind"].as_str()?)?;
            Some((resource, entry["namespace"].as_str()?.to_owned()))
        });
        let to = entries("to", "").filter_map(|entry| {
            let name = match &entry["name"] {
                Value::Null => None,
                name => Some(name.as_str()?.to_owned()),
            };
            Some((entry["kind"].as_str()?.to_owned(), name))
        });
        Self {
            from: from.collect(),
            to: to.collect(),
        }
    }

    /// Whether `from` may refer to the Service or Secret with this name in the grant's namespace.
    pub(crate) fn permits(&self, from: &Id, kind: &str, name: &str) -> bool {
        let is_source =
            |entry: &(Resource, String)| entry.0 == from.resource && entry.1 == from.name.namespace;
        let is_target = |entry: &(String, Option<String>)| {
            entry.0 == kind && entry.1.as_ref().is_none_or(|only| only == name)
        };
        self.from.iter().any(is_source) && self.to.iter().any(is_target)
    }
}
