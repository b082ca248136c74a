//! The objects that the leader maintains for the aggregation layer. These functions are pure.

use std::collections::BTreeMap;

use leader::Write;
use model::kinds::api_service::{self, AUTHENTICATION_CONFIG_MAP, AVAILABLE, SYSTEM_NAMESPACE};
use model::{Kind, object};
use proto::Feature;
use proto::state::v1::Transaction;
use proto::v1::{ApiService, ApiServiceSpec, Condition, ConfigMap, Object, ObjectMeta};
use state::key::ObjectKey;
use state::{State, identity};

use super::front_proxy::CLIENT_NAME;
use super::{GROUP_HEADER, USER_HEADER, all_api_services};

/// The label of the APIServices of built-in groups.
const AUTOMANAGED: (&str, &str) = ("kube-aggregator.kubernetes.io/automanaged", "onstart");
/// Kubernetes gives the core group this priority, and its other groups slightly lower ones (cmd/kube-apiserver/app/aggregator.go).
const CORE_GROUP_PRIORITY: i32 = 18_000;
const GROUP_PRIORITY: i32 = 17_000;
const VERSION_PRIORITY: i32 = 15;

/// The PEM certificates with which aggregated APIs verify clients.
pub(super) struct ClientAuthorities {
    pub(super) cluster: String,
    pub(super) front_proxy: String,
}

/// Returns the transactions that create or repair the built-in objects.
pub(super) fn plan(state: &State, authorities: &ClientAuthorities) -> Vec<Transaction> {
    let mut transactions = Vec::new();
    // An older member would count the APIService of a newer group as a user's object, and refuse to restore a backup.
    let newer = [Kind::FlowSchema.group(), Kind::ResourceClaim.group()];
    let wanted = api_service::built_in_versions()
        .into_iter()
        .filter(|(group, _)| state.supports(Feature::InactiveKinds) || !newer.contains(group))
        .map(local_api_service);
    let missing = wanted.filter(|api| !state.contains(&object::key(api)));
    let missing = Transaction::from_iter(missing.flat_map(|api| {
        let api = with_new_uid(state, api);
        [Write::put(api.clone()), status_write(api, local_condition())]
    }));
    transactions.extend((!missing.operations.is_empty()).then_some(missing));
    let local = all_api_services(state).filter(|api| api_service::service(api).is_none());
    transactions.extend(local.filter_map(|api| set_availability(api, local_condition())));
    if state.namespace(SYSTEM_NAMESPACE).is_some() {
        transactions.extend(plan_config_map(state, authorities));
    }
    transactions
}

/// Builds an Available condition.
pub(super) fn availability(is_available: bool, reason: &str, message: String) -> Condition {
    Condition {
        r#type: AVAILABLE.to_owned(),
        status: if is_available { "True" } else { "False" }.to_owned(),
        reason: reason.to_owned(),
        message,
        ..Condition::default()
    }
}

/// Returns the transaction that sets the Available condition and keeps all others, or `None` if it is set already.
pub(super) fn set_availability(api: &ApiService, wanted: Condition) -> Option<Transaction> {
    let is_same = |old: &Condition| {
        (&old.status, &old.reason, &old.message) == (&wanted.status, &wanted.reason, &wanted.message)
    };
    if api_service::availability(api).is_some_and(is_same) {
        return None;
    }
    Some(status_write(object::from(api.clone()), wanted).into())
}

fn local_condition() -> Condition {
    availability(true, "Local", "Local APIServices are always available".to_owned())
}

fn local_api_service((group, version): (&str, &str)) -> Object {
    object::from(ApiService {
        metadata: Some(ObjectMeta {
            name: format!("{version}.{group}"),
            labels: [(AUTOMANAGED.0.to_owned(), AUTOMANAGED.1.to_owned())].into(),
            ..ObjectMeta::default()
        }),
        spec: Some(ApiServiceSpec {
            group: group.to_owned(),
            version: version.to_owned(),
            group_priority_minimum: if group.is_empty() {
                CORE_GROUP_PRIORITY
            } else {
                GROUP_PRIORITY
            },
            version_priority: VERSION_PRIORITY,
            ..ApiServiceSpec::default()
        }),
        ..ApiService::default()
    })
}

/// The keys are those that k8s.io/apiserver reads (pkg/server/options/authentication.go). Keys that users added stay.
fn plan_config_map(state: &State, authorities: &ClientAuthorities) -> Option<Transaction> {
    let list = |item: &str| serde_json::json!([item]).to_string();
    let wanted = [
        ("client-ca-file", authorities.cluster.clone()),
        ("requestheader-client-ca-file", authorities.front_proxy.clone()),
        ("requestheader-allowed-names", list(CLIENT_NAME)),
        ("requestheader-username-headers", list(USER_HEADER)),
        ("requestheader-group-headers", list(GROUP_HEADER)),
        ("requestheader-extra-headers-prefix", list("X-Remote-Extra-")),
    ];
    let wanted: BTreeMap<String, String> = wanted.map(|(key, value)| (key.to_owned(), value)).into();
    let key = ObjectKey::new(Kind::ConfigMap, SYSTEM_NAMESPACE, AUTHENTICATION_CONFIG_MAP);
    let Some(stored) = state
        .records()
        .get(&key)
        .and_then(|record| record.typed::<ConfigMap>())
    else {
        let new = object::from(ConfigMap {
            metadata: Some(ObjectMeta {
                name: key.name().to_owned(),
                namespace: key.namespace().to_owned(),
                ..ObjectMeta::default()
            }),
            data: wanted,
            ..ConfigMap::default()
        });
        return Some(Write::put(with_new_uid(state, new)).into());
    };
    if wanted
        .iter()
        .all(|(key, value)| stored.data.get(key) == Some(value))
    {
        return None;
    }
    let mut repaired = stored.clone();
    repaired.data.extend(wanted);
    Some(Write::put(object::from(repaired)).into())
}

/// The UID derives from the revision, so a recreated object gets a new one.
fn with_new_uid(state: &State, mut new: Object) -> Object {
    let (key, revision) = (object::key(&new), state.revision().to_string());
    object::meta_mut(&mut new).uid = identity::uid(&["aggregator", &key.kind, &key.name, &revision]);
    new
}

/// Available is the first condition, where Kubernetes' conformance test expects it.
fn status_write(mut api: Object, available: Condition) -> Write {
    if object::conditions(&api).is_empty() {
        object::init_status(&mut api);
    }
    if let Some(conditions) = object::conditions_mut(&mut api) {
        conditions.retain(|condition| condition.r#type != AVAILABLE);
        conditions.insert(0, available);
    }
    Write::status(api)
}
