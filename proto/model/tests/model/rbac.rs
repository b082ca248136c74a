//! Validation of ServiceAccounts, roles and bindings, and of updates to them.

use crate::helpers::assert_single_error;
use model::read::manifests;
use model::{default, object, validate};
use proto::v1::{Object, Pod, RoleBinding};

/// Parses and defaults an object, as the API server does.
fn read(text: &str) -> Object {
    let mut object = manifests("f.yaml", text.as_bytes())
        .expect("a manifest")
        .remove(0)
        .object;
    default::apply_defaults(&mut object);
    assert_eq!(validate::object(&object), [], "{text}");
    object
}

fn rbac_manifest(kind: &str, rest: &str) -> String {
    format!("{{apiVersion: rbac.authorization.k8s.io/v1, kind: {kind}, metadata: {{name: x}}{rest}}}\n")
}

fn binding(kind: &str, role: &str, subject: &str) -> String {
    rbac_manifest(
        kind,
        &format!(
            ", roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: {role}, name: r}}, subjects: [{subject}]"
        ),
    )
}

#[test]
fn rbac_objects_valid_in_kubernetes_are_accepted() {
    for text in [
        rbac_manifest("Role", ""),
        rbac_manifest("Role", ", rules: [{apiGroups: [''], resources: [pods, pods/log], verbs: [get], resourceNames: [a]}]"),
        rbac_manifest("ClusterRole", ", rules: [{nonResourceURLs: [/healthz, /x/*], verbs: [get]}]"),
        "{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: 'system:a b'}}".to_owned(),
        "{apiVersion: v1, kind: ServiceAccount, metadata: {name: robot}, automountServiceAccountToken: false}".to_owned(),
        "{apiVersion: v1, kind: ServiceAccount, metadata: {name: robot}, automountServiceAccountToken: true}".to_owned(),
        binding("RoleBinding", "Role", "{kind: User, name: ann@example.com}"),
        binding("ClusterRoleBinding", "ClusterRole", "{kind: ServiceAccount, name: s, namespace: shop}"),
    ] {
        read(&text);
    }
}

#[test]
fn api_groups_of_subjects_and_role_ref_are_defaulted() {
    let text = rbac_manifest(
        "RoleBinding",
        ", roleRef: {kind: Role, name: r}, subjects: [{kind: Group, name: g}, {kind: ServiceAccount, name: s, namespace: shop}]",
    );
    let binding = object::into::<RoleBinding>(read(&text)).unwrap();
    assert_eq!(binding.role_ref.unwrap().api_group, default::RBAC_GROUP);
    let groups: Vec<&str> = binding
        .subjects
        .iter()
        .map(|one| one.api_group.as_str())
        .collect();
    assert_eq!(groups, [default::RBAC_GROUP, ""]);
}

#[test]
fn invalid_rules_and_bindings_are_rejected() {
    let rules = |rule: &str| format!(", rules: [{rule}]");
    for (kind, rule, path, message) in [
        (
            "Role",
            "{apiGroups: [''], resources: [pods]}",
            "rules[0].verbs",
            "at least one",
        ),
        (
            "Role",
            "{resources: [pods], verbs: [get]}",
            "rules[0].apiGroups",
            "at least one",
        ),
        (
            "ClusterRole",
            "{apiGroups: [''], verbs: [get]}",
            "rules[0].resources",
            "at least one",
        ),
        (
            "Role",
            "{nonResourceURLs: [/x], verbs: [get]}",
            "rules[0].nonResourceURLs",
            "non-resource URLs are not namespaced",
        ),
        (
            "ClusterRole",
            "{nonResourceURLs: [/x], apiGroups: [''], resources: [pods], verbs: [get]}",
            "rules[0].nonResourceURLs",
            "a rule is about resources or",
        ),
    ] {
        assert_single_error(&rbac_manifest(kind, &rules(rule)), path, message);
    }
    let of_user = |kind: &str, subject: &str| binding(kind, "ClusterRole", subject);
    for (text, path, message) in [
        (
            of_user("RoleBinding", "{kind: user, name: a}"),
            "subjects[0].kind",
            "must be User, Group or ServiceAccount",
        ),
        (
            of_user("RoleBinding", "{kind: User}"),
            "subjects[0].name",
            "is required",
        ),
        (
            of_user("ClusterRoleBinding", "{kind: ServiceAccount, name: a}"),
            "subjects[0].namespace",
            "is required",
        ),
        (
            of_user(
                "RoleBinding",
                "{kind: ServiceAccount, name: a, namespace: b, apiGroup: x}",
            ),
            "subjects[0].apiGroup",
            "must be empty",
        ),
        (
            of_user("RoleBinding", "{kind: Group, name: a, apiGroup: x}"),
            "subjects[0].apiGroup",
            "must be rbac.",
        ),
        (
            binding("ClusterRoleBinding", "Role", ""),
            "roleRef.kind",
            "must be ClusterRole",
        ),
        (rbac_manifest("RoleBinding", ""), "roleRef", "is required"),
        (
            rbac_manifest("ClusterRole", ", aggregationRule: {}"),
            "aggregationRule.clusterRoleSelectors",
            "at least one selector",
        ),
        (
            rbac_manifest(
                "ClusterRole",
                ", aggregationRule: {clusterRoleSelectors: [{}, {matchExpressions: [{key: a, operator: Has}]}]}",
            ),
            "aggregationRule.clusterRoleSelectors[1].matchExpressions[0].operator",
            "must be In",
        ),
        (
            rbac_manifest("Role", ", aggregationRule: {}"),
            "aggregationRule",
            "unknown field",
        ),
    ] {
        assert_single_error(&text, path, message);
    }
}

#[test]
fn role_ref_is_immutable() {
    let before = read(&binding("RoleBinding", "Role", "{kind: User, name: a}"));
    let others = read(&binding("RoleBinding", "Role", "{kind: User, name: b}"));
    assert_eq!(validate::update(&before, &others), []);
    let another = read(&binding("RoleBinding", "ClusterRole", "{kind: User, name: a}"));
    let errors = validate::update(&before, &another);
    assert_eq!(errors.len(), 1, "{errors:?}");
    assert_eq!(errors[0].path, "roleRef");
}

#[test]
fn a_pod_without_a_service_account_has_the_default_one() {
    let pod = |spec: &str| {
        let text = format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: p}}, spec: {{containers: [{{name: c, image: i}}]{spec}}}}}"
        );
        object::into::<Pod>(read(&text))
            .unwrap()
            .spec
            .unwrap()
            .service_account_name
    };
    assert_eq!(pod(""), "default");
    assert_eq!(
        pod(", serviceAccountName: robot, automountServiceAccountToken: true"),
        "robot"
    );
    assert_single_error(
        &crate::helpers::pod("", ", serviceAccountName: Robot"),
        "spec.serviceAccountName",
        "`Robot` is not a DNS-1123 name",
    );
}

#[test]
fn subject_namespace_defaults_to_that_of_the_binding() {
    let account = "{kind: ServiceAccount, name: s}";
    let text = binding("RoleBinding", "Role", account);
    let read =
        object::into::<RoleBinding>(read(&text.replace("name: x", "name: x, namespace: shop"))).unwrap();
    assert_eq!(read.subjects[0].namespace, "shop");
    assert_single_error(
        &binding("ClusterRoleBinding", "ClusterRole", account),
        "subjects[0].namespace",
        "is required: a ClusterRoleBinding has no namespace",
    );
}
