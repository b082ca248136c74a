//! Decides which pods get a service account token.
//!
//! A token reaches a pod in one of two ways. The agent mounts it if [`State::mounts_token`] is true when the pod is sent to its node. In
//! the compatibility mode, and for a `default` account that a binding names, the token is instead a volume in the spec of a new pod. So a
//! change of the mode or of a binding never affects an existing pod.

use imbl::OrdSet;
use model::Kind;
use model::annotations::compatibility;
use model::default::SERVICE_ACCOUNT;
use model::pod_spec::token_volume;
use proto::Feature;
use proto::v1::{PodSpec, ServiceAccount, Subject};
use smol_str::SmolStr;

use crate::key::ObjectKey;
use crate::record::Record;
use crate::store::State;
use crate::{identity, rbac};

/// The bindings that name a `default` ServiceAccount, each after that account's namespace.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DefaultAccountBindings(OrdSet<(SmolStr, ObjectKey)>);

impl DefaultAccountBindings {
    /// Updates the index after an object was created, changed or removed.
    pub(crate) fn update(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        if !matches!(key.kind, Kind::RoleBinding | Kind::ClusterRoleBinding) {
            return;
        }
        for namespace in default_account_namespaces(old) {
            self.0.remove(&(namespace.into(), key.clone()));
        }
        for namespace in default_account_namespaces(new) {
            self.0.insert((namespace.into(), key.clone()));
        }
    }

    fn contains(&self, namespace: &str) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let first = (SmolStr::from(namespace), ObjectKey::new(Kind::Namespace, "", ""));
        let found = self.0.range(first..).next();
        found.is_some_and(|(other, _)| other.as_str() == namespace)
    }
}

impl State {
    /// Whether an administrator has chosen Kubernetes' defaults for tokens and unknown fields.
    pub fn is_compatibility_mode(&self) -> bool {
        let namespace = self.namespace(compatibility::NAMESPACE);
        let meta = namespace.and_then(|namespace| namespace.metadata.as_ref());
        self.supports(Feature::CompatibilityMode) && meta.is_some_and(compatibility::is_enabled)
    }

    /// Whether the agent mounts a token in a pod. The pod's `automountServiceAccountToken` overrides its account's. If neither is set, a
    /// pod that names an account gets one, as in Kubernetes. Unlike in Kubernetes, a pod with the `default` account gets none: few such
    /// programs need it, and an intruder could use it.
    pub fn mounts_token(&self, namespace: &str, spec: &PodSpec) -> bool {
        let is_named = account_name(spec) != SERVICE_ACCOUNT;
        let automount = self.automount(namespace, spec);
        automount.unwrap_or(is_named && self.supports(Feature::NamedAccountTokens))
    }

    /// Adds the token's volume to a new pod, if the compatibility mode or a binding requires that. A second call only mounts the volume
    /// in containers that were added meanwhile.
    pub fn add_token_volume(&self, namespace: &str, spec: &mut PodSpec) {
        if self.gets_token_volume(namespace, spec) {
            // The name has no random part, because the pods of a workload share one spec.
            token_volume::add(spec, &identity::name(token_volume::NAME_PREFIX, &[namespace]));
        }
    }

    /// Whether a new pod gets the token's volume.
    pub(crate) fn gets_token_volume(&self, namespace: &str, spec: &PodSpec) -> bool {
        let is_bound_default = self.supports(Feature::CompatibilityMode)
            && account_name(spec) == SERVICE_ACCOUNT
            && self.indices.default_account_bindings.contains(namespace);
        (is_bound_default || self.is_compatibility_mode()) && self.automount(namespace, spec) != Some(false)
    }

    /// Returns the `automountServiceAccountToken` of a pod, or else of its service account.
    pub(crate) fn automount(&self, namespace: &str, spec: &PodSpec) -> Option<bool> {
        spec.automount_service_account_token.or_else(|| {
            let key = ObjectKey::new(Kind::ServiceAccount, namespace, account_name(spec));
            let account = self.records.get(&key)?.typed::<ServiceAccount>()?;
            account.automount_service_account_token
        })
    }
}

/// Returns the name of a pod's service account. A shared template omits the default.
pub(crate) fn account_name(spec: &PodSpec) -> &str {
    match spec.service_account_name.as_str() {
        "" => SERVICE_ACCOUNT,
        name => name,
    }
}

/// Returns the namespace and the name of the service account that a subject names.
pub(crate) fn named_account(subject: &Subject) -> Option<(&str, &str)> {
    match subject.kind.as_str() {
        "ServiceAccount" => Some((&subject.namespace, &subject.name)),
        "User" => rbac::parse_account_user(&subject.name),
        _ => None,
    }
}

fn default_account_namespaces(binding: Option<&Record>) -> impl Iterator<Item = &str> {
    let parts = match binding {
        Some(Record::Whole(object)) => rbac::binding_parts(object),
        Some(Record::Pod(_)) | None => None,
    };
    let subjects = parts.into_iter().flat_map(|(_, subjects)| subjects);
    let accounts = subjects.filter_map(named_account);
    accounts.filter_map(|(namespace, name)| (name == SERVICE_ACCOUNT).then_some(namespace))
}
