//! The kind, namespace and selectors of a list or a watch.

use model::kinds::endpoint_slice::SERVICE_NAME_LABEL;
use model::selector::{Fields, Labels};
use model::{Kind, crd, object};
use proto::v1::Object;
use state::{NameFilter, Scope, StoredObject};
use tonic::Status;

/// Maximum number of requirements and listed values in a label selector. Each is compared with every object and every change.
const LABEL_TERMS_MAX: usize = 1024;
/// Maximum number of requirements in a field selector.
const FIELD_TERMS_MAX: usize = 64;

/// Selects the objects of a list or a watch.
#[derive(Clone, Debug)]
pub(crate) struct Filter {
    pub(crate) kind: Kind,
    /// None: all.
    namespace: Option<String>,
    labels: Labels,
    fields: Fields,
}

impl Filter {
    pub(crate) fn parse(kind: &str, namespace: &str, labels: &str, fields: &str) -> Result<Self, Status> {
        let kind = crate::parse_kind(kind)?;
        let wrong = |what: &str, cause: &dyn std::fmt::Display| {
            Status::invalid_argument(format!("the {what} selector is invalid: {cause}"))
        };
        for (what, text, limit) in [
            ("label", labels, LABEL_TERMS_MAX),
            ("field", fields, FIELD_TERMS_MAX),
        ] {
            if text.split(',').nth(limit).is_some() {
                let message = format!("the {what} selector has more than {limit} terms; split the request");
                return Err(Status::invalid_argument(message));
            }
        }
        Ok(Self {
            kind,
            namespace: (kind.namespaced() && !namespace.is_empty()).then(|| namespace.to_owned()),
            labels: Labels::parse(labels).map_err(|cause| wrong("label", &cause))?,
            fields: {
                let fields = Fields::parse(fields).map_err(|cause| wrong("field", &cause))?;
                fields
                    .validate_for_kind(kind)
                    .map_err(|cause| wrong("field", &cause))?;
                fields
            },
        })
    }

    /// Returns a scope that contains every matching object.
    pub(crate) fn scope(&self) -> Scope<'_> {
        let namespace = self.namespace.as_deref();
        let node = self.fields.required(&["spec", "nodeName"]);
        Scope {
            kind: self.kind,
            namespace: namespace.or_else(|| self.fields.required(&["metadata", "namespace"])),
            names: match self.fields.name() {
                Some(crd) if self.kind.is_custom() && crd.ends_with(crd::SEPARATOR) => {
                    NameFilter::Prefix(crd)
                }
                Some(name) => NameFilter::Exact(name),
                None => NameFilter::All,
            },
            node: node.filter(|node| self.kind == Kind::Pod && !node.is_empty()),
        }
    }

    /// Returns the Service whose EndpointSlices are selected, if there is only one.
    pub(crate) fn service(&self) -> Option<&str> {
        let service = self
            .labels
            .required_labels()
            .find(|(key, _)| *key == SERVICE_NAME_LABEL);
        service
            .filter(|_| self.kind == Kind::EndpointSlice)
            .map(|(_, name)| name)
    }

    pub(crate) fn matches(&self, object: &Object) -> bool {
        if object::try_kind(object) != Some(self.kind) {
            return false;
        }
        let meta = object::meta(object);
        self.namespace
            .as_ref()
            .is_none_or(|namespace| *namespace == meta.namespace)
            && self.labels.matches(&meta.labels)
            && self.fields.matches(object)
    }

    /// Like [`Filter::matches`], for an object in [`Filter::scope`]. It assembles a pod only for an uncommon field selector.
    pub(crate) fn matches_stored(&self, stored: &StoredObject) -> bool {
        if !self.labels.is_empty() && !self.labels.matches(&stored.labels()) {
            return false;
        }
        let decided = self.fields.matches_known(|path| stored.pod_field(path));
        decided.unwrap_or_else(|| self.fields.matches(&stored.object()))
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn invalid_or_oversized_selector_is_rejected_with_its_reason() {
        let many = |term: &str, count: usize| vec![term; count].join(",");
        for (kind, labels, fields, reason) in [
            ("Pod", "a in (", "", "label selector"),
            ("PodSecurityPolicy", "", "", "not supported"),
            (
                "Pod",
                many("a", LABEL_TERMS_MAX + 1).as_str(),
                "",
                "more than 1024 terms",
            ),
            (
                "Pod",
                "",
                many("metadata.name!=a", FIELD_TERMS_MAX + 1).as_str(),
                "more than 64 terms",
            ),
        ] {
            let status = Filter::parse(kind, "", labels, fields).unwrap_err();
            assert_eq!(status.code(), Code::InvalidArgument);
            assert!(status.message().contains(reason), "{status}");
        }
        Filter::parse("Pod", "", &many("a", LABEL_TERMS_MAX), "").unwrap();
    }
}
