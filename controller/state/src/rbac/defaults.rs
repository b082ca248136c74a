//! The objects that every cluster has: Kubernetes' roles cluster-admin, admin, edit, view and `system:*`, limited to Bulkhead's resources,
//! and the built-in PriorityClasses, StorageClasses and IngressClass.

mod system_roles;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use model::default::RBAC_GROUP;
use model::kinds::{ingress_class, priority_class, storage_class};
use model::rules::BuiltinRole;
use model::{Kind, object};
use proto::Feature;
use proto::v1::object::Object as Any;
use proto::v1::{
    AggregationRule, ClusterRole, ClusterRoleBinding, LabelSelector, Object, ObjectMeta, PolicyRule, RoleRef,
    Subject,
};

use super::ADMINS;

/// The label of built-in roles and bindings, as in Kubernetes.
pub const LABEL: (&str, &str) = ("kubernetes.io/bootstrapping", "rbac-defaults");
/// Unless this annotation is `false`, the cluster adds missing rules to the object, as Kubernetes does.
pub const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
/// The API group of resources that Kubernetes lacks: certificates, images, members and tokens.
pub const BULKHEAD_GROUP: &str = "bulkhead.io";

const READ: &[&str] = &["get", "list", "watch"];
const WRITE: &[&str] = &["create", "delete", "deletecollection", "patch", "update"];
const RBAC_VERBS: &[&str] = &[
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "update",
    "watch",
];

/// The name prefix of the role that holds an aggregated role's built-in rules.
const AGGREGATE_PREFIX: &str = "system:aggregate-to-";

/// Returns all default objects. An aggregated role follows the roles that it selects.
pub fn objects() -> &'static [Object] {
    static OBJECTS: LazyLock<Vec<Object>> = LazyLock::new(build_objects);
    &OBJECTS
}

/// Whether a cluster at this schema level has the default object with this name. An older member would count a newer default object as
/// a user's, and refuse to restore a backup.
pub fn exists_at_level(name: &str, level: u32) -> bool {
    Feature::KubernetesVerbs.is_in(level) || !system_roles::contains(name)
}

/// Returns the default objects for a schema level without aggregated roles.
pub fn unaggregated_objects() -> &'static [Object] {
    static OBJECTS: LazyLock<Vec<Object>> = LazyLock::new(|| {
        let plain = objects()
            .iter()
            .filter(|object| !is_aggregate_source(object))
            .cloned();
        let plain = plain.map(|mut object| {
            if let Some(Any::ClusterRole(role)) = &mut object.object {
                role.aggregation_rule = None;
            }
            object
        });
        plain.collect()
    });
    &OBJECTS
}

fn is_aggregate_source(object: &Object) -> bool {
    object::meta(object).name.starts_with(AGGREGATE_PREFIX)
}

/// Returns the name of the role that holds a built-in aggregated role's own rules, including those that users added before it was
/// aggregated.
pub fn aggregate_source_name(role: &str) -> String {
    format!("{AGGREGATE_PREFIX}{role}")
}

/// Returns the rules that allow everything.
pub fn allow_all_rules() -> Vec<PolicyRule> {
    let mut paths = rule(&[], &[], &["*"]);
    paths.non_resource_ur_ls = vec!["*".to_owned()];
    vec![rule(&["*"], &["*"], &["*"]), paths]
}

/// Returns the label that aggregates a role into the role `to`.
fn aggregate_label(to: &str) -> (String, String) {
    (
        format!("rbac.authorization.k8s.io/aggregate-to-{to}"),
        "true".to_owned(),
    )
}

/// Builds the source role with the rules `own`, and the aggregated role that selects it. The aggregated role also starts with the rules of
/// `before`, and is itself aggregated into the role `gives_to`.
fn aggregated_role(
    name: &str,
    before: Option<&ClusterRole>,
    own: Vec<PolicyRule>,
    gives_to: Option<&str>,
) -> [ClusterRole; 2] {
    let mut part = meta(&aggregate_source_name(name));
    part.labels.extend([aggregate_label(name)]);
    let mut whole = meta(name);
    whole.labels.extend(gives_to.map(aggregate_label));
    let mut rules = before.map(|before| before.rules.clone()).unwrap_or_default();
    rules.extend(own.clone());
    let selector = LabelSelector {
        match_labels: [aggregate_label(name)].into(),
        ..Default::default()
    };
    [
        ClusterRole {
            metadata: Some(part),
            rules: own,
            ..Default::default()
        },
        ClusterRole {
            metadata: Some(whole),
            rules,
            aggregation_rule: Some(AggregationRule {
                cluster_role_selectors: vec![selector],
            }),
            ..Default::default()
        },
    ]
}

/// Subresources other than `status` and `scale`, and whether each needs write access.
const SUBRESOURCES: [(Kind, &str, bool); 8] = [
    (Kind::Pod, "log", false),
    (Kind::Pod, "attach", true),
    (Kind::Pod, "exec", true),
    (Kind::Pod, "eviction", true),
    (Kind::Pod, "ephemeralcontainers", true),
    (Kind::Pod, "portforward", true),
    (Kind::Pod, "resize", true),
    (Kind::Deployment, "rollback", true),
];

/// Builds one rule per API group, for the resources and subresources of the selected kinds.
fn rules_for_kinds(kinds: impl Fn(Kind) -> bool, writes: bool, verbs: &[&str]) -> Vec<PolicyRule> {
    let mut groups: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for kind in Kind::ALL.into_iter().filter(|kind| kinds(*kind)) {
        let resources = groups.entry(kind.group()).or_default();
        resources.insert(kind.plural().to_owned());
        let observed = kind.has_status() && !writes;
        let parts = SUBRESOURCES
            .iter()
            .filter(|(of, _, written)| *of == kind && *written == writes);
        let parts = parts.map(|(_, part, _)| *part);
        let parts = parts
            .chain(kind.has_replicas().then_some("scale"))
            .chain(observed.then_some("status"));
        resources.extend(parts.map(|part| format!("{}/{part}", kind.plural())));
    }
    let rules = groups.into_iter().map(|(group, resources)| {
        let resources: Vec<&str> = resources.iter().map(String::as_str).collect();
        rule(&[group], &resources, verbs)
    });
    rules.collect()
}

fn build_objects() -> Vec<Object> {
    let reads = |least: BuiltinRole| move |kind: Kind| kind.about().read_by == least;
    let writes = |least: BuiltinRole| move |kind: Kind| kind.about().written_by == least;
    let mut view = rules_for_kinds(reads(BuiltinRole::View), false, READ);
    view.push(rule(&["events.k8s.io"], &["events"], READ));
    view.push(rule(&["metrics.k8s.io"], &["pods"], READ));
    let mut edit = rules_for_kinds(reads(BuiltinRole::Edit), false, READ);
    edit.extend(rules_for_kinds(writes(BuiltinRole::Edit), true, WRITE));
    edit.push(rule(&[""], &["serviceaccounts"], &["impersonate"]));
    edit.push(rule(&[""], &["serviceaccounts/token"], &["create"]));
    edit.push(rule(&[""], &["pods/proxy", "services/proxy"], RBAC_VERBS));
    edit.push(rule(
        &[""],
        &["pods/attach", "pods/exec", "pods/portforward"],
        READ,
    ));
    // `kubectl patch --subresource` reads the subresource first. The response is the pod, which `view` can read anyway.
    edit.push(rule(&[""], &["pods/resize"], &["get"]));
    edit.push(rule(&["events.k8s.io"], &["events"], WRITE));
    let mut admin = rules_for_kinds(writes(BuiltinRole::Admin), true, RBAC_VERBS);
    admin.push(rule(
        &["authorization.k8s.io"],
        &["localsubjectaccessreviews"],
        &["create"],
    ));
    let view = aggregated_role("view", None, view, Some("edit"));
    let edit = aggregated_role("edit", Some(&view[1]), edit, Some("admin"));
    let admin = aggregated_role("admin", Some(&edit[1]), admin, None);
    let cluster_admin = ClusterRole {
        metadata: Some(meta("cluster-admin")),
        rules: allow_all_rules(),
        ..Default::default()
    };
    // Charts bind this role for programs that review tokens and access, such as Vault and metrics proxies.
    let delegator = ClusterRole {
        metadata: Some(meta("system:auth-delegator")),
        rules: vec![
            rule(&["authentication.k8s.io"], &["tokenreviews"], &["create"]),
            rule(&["authorization.k8s.io"], &["subjectaccessreviews"], &["create"]),
        ],
        ..Default::default()
    };
    let roles = [cluster_admin, delegator]
        .into_iter()
        .chain(view)
        .chain(edit)
        .chain(admin);
    let binding = group_binding("cluster-admin", ADMINS);
    let classes = priority_class::builtin_classes().map(object::from);
    let objects = roles.map(object::from).chain([object::from(binding)]);
    let storage = storage_class::builtin_classes().map(object::from);
    let default_ingress_class = object::from(ingress_class::builtin_class());
    objects
        .chain(classes)
        .chain(storage)
        .chain([default_ingress_class])
        .chain(system_roles::objects())
        .collect()
}

/// Binds a ClusterRole to a group, under the role's name.
fn group_binding(role: &str, group: &str) -> ClusterRoleBinding {
    ClusterRoleBinding {
        metadata: Some(meta(role)),
        role_ref: Some(RoleRef {
            api_group: RBAC_GROUP.to_owned(),
            kind: Kind::ClusterRole.as_str().to_owned(),
            name: role.to_owned(),
        }),
        subjects: vec![Subject {
            kind: "Group".to_owned(),
            api_group: RBAC_GROUP.to_owned(),
            name: group.to_owned(),
            namespace: String::new(),
        }],
        ..Default::default()
    }
}

fn meta(name: &str) -> ObjectMeta {
    let (label, value) = LABEL;
    ObjectMeta {
        name: name.to_owned(),
        labels: [(label.to_owned(), value.to_owned())].into(),
        annotations: [(AUTOUPDATE.to_owned(), "true".to_owned())].into(),
        ..Default::default()
    }
}

fn rule(groups: &[&str], resources: &[&str], verbs: &[&str]) -> PolicyRule {
    let to_strings = |to_strings: &[&str]| to_strings.iter().map(|text| (*text).to_owned()).collect();
    PolicyRule {
        verbs: to_strings(verbs),
        api_groups: to_strings(groups),
        resources: to_strings(resources),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats a role's own rules as lines like `list,watch of pods pods/log`.
    fn own_rules(role: &str) -> Vec<String> {
        let name = aggregate_source_name(role);
        let mut roles = objects().iter().filter_map(object::of::<ClusterRole>);
        let role = roles.find(|role| role.metadata.as_ref().is_some_and(|meta| meta.name == name));
        let rules = role.expect("the role exists").rules.iter();
        rules
            .map(|rule| format!("{} of {}", rule.verbs.join(","), rule.resources.join(" ")))
            .collect()
    }

    /// Whether a formatted rule has these verbs and resources. Extra resources are allowed, so that adding a kind does not break the test.
    fn rule_covers(rule: &str, verbs: &str, resources: &str) -> bool {
        let Some((found, there)) = rule.split_once(" of ") else {
            return false;
        };
        let there: Vec<&str> = there.split(' ').collect();
        found == verbs && resources.split(' ').all(|resource| there.contains(&resource))
    }

    #[test]
    fn default_objects_are_valid() {
        for default in objects() {
            let mut default = default.clone();
            model::default::apply_defaults(&mut default);
            assert_eq!(
                model::validate::object(&default),
                [],
                "{}",
                object::display(&default)
            );
        }
    }

    #[test]
    fn default_roles_grant_the_declared_access() {
        let read = "get,list,watch";
        let write = "create,delete,deletecollection,patch,update";
        let both = "create,delete,deletecollection,get,list,patch,update,watch";
        for (role, verbs, resources) in [
            (
                "view",
                read,
                "configmaps events namespaces pods pods/log pods/status serviceaccounts",
            ),
            (
                "view",
                read,
                "deployments deployments/scale deployments/status replicasets replicasets/scale replicasets/status",
            ),
            ("edit", read, "secrets"),
            ("edit", "get", "pods/resize"),
            (
                "edit",
                write,
                "configmaps pods pods/ephemeralcontainers pods/exec pods/portforward pods/resize secrets serviceaccounts",
            ),
            (
                "edit",
                write,
                "deployments deployments/rollback deployments/scale replicasets replicasets/scale",
            ),
            ("edit", "impersonate", "serviceaccounts"),
            ("edit", "create", "serviceaccounts/token"),
            ("admin", both, "rolebindings roles"),
        ] {
            let rules = own_rules(role);
            assert!(
                rules.iter().any(|rule| rule_covers(rule, verbs, resources)),
                "{role} {resources}: {rules:?}"
            );
        }
        let all = ["view", "edit", "admin"].map(own_rules).concat().join(" ");
        assert!(!all.contains("nodes") && !all.contains("clusterroles"), "{all}");
        assert!(!own_rules("view").join(" ").contains("secrets"));
    }
}
