//! Sends each step of a sequence as a user whose role has only the permission that Kubernetes requires for that step.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::requests::{Resource, Step};

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Permission {
    verbs: &'static [&'static str],
    /// Empty, or with a leading slash.
    subresource: String,
}

/// Returns the steps with their users, preceded by the steps that create the roles and bindings.
pub(super) fn restrict(resource: &Resource, mut steps: Vec<Step>) -> Vec<Step> {
    let mut needed = BTreeSet::from_iter(steps.iter_mut().map(|step| assign_user(resource, step)));
    // kube-apiserver's authorizer receives roles and bindings asynchronously but in order, so only the last ones are awaited.
    let send = format!("GET {}?labelSelector=absent", resource.collection);
    let mut barrier = Step::new(send, Value::Null);
    barrier.until = Some(200);
    let last = assign_user(resource, &mut barrier);
    needed.remove(&last);
    let grants = needed
        .iter()
        .chain([&last])
        .flat_map(|permission| permission.grant(resource));
    grants.chain([barrier]).chain(steps).collect()
}

fn assign_user(resource: &Resource, step: &mut Step) -> Permission {
    let (method, target) = step.send.split_once(' ').expect("a method and a path");
    let path = target.split_once('?').map_or(target, |(path, _)| path);
    let subresource = path.strip_prefix(&resource.path());
    let verbs: &[&str] = match (method, subresource) {
        ("GET", Some(_)) => &["get"],
        ("GET", None) => &["list"],
        ("WATCH", _) => &["watch"],
        ("POST", _) => &["create"],
        ("PUT" | "EDIT", _) => &["update"],
        ("MERGE" | "STRATEGIC" | "JSONPATCH", _) => &["patch"],
        ("APPLY", _) => &["create", "patch"],
        ("DELETE", Some(_)) => &["delete"],
        ("DELETE", None) => &["deletecollection"],
        _ => panic!("no verb for {}", step.send),
    };
    let permission = Permission {
        verbs,
        subresource: subresource.unwrap_or_default().to_owned(),
    };
    step.headers
        .insert("impersonate-user".to_owned(), permission.user());
    permission
}

impl Permission {
    /// Returns the name of the user, which also names the role and the binding.
    fn user(&self) -> String {
        format!(
            "$ns-{}{}",
            self.verbs.join("-"),
            self.subresource.replace('/', "-")
        )
    }

    fn grant(&self, resource: &Resource) -> [Step; 2] {
        let version = resource.object["apiVersion"].as_str().expect("an apiVersion");
        let group = version.split_once('/').map_or("", |(group, _)| group);
        let (_, plural) = resource.collection.rsplit_once('/').expect("a path");
        let name = format!("{plural}{}", self.subresource);
        let mut rules = vec![json!({ "apiGroups": [group], "resources": [name], "verbs": self.verbs })];
        // Writing a role or a binding grants permissions that the user lacks.
        if group == RBAC_GROUP {
            rules.push(json!({ "apiGroups": [group], "resources": ["roles", "clusterroles"], "verbs": ["bind", "escalate"] }));
        }
        let (kind, stem) = match resource.has("namespaced") {
            true => ("Role", "namespaces/$ns/role"),
            false => ("ClusterRole", "clusterrole"),
        };
        let user = self.user();
        let role = json!({ "metadata": { "name": user }, "rules": rules });
        let binding = json!({
            "metadata": { "name": user }, "roleRef": { "kind": kind, "name": user }, "subjects": [{ "kind": "User", "name": user }],
        });
        [
            Step::new(format!("POST /apis/{RBAC_GROUP}/v1/{stem}s"), role),
            Step::new(format!("POST /apis/{RBAC_GROUP}/v1/{stem}bindings"), binding),
        ]
        .map(|mut step| {
            step.is_auxiliary = true;
            step
        })
    }
}
