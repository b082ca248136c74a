//! Names and properties of the built-in kinds, and lookup by name.

use std::fmt;
use std::sync::LazyLock;

use crate::kinds::horizontal_pod_autoscaler::LEGACY_API_VERSION;
use crate::kinds::{Kind, UNSUPPORTED};
use crate::rules::{CreatedBy, Scope};
use crate::{object, schema, text};

/// A string does not name a supported kind.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KindError {
    /// The kind exists in Kubernetes but is not supported yet.
    #[error("kind {kind} is not supported yet")]
    Unsupported {
        /// The kind as Kubernetes spells it.
        kind: String,
    },
    /// The kind does not exist.
    #[error("unknown kind `{text}`{}", schema::did_you_mean(.suggestion.as_deref()))]
    Unknown {
        /// The input.
        text: String,
        /// The most similar known name.
        suggestion: Option<String>,
    },
    /// The kind is supported, but not with this group or version.
    #[error("{kind} has apiVersion {expected}, not `{found}`")]
    Version {
        /// The kind.
        kind: &'static str,
        /// The supported apiVersion.
        expected: &'static str,
        /// The apiVersion in the input.
        found: String,
    },
}

/// The kinds' names in lower case, in the order of the list.
static SINGULARS: LazyLock<[String; Kind::LISTED.len()]> =
    LazyLock::new(|| Kind::LISTED.map(|kind| kind.as_str().to_ascii_lowercase()));

/// Sorts the kinds by rank. The sort is stable.
const fn by_rank() -> [Kind; Kind::LISTED.len()] {
    let mut kinds = Kind::LISTED;
    let mut next = 1;
    while next < kinds.len() {
        let mut at = next;
        while at > 0 && kinds[at - 1].about().rank as u8 > kinds[at].about().rank as u8 {
            kinds.swap(at - 1, at);
            at -= 1;
        }
        next += 1;
    }
    kinds
}

impl Kind {
    /// Every kind in creation order: dependencies come first.
    pub const ALL: [Kind; Kind::LISTED.len()] = by_rank();

    /// The lower-case singular name: `pod` in `pod/web`. Unlike kubectl's output, it has no group suffix.
    pub fn singular(self) -> &'static str {
        SINGULARS[self as usize].as_str()
    }

    /// The lower-case plural name.
    pub fn plural(self) -> &'static str {
        self.about().plural
    }

    /// The short names, such as `po`.
    pub fn short_names(self) -> &'static [&'static str] {
        self.about().short_names
    }

    /// The value of `apiVersion`.
    pub fn api_version(self) -> &'static str {
        self.about().api_version
    }

    /// The API group, as used in RBAC rules. It is empty for `v1`.
    pub fn group(self) -> &'static str {
        self.api_version().split_once('/').map_or("", |(group, _)| group)
    }

    /// Whether the kind is namespaced.
    pub fn namespaced(self) -> bool {
        self.about().scope == Scope::Namespaced
    }

    /// Whether users may write objects of this kind. Only the cluster creates objects of the other kinds.
    pub fn user_writable(self) -> bool {
        !matches!(self.about().created_by, CreatedBy::Cluster { .. })
    }

    /// Whether this is an internal kind that stores custom resources. Users see only the kinds that their CRDs define.
    pub fn is_custom(self) -> bool {
        matches!(self, Kind::CustomObject | Kind::ClusterCustomObject)
    }

    /// Whether CRDs may define this kind's API group. They then take precedence over its built-in kinds, which have no effect. Releases
    /// up to schema level 20 lacked these groups, so a cluster may have such CRDs.
    pub fn is_replaceable(self) -> bool {
        matches!(self.group(), "resource.k8s.io" | "flowcontrol.apiserver.k8s.io")
    }

    /// Whether Kubernetes has this kind built in. Bulkhead's own kinds, like custom resources, have no protobuf encoding in the
    /// Kubernetes API.
    pub fn is_kubernetes(self) -> bool {
        !self.group().ends_with("bulkhead.io")
    }

    /// Returns the reason why users may not write this kind, or `None` if they may.
    pub fn read_only_reason(self) -> Option<String> {
        let CreatedBy::Cluster { instead } = self.about().created_by else {
            return None;
        };
        let instead = instead.map_or_else(String::new, |kind| format!(": write kind: {kind}"));
        Some(format!(
            "a {self} is made by the cluster itself and can't be applied{instead}"
        ))
    }

    /// The field path of the pod template.
    pub fn template_path(self) -> &'static str {
        match self {
            Kind::CronJob => "spec.jobTemplate.spec.template",
            _ => "spec.template",
        }
    }

    /// Whether objects of this kind create pods from a template.
    pub fn creates_pods(self) -> bool {
        object::workload_mut(&mut self.empty()).is_some()
    }

    /// Whether objects of this kind have a replica count.
    pub fn has_replicas(self) -> bool {
        object::workload_mut(&mut self.empty()).is_some_and(|pods| pods.replicas.is_some())
    }

    /// Whether a template change triggers a rollout that replaces the pods.
    pub fn rolls_out(self) -> bool {
        object::workload_mut(&mut self.empty()).is_some_and(|pods| pods.rolls_out)
    }

    /// Lists the kinds that satisfy a predicate, for messages: `Deployment or StatefulSet`.
    pub fn list_matching(holds: fn(Kind) -> bool) -> String {
        let names = Kind::ALL
            .into_iter()
            .filter(|kind| holds(*kind))
            .map(Kind::as_str);
        schema::join_with_or(&names.collect::<Vec<_>>())
    }

    /// Returns the kinds in a category such as `all`. The result is empty for an unknown category.
    pub fn in_category(word: &str) -> Vec<Kind> {
        let kinds = Kind::LISTED.into_iter();
        kinds
            .filter(|kind| kind.about().categories.contains(&word))
            .collect()
    }

    /// Looks up a kind by its exact name, as used in `kind:` and in keys.
    pub fn from_name(text: &str) -> Option<Kind> {
        Kind::LISTED.into_iter().find(|kind| kind.as_str() == text)
    }

    /// Full name of the message in the schema.
    pub(crate) fn message_name(self) -> String {
        format!("bulkhead.v1.{}", self.as_str())
    }

    /// Parses user input, ignoring case: `po`, `pod`, `pods`, `Pod`, `deployments.apps`, `deployments.v1.apps`.
    pub fn parse(text: &str) -> Result<Kind, KindError> {
        let lower = text.to_ascii_lowercase();
        let (resource, group) = match lower.split_once('.') {
            Some((resource, group)) => (resource, Some(group)),
            None => (lower.as_str(), None),
        };
        for kind in Kind::ALL {
            let names = [kind.singular(), kind.plural()];
            if names.contains(&resource) || kind.short_names().contains(&resource) {
                let ours = match kind.api_version().split_once('/') {
                    Some((group, version)) => [group.to_owned(), format!("{version}.{group}")],
                    None => [String::new(), kind.api_version().to_owned()],
                };
                return match group {
                    Some(group) if !ours.iter().any(|known| known == group) => Err(KindError::Version {
                        kind: kind.as_str(),
                        expected: kind.api_version(),
                        found: group.to_owned(),
                    }),
                    _ => Ok(kind),
                };
            }
        }
        for (kind, plural, short) in UNSUPPORTED {
            if *plural == resource || short.contains(&resource) || kind.eq_ignore_ascii_case(resource) {
                return Err(KindError::Unsupported {
                    kind: (*kind).to_owned(),
                });
            }
        }
        let names = Kind::ALL
            .into_iter()
            .flat_map(|kind| [kind.singular(), kind.plural()]);
        Err(KindError::Unknown {
            text: text::excerpt(text),
            suggestion: schema::closest_name(resource, names),
        })
    }

    /// Looks up the `kind` and `apiVersion` of a manifest, which must match exactly.
    pub fn from_manifest(api_version: &str, kind: &str) -> Result<Kind, KindError> {
        let Some(found) = Kind::from_name(kind) else {
            if UNSUPPORTED.iter().any(|(name, ..)| *name == kind) {
                return Err(KindError::Unsupported {
                    kind: kind.to_owned(),
                });
            }
            let names = Kind::ALL
                .iter()
                .map(|kind| kind.as_str())
                .chain(UNSUPPORTED.iter().map(|(kind, ..)| *kind));
            // Suggest nothing for a third-party group: OpenShift's `Route` is not a misspelled `Role`.
            let group = api_version.split_once('/').map_or("", |(group, _)| group);
            let foreign = group.contains('.') && !group.ends_with(".k8s.io");
            return Err(KindError::Unknown {
                text: text::excerpt(kind),
                suggestion: schema::closest_name(kind, names).filter(|_| !foreign),
            });
        };
        let is_older = found == Kind::HorizontalPodAutoscaler && api_version == LEGACY_API_VERSION;
        if found.api_version() == api_version || is_older {
            Ok(found)
        } else {
            Err(KindError::Version {
                kind: found.as_str(),
                expected: found.api_version(),
                found: text::excerpt(api_version),
            })
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl std::str::FromStr for Kind {
    type Err = KindError;

    fn from_str(text: &str) -> Result<Kind, KindError> {
        Kind::parse(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_plural_and_qualified_names_parse() {
        for (text, kind) in [
            ("po", Kind::Pod),
            ("pods", Kind::Pod),
            ("Pod", Kind::Pod),
            ("deploy", Kind::Deployment),
            ("deployments.apps", Kind::Deployment),
            ("deployments.v1.apps", Kind::Deployment),
            ("cm", Kind::ConfigMap),
            ("ns", Kind::Namespace),
        ] {
            assert_eq!(Kind::parse(text), Ok(kind), "{text}");
        }
    }

    #[test]
    fn unsupported_kubernetes_kinds_are_recognized() {
        assert_eq!(
            Kind::parse("clustertrustbundle").unwrap_err().to_string(),
            "kind ClusterTrustBundle is not supported yet"
        );
        for (api_version, kind) in [
            ("coordination.k8s.io/v1alpha2", "LeaseCandidate"),
            ("scheduling.k8s.io/v1alpha1", "Workload"),
        ] {
            assert_eq!(
                Kind::from_manifest(api_version, kind).unwrap_err().to_string(),
                format!("kind {kind} is not supported yet")
            );
        }
    }

    #[test]
    fn a_misspelled_kind_gets_a_suggestion() {
        assert_eq!(
            Kind::from_manifest("v1", "Deploymnet").unwrap_err().to_string(),
            "unknown kind `Deploymnet`; did you mean `Deployment`?"
        );
        assert_eq!(
            Kind::from_manifest("route.openshift.io/v1", "Route")
                .unwrap_err()
                .to_string(),
            "unknown kind `Route`"
        );
        assert_eq!(
            Kind::from_manifest("extensions/v1beta1", "Deployment")
                .unwrap_err()
                .to_string(),
            "Deployment has apiVersion apps/v1, not `extensions/v1beta1`"
        );
    }
}
