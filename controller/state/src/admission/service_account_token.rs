//! Decides which pods get a service account token.

use model::Kind;
use model::annotations::compatibility;
use model::default::SERVICE_ACCOUNT;
use proto::v1::{PodSpec, ServiceAccount};

use crate::key::ObjectKey;
use crate::schema_level::{COMPATIBILITY_MODE, NAMED_ACCOUNT_TOKENS};
use crate::store::State;

impl State {
    /// Whether an administrator has chosen Kubernetes' defaults for tokens and unknown fields.
    pub fn is_compatibility_mode(&self) -> bool {
        let namespace = self.namespace(compatibility::NAMESPACE);
        let meta = namespace.and_then(|namespace| namespace.metadata.as_ref());
        self.level() >= COMPATIBILITY_MODE && meta.is_some_and(compatibility::is_enabled)
    }

    /// Whether a pod gets a token. The pod's `automountServiceAccountToken` overrides its account's. If neither is set, a pod that names an
    /// account gets one, as in Kubernetes. Unlike in Kubernetes, a pod with the `default` account gets none: few such programs need it, and
    /// an intruder could use it.
    pub fn mounts_token(&self, namespace: &str, spec: &PodSpec) -> bool {
        let name = match spec.service_account_name.as_str() {
            "" => SERVICE_ACCOUNT,
            name => name,
        };
        let automount = spec.automount_service_account_token;
        let automount = automount.or_else(|| self.account_automount(namespace, name));
        automount.unwrap_or(name != SERVICE_ACCOUNT && self.level() >= NAMED_ACCOUNT_TOKENS)
    }

    /// Returns a service account's `automountServiceAccountToken`.
    pub(crate) fn account_automount(&self, namespace: &str, name: &str) -> Option<bool> {
        let key = ObjectKey::new(Kind::ServiceAccount, namespace, name);
        let account = self.records.get(&key)?.typed::<ServiceAccount>()?;
        account.automount_service_account_token
    }
}
