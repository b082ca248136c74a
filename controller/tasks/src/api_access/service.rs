//! Stores the Service `default/kubernetes` (Kubernetes, pkg/controlplane/controller/kubernetesservice).

use model::{Kind, default, object};
use proto::v1::int_or_string::Value;
use proto::v1::{IntOrString, Service};
use state::State;
use state::key::ObjectKey;
use state::kinds::services::{KUBERNETES, kubernetes_service};

use super::Plan;

/// The labels by which monitoring tools select the Service.
const LABELS: [(&str, &str); 2] = [("component", "apiserver"), ("provider", "kubernetes")];

/// Returns the key of the Service.
pub(super) fn key() -> ObjectKey {
    ObjectKey::new(Kind::Service, default::NAMESPACE, KUBERNETES)
}

/// Creates the Service or restores its spec. `api_port` is the port of its endpoints, if it has any.
pub(super) fn plan(state: &State, api_port: Option<u16>) -> Plan {
    let Some(mut wanted) = state.settings().and_then(kubernetes_service) else {
        return Plan::Idle;
    };
    let port = wanted.spec.as_mut().and_then(|spec| spec.ports.first_mut());
    if let (Some(port), Some(number)) = (port, api_port) {
        port.target_port = Some(IntOrString {
            value: Some(Value::Number(number.into())),
        });
    }
    match state
        .records()
        .get(&key())
        .and_then(|record| record.typed::<Service>())
    {
        Some(stored) if stored.spec == wanted.spec => Plan::Idle,
        Some(stored) => Plan::update(object::from(Service {
            spec: wanted.spec,
            ..stored.clone()
        })),
        None => {
            let labels = LABELS.map(|(name, value)| (name.to_owned(), value.to_owned()));
            wanted.metadata.get_or_insert_default().labels = labels.into();
            Plan::create(object::from(wanted))
        }
    }
}
