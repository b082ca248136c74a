//! The token volume, image pull secrets and default tolerations that Kubernetes writes into a new pod before webhooks see it
//! (plugin/pkg/admission, `serviceaccount` and `defaulttolerationseconds`).
//!
//! In Bulkhead a pod behaves as if it had them, but does not store them. They are added for a review, and removed again unless a mutation
//! has changed them or depends on them.

use std::sync::LazyLock;

use model::pod_spec::taint::{NO_EXECUTE, UNREACHABLE};
use model::pod_spec::token_volume::{self, MOUNT_PATH, NAME_PREFIX};
use model::{Kind, client_view, default, object};
use proto::v1::{Container, Pod, PodSpec};
use serde_json::{Value, json};
use state::State;

const DEFAULT_TOLERATED_TAINTS: [&str; 2] = ["node.kubernetes.io/not-ready", UNREACHABLE];
/// A toleration counts from the end of the node's lease, and pods are replaced at that time. Kubernetes writes 300.
const DEFAULT_TOLERATION_SECONDS: i32 = 0;
const PULL_SECRETS: &str = "imagePullSecrets";

struct Token {
    volume: Value,
    mount: Value,
}

static TOKEN: LazyLock<Token> = LazyLock::new(|| {
    let mut spec = PodSpec {
        containers: vec![Container::default()],
        ..PodSpec::default()
    };
    token_volume::add(&mut spec, &format!("{NAME_PREFIX}token"));
    let pod = client_view::to_json(&object::from(Pod {
        spec: Some(spec),
        ..Pod::default()
    }));
    Token {
        volume: pod["spec"]["volumes"][0].clone(),
        mount: pod["spec"]["containers"][0]["volumeMounts"][0].clone(),
    }
});

/// The values that were added to one pod.
pub(super) struct ImpliedValues {
    tolerations: Vec<Value>,
    has_token: bool,
    pull_secrets: Option<Value>,
}

impl ImpliedValues {
    /// Adds the values to the JSON of a pod's spec.
    pub(super) fn add(state: &State, namespace: &str, spec: &mut Value) -> Self {
        let missing = DEFAULT_TOLERATED_TAINTS.into_iter().filter(|key| {
            let covers =
                |value: &Value, wanted: &str| ["", wanted].contains(&value.as_str().unwrap_or_default());
            !items(&spec["tolerations"])
                .any(|own| covers(&own["key"], key) && covers(&own["effect"], NO_EXECUTE))
        });
        let tolerations = Vec::from_iter(missing.map(|key| {
            json!({ "key": key, "operator": "Exists", "effect": NO_EXECUTE, "tolerationSeconds": DEFAULT_TOLERATION_SECONDS })
        }));
        for toleration in &tolerations {
            push(&mut spec["tolerations"], toleration);
        }
        let account = PodSpec {
            service_account_name: spec["serviceAccountName"].as_str().unwrap_or_default().to_owned(),
            automount_service_account_token: spec["automountServiceAccountToken"].as_bool(),
            ..PodSpec::default()
        };
        let has_volume = items(&spec["volumes"]).any(|volume| {
            volume["name"]
                .as_str()
                .is_some_and(|name| name.starts_with(NAME_PREFIX))
        });
        let has_token = !has_volume && state.mounts_token(namespace, &account) && mount_token(spec);
        if has_token {
            push(&mut spec["volumes"], &TOKEN.volume);
        }
        Self {
            tolerations,
            has_token,
            pull_secrets: add_pull_secrets(state, namespace, spec),
        }
    }

    /// Removes the values that are still implied from the mutated spec.
    pub(super) fn remove(self, spec: &mut Value) {
        remove_items(spec, "tolerations", |toleration| {
            self.tolerations.contains(toleration)
        });
        if spec.get(PULL_SECRETS) == self.pull_secrets.as_ref() {
            remove_items(spec, PULL_SECRETS, |_| true);
        }
        if !self.has_token {
            return;
        }
        let is_token = |item: &Value| item["name"] == TOKEN.volume["name"];
        let is_changed = items(&spec["volumes"]).any(|volume| is_token(volume) && *volume != TOKEN.volume);
        let has_other_mount = containers(spec).any(|container| {
            items(&container["volumeMounts"]).any(|mount| is_token(mount) && *mount != TOKEN.mount)
        });
        if is_changed || has_other_mount {
            mount_token(spec); // for injected containers
            return;
        }
        remove_items(spec, "volumes", is_token);
        containers(spec).for_each(|container| remove_items(container, "volumeMounts", is_token));
    }
}

/// Gives a pod without image pull secrets those of its ServiceAccount, and returns them.
fn add_pull_secrets(state: &State, namespace: &str, spec: &mut Value) -> Option<Value> {
    if items(&spec[PULL_SECRETS]).next().is_some() {
        return None;
    }
    let name = spec["serviceAccountName"]
        .as_str()
        .unwrap_or(default::SERVICE_ACCOUNT);
    let account = state.get(&object::make_key(Kind::ServiceAccount, namespace, name))?;
    let secrets = client_view::to_json(&account).get_mut(PULL_SECRETS)?.take();
    spec[PULL_SECRETS] = secrets.clone();
    Some(secrets)
}

/// Adds the mount to each container without one at its path. Returns whether there was such a container.
fn mount_token(spec: &mut Value) -> bool {
    let mut is_added = false;
    for container in containers(spec) {
        if !items(&container["volumeMounts"]).any(|mount| mount["mountPath"] == MOUNT_PATH) {
            push(&mut container["volumeMounts"], &TOKEN.mount);
            is_added = true;
        }
    }
    is_added
}

fn containers(spec: &mut Value) -> impl Iterator<Item = &mut Value> {
    let fields = spec.as_object_mut().into_iter().flatten();
    let lists = fields.filter(|(name, _)| ["containers", "initContainers"].contains(&name.as_str()));
    lists.filter_map(|(_, list)| list.as_array_mut()).flatten()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn push(list: &mut Value, item: &Value) {
    match list {
        Value::Array(items) => items.push(item.clone()),
        absent => *absent = json!([item]),
    }
}

/// Removes items from a list, and the list if it becomes empty.
fn remove_items(parent: &mut Value, field: &str, is_removed: impl Fn(&Value) -> bool) {
    if let Value::Object(fields) = parent
        && let Some(Value::Array(items)) = fields.get_mut(field)
    {
        items.retain(|item| !is_removed(item));
        if items.is_empty() {
            fields.shift_remove(field);
        }
    }
}
