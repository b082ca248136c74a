//! Defaulting, validation and table cells that roles and bindings share (Kubernetes 1.34, pkg/apis/rbac/validation).

use proto::v1::{PolicyRule, RoleRef, Subject};

use crate::default::{ACCOUNT_KIND, RBAC_GROUP, USER_KINDS, set_if_empty};
use crate::display::age;
use crate::name;
use crate::object::Typed;
use crate::rules::{Cell, cell, wide_cell};
use crate::validate::Errors;

/// Applies the defaults to a binding.
pub(crate) fn default_binding(role: &mut Option<RoleRef>, subjects: &mut [Subject]) {
    if let Some(role) = role {
        set_if_empty(&mut role.api_group, RBAC_GROUP);
    }
    for subject in subjects {
        if USER_KINDS.contains(&subject.kind.as_str()) {
            set_if_empty(&mut subject.api_group, RBAC_GROUP);
        }
    }
}

/// Returns the table cell with a role's creation time.
pub(crate) fn created_cell(role: &impl Typed) -> Cell {
    let timestamp = role.metadata().and_then(|meta| meta.creation_timestamp.as_ref());
    cell(
        "CREATED AT",
        timestamp.map_or_else(String::new, age::format_timestamp),
    )
}

/// Returns the table cell with the role that a binding grants.
pub(crate) fn role_cell(role: Option<&RoleRef>) -> Cell {
    let role = role.map_or_else(String::new, |role| format!("{}/{}", role.kind, role.name));
    cell("ROLE", role)
}

/// Returns the table cells with a binding's subjects.
pub(crate) fn subject_cells(subjects: &[Subject]) -> [Cell; 3] {
    let columns = [
        ("USERS", "User"),
        ("GROUPS", "Group"),
        ("SERVICEACCOUNTS", "ServiceAccount"),
    ];
    columns.map(|(column, kind)| {
        let of_kind = subjects.iter().filter(|subject| subject.kind == kind);
        let shown = of_kind.map(|subject| match subject.namespace.as_str() {
            "" => subject.name.clone(),
            namespace => format!("{namespace}/{}", subject.name),
        });
        wide_cell(column, shown.collect::<Vec<_>>().join(", "))
    })
}

/// Validates a policy rule.
pub(crate) fn validate_rule(errors: &mut Errors, path: &str, rule: &PolicyRule) {
    if rule.verbs.is_empty() {
        errors.add_required(format!("{path}.verbs"), "at least one verb is required");
    }
    let of_resources =
        !rule.api_groups.is_empty() || !rule.resources.is_empty() || !rule.resource_names.is_empty();
    if !rule.non_resource_ur_ls.is_empty() {
        if of_resources {
            let message =
                "a rule is about resources or about nonResourceURLs, not both: split it into two rules";
            errors.add(format!("{path}.nonResourceURLs"), message);
        }
        return;
    }
    if rule.api_groups.is_empty() {
        let message = "at least one group is required: \"\" for v1, apps, ..., or *";
        errors.add_required(format!("{path}.apiGroups"), message);
    }
    if rule.resources.is_empty() {
        let message = "at least one resource is required: pods, pods/log, ..., or *";
        errors.add_required(format!("{path}.resources"), message);
    }
}

/// Validates a binding's `roleRef`.
pub(crate) fn validate_role_ref(errors: &mut Errors, role: Option<&RoleRef>, kinds: &[&str]) {
    let Some(role) = role else {
        return errors.missing("roleRef");
    };
    errors.one_of("roleRef.apiGroup".to_owned(), &role.api_group, &[RBAC_GROUP]);
    errors.one_of("roleRef.kind".to_owned(), &role.kind, kinds);
    if errors.required("roleRef.name".to_owned(), &role.name) {
        errors.check("roleRef.name", name::validate_path_segment(&role.name));
    }
}

/// Validates a binding's subjects.
pub(crate) fn validate_subjects(errors: &mut Errors, subjects: &[Subject]) {
    for (index, subject) in subjects.iter().enumerate() {
        let path = format!("subjects[{index}]");
        errors.required(format!("{path}.name"), &subject.name);
        if subject.kind == ACCOUNT_KIND {
            if !subject.name.is_empty() {
                errors.check(
                    format!("{path}.name"),
                    name::validate_dns1123_subdomain(&subject.name),
                );
            }
            if !subject.api_group.is_empty() {
                let message = format!("must be empty for a ServiceAccount, is `{}`", subject.api_group);
                errors.add(format!("{path}.apiGroup"), message);
            }
            // In a RoleBinding, defaulting has already set the namespace.
            let namespace = match subject.namespace.as_str() {
                "" => Err("is required: a ClusterRoleBinding has no namespace to default to".into()),
                namespace => name::validate_dns1123_label(namespace),
            };
            errors.check(format!("{path}.namespace"), namespace);
        } else if USER_KINDS.contains(&subject.kind.as_str()) {
            errors.one_of(format!("{path}.apiGroup"), &subject.api_group, &[RBAC_GROUP]);
        } else {
            errors.required(format!("{path}.kind"), &subject.kind);
        }
    }
}

/// `roleRef` is immutable, because a user who may change the subjects is not necessarily allowed to grant the role.
pub(crate) fn validate_role_ref_update(
    errors: &mut Errors,
    before: Option<&RoleRef>,
    after: Option<&RoleRef>,
) {
    if before != after {
        errors.add("roleRef", "cannot change: delete the binding and create it again");
    }
}
