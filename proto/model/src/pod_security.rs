//! Pod Security Standards: the three levels, the namespace labels that select them, and the evaluation of a pod.
//!
//! The rules and their wording follow k8s.io/pod-security-admission (`api/helpers.go`, `policy/`) as of Kubernetes 1.36, the
//! version that the API reports. Pods are evaluated after defaulting, so the checks see the settings that a node applies.

mod baseline;
pub mod host_users;
mod restricted;

use std::collections::BTreeMap;

use crate::InvalidValue;
use std::fmt;

use proto::v1::{Container, ObjectMeta, PodSpec, SecurityContext};

/// The namespace label whose level rejects pods.
pub const ENFORCE: &str = "pod-security.kubernetes.io/enforce";
/// The namespace label whose level returns warnings to the client.
pub const WARN: &str = "pod-security.kubernetes.io/warn";
/// The namespace label whose level annotates the audit log.
pub const AUDIT: &str = "pod-security.kubernetes.io/audit";
/// The label that pins the version of [`ENFORCE`].
pub const ENFORCE_VERSION: &str = "pod-security.kubernetes.io/enforce-version";
/// The label that pins the version of [`WARN`].
pub const WARN_VERSION: &str = "pod-security.kubernetes.io/warn-version";
/// The label that pins the version of [`AUDIT`].
pub const AUDIT_VERSION: &str = "pod-security.kubernetes.io/audit-version";
/// The annotation that sets the level of namespaces without an [`ENFORCE`] label.
pub const DEFAULT_LEVEL: &str = "pod-security.bulkhead.io/default-level";
/// The namespace that carries [`DEFAULT_LEVEL`]. It cannot be deleted.
pub const SETTINGS_NAMESPACE: &str = "kube-system";

/// The minor release from which some checks exempt a pod with `hostUsers: false` (KEP-127).
const USER_NAMESPACES_SINCE: u32 = 35;
/// Longest description of violations. It is stored in conditions and events, and it repeats values from the pod.
const DETAILS_BYTES_MAX: usize = 4 << 10;

/// A Pod Security level. A greater level is stricter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// No restrictions.
    #[default]
    Privileged,
    /// Prevents known privilege escalations.
    Baseline,
    /// Also requires hardening, such as a non-root user.
    Restricted,
}

impl Level {
    /// Parses the value of a label.
    pub fn parse(text: &str) -> Result<Self, InvalidValue> {
        let mut levels = [Self::Privileged, Self::Baseline, Self::Restricted].into_iter();
        let found = levels.find(|level| level.as_str() == text);
        found.ok_or_else(|| {
            InvalidValue(invalid_value_message(
                text,
                "must be one of privileged, baseline, restricted",
            ))
        })
    }

    /// The value of a label.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        }
    }
}

/// The Kubernetes release whose definition of a level applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// `v1.MINOR`. A release after 1.36 has the rules of 1.36.
    Minor(u32),
    /// `latest`.
    #[default]
    Latest,
}

impl Version {
    /// Parses the value of a label.
    pub fn parse(text: &str) -> Result<Self, InvalidValue> {
        if text == "latest" {
            return Ok(Self::Latest);
        }
        let minor = text.strip_prefix("v1.").and_then(|digits| {
            // The comparison rejects a sign and leading zeros.
            digits
                .parse::<u32>()
                .ok()
                .filter(|minor| minor.to_string() == digits)
        });
        let version = minor.map(Self::Minor);
        version.ok_or_else(|| InvalidValue(invalid_value_message(text, r#"must be "latest" or "v1.x""#)))
    }

    fn is_at_least(self, minor: u32) -> bool {
        self >= Self::Minor(minor)
    }
}

/// A level at a version, displayed as `baseline:latest`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standard {
    /// The level.
    pub level: Level,
    /// The version.
    pub version: Version,
}

impl fmt::Display for Standard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.version {
            Version::Latest => write!(f, "{}:latest", self.level.as_str()),
            Version::Minor(minor) => write!(f, "{}:v1.{minor}", self.level.as_str()),
        }
    }
}

impl Standard {
    /// Returns the checks that a pod fails, or `None` if the pod meets the standard.
    pub fn evaluate(self, meta: Option<&ObjectMeta>, spec: &PodSpec) -> Option<Violations> {
        let pod = EvaluatedPod {
            meta,
            spec,
            standard: self,
        };
        let failures = match self.level {
            Level::Privileged => return None,
            Level::Baseline => baseline::check(&pod),
            Level::Restricted => {
                let mut failures = baseline::check(&pod);
                failures.extend(restricted::check(&pod));
                failures
            }
        };
        (!failures.is_empty()).then_some(Violations {
            standard: self,
            failures,
        })
    }
}

/// The standards that apply to one namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Pods that violate it are rejected.
    pub enforce: Standard,
    /// Pods and workloads that violate it return a warning.
    pub warn: Standard,
    /// Pods and workloads that violate it are annotated in the audit log.
    pub audit: Standard,
}

impl Policy {
    /// Resolves the labels of a namespace, like `PolicyToEvaluate`. Earlier releases stored labels without validation: an invalid
    /// `enforce` level means `restricted`, and an invalid `warn` or `audit` level means `privileged`.
    pub fn from_labels(labels: &BTreeMap<String, String>, default: Level) -> Self {
        let level = |key: &str, if_invalid| Some(Level::parse(labels.get(key)?).unwrap_or(if_invalid));
        let version = |key: &str| Some(Version::parse(labels.get(key)?).unwrap_or_default());
        let enforce = Standard {
            level: level(ENFORCE, Level::Restricted).unwrap_or(default),
            version: version(ENFORCE_VERSION).unwrap_or_default(),
        };
        // Without a level of its own, `warn` follows `enforce`: the writer of a workload learns that its pods will be rejected.
        let warn = match level(WARN, Level::Privileged) {
            Some(level) => Standard {
                level,
                version: version(WARN_VERSION).unwrap_or_default(),
            },
            None => Standard {
                level: enforce.level,
                version: version(WARN_VERSION).unwrap_or(enforce.version),
            },
        };
        let audit = Standard {
            level: level(AUDIT, Level::Privileged).unwrap_or_default(),
            version: version(AUDIT_VERSION).unwrap_or_default(),
        };
        Self { enforce, warn, audit }
    }
}

/// Reads the cluster's default level from the annotations of [`SETTINGS_NAMESPACE`].
pub fn default_level(annotations: &BTreeMap<String, String>) -> Level {
    let value = annotations.get(DEFAULT_LEVEL);
    value.map_or(Level::Privileged, |value| {
        Level::parse(value).unwrap_or(Level::Restricted)
    })
}

/// The checks that a pod fails, displayed as `PodSecurity "baseline:latest": hostPort (...), privileged (...)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violations {
    standard: Standard,
    failures: Vec<Failure>,
}

impl Violations {
    /// The names of the checks without their details: `hostPort, privileged`.
    pub fn reasons(&self) -> String {
        Vec::from_iter(self.failures.iter().map(|failure| failure.reason)).join(", ")
    }
}

impl fmt::Display for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failures = self.failures.iter();
        let details = failures.map(|failure| format!("{} ({})", failure.reason, failure.detail));
        let mut details = Vec::from_iter(details).join(", ");
        if details.len() > DETAILS_BYTES_MAX {
            details.truncate(details.floor_char_boundary(DETAILS_BYTES_MAX));
            details.push_str("...");
        }
        write!(f, "PodSecurity \"{}\": {details}", self.standard)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Failure {
    reason: &'static str,
    detail: String,
}

/// The pod under evaluation.
struct EvaluatedPod<'a> {
    meta: Option<&'a ObjectMeta>,
    spec: &'a PodSpec,
    standard: Standard,
}

impl<'a> EvaluatedPod<'a> {
    fn containers(&self) -> impl Iterator<Item = &'a Container> + use<'a> {
        let spec = self.spec;
        let regular = spec.init_containers.iter().chain(&spec.containers);
        regular.chain(&spec.ephemeral_containers)
    }

    /// Names of the containers whose security context matches. An absent context counts as an empty one.
    fn containers_where(&self, mut matches: impl FnMut(&SecurityContext) -> bool) -> Vec<&'a str> {
        let empty = SecurityContext::default();
        let found = self
            .containers()
            .filter(|container| matches(container.security_context.as_ref().unwrap_or(&empty)));
        found.map(|container| container.name.as_str()).collect()
    }

    /// Whether the exemptions for a user namespace apply. A client must have written `hostUsers: false`: with the default, the pod may
    /// still fall back to the host's user namespace.
    fn is_relaxed(&self) -> bool {
        self.standard.version.is_at_least(USER_NAMESPACES_SINCE)
            && self.spec.host_users == Some(false)
            && self.spec.spellings.iter().any(host_users::is_explicit_false)
    }

    /// Whether the level is `restricted` and its version is at least 1.`minor`, so that the checks added in that release apply. Some of
    /// them replace a check of `baseline`.
    fn is_restricted_since(&self, minor: u32) -> bool {
        self.standard.level == Level::Restricted && self.standard.version.is_at_least(minor)
    }
}

fn invalid_value_message(value: &str, rule: &str) -> String {
    format!("Invalid value: \"{}\": {rule}", crate::text::excerpt(value))
}

/// Formats items as `"a", "b"`.
fn quoted(items: impl IntoIterator<Item = impl fmt::Display>) -> String {
    Vec::from_iter(items.into_iter().map(|item| format!("\"{item}\""))).join(", ")
}

fn plural(noun: &str, count: usize) -> String {
    format!("{noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats names as `container "a"` or `containers "a", "b"`.
fn format_names(noun: &str, names: &[&str]) -> String {
    format!("{} {}", plural(noun, names.len()), quoted(names))
}

/// Formats names as `container "a" uses` or `containers "a", "b" use`.
fn format_names_with_verb(noun: &str, names: &[&str]) -> String {
    let verb = if names.len() == 1 { "uses" } else { "use" };
    format!("{} {verb}", format_names(noun, names))
}

/// The places that set a forbidden value: `pod and container "a"`. `None` if there is no such place.
fn describe_setters(in_pod: bool, containers: &[&str]) -> Option<String> {
    match (in_pod, containers.is_empty()) {
        (false, true) => None,
        (true, true) => Some("pod".to_owned()),
        (false, false) => Some(format_names("container", containers)),
        (true, false) => Some(format!("pod and {}", format_names("container", containers))),
    }
}
