//! Kubernetes' role-based access control over the stored roles and bindings.
//!
//! Rules only allow; everything else is denied. Nothing is cached: each decision scans the ClusterRoleBindings and one namespace's
//! RoleBindings, so a change of a role applies from the next call.

pub mod aggregate;
pub mod defaults;
pub mod legacy_verbs;
mod rule_coverage;

use std::collections::BTreeMap;

use model::{Kind, crd, default, object};
use proto::v1::object::Object as Any;
use proto::v1::{AggregationRule, Object, PolicyRule, RoleRef, Subject};

use crate::key::ObjectKey;
use crate::record::Record;
use crate::store::State;

pub use rule_coverage::EscalationError;

/// The group of all users with a valid certificate or token.
pub const AUTHENTICATED: &str = "system:authenticated";
/// The administrators' group. It bypasses roles, so that administrators cannot be locked out.
pub const ADMINS: &str = "bulkhead:admins";
/// The prefix of a service account's user name, `system:serviceaccount:NAMESPACE:NAME`.
const ACCOUNT_PREFIX: &str = "system:serviceaccount:";
/// The group of all service accounts. With the suffix `:NAMESPACE`, it is the group of one namespace's accounts.
pub(crate) const SERVICE_ACCOUNTS_GROUP: &str = "system:serviceaccounts";
/// Stands for every verb, group or resource.
const WILDCARD: &str = "*";

/// An authenticated user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RbacUser {
    /// Name of the user.
    pub name: String,
    /// Groups, with [`AUTHENTICATED`].
    pub groups: Vec<String>,
    /// The uid of a token's ServiceAccount or of an impersonated user, or empty. Only admission and the audit log use it.
    pub uid: String,
    /// Kubernetes' `user.extra` for a token. Only admission uses it.
    pub extra: BTreeMap<String, String>,
}

impl RbacUser {
    /// Creates a user whose certificate or token was verified.
    pub fn authenticated(name: impl Into<String>, groups: &[String]) -> RbacUser {
        let mut groups = groups.to_vec();
        if !groups.iter().any(|group| group == AUTHENTICATED) {
            groups.push(AUTHENTICATED.to_owned());
        }
        RbacUser {
            name: name.into(),
            groups,
            uid: String::new(),
            extra: BTreeMap::new(),
        }
    }

    /// Whether the user is in the administrators' group.
    pub fn is_admin(&self) -> bool {
        self.groups.iter().any(|group| group == ADMINS)
    }

    fn matches_subject(&self, subject: &Subject) -> bool {
        match subject.kind.as_str() {
            "User" => subject.name == self.name,
            "Group" => self.groups.contains(&subject.name),
            "ServiceAccount" => parse_account_user(&self.name)
                .is_some_and(|(namespace, name)| namespace == subject.namespace && name == subject.name),
            _ => false,
        }
    }
}

/// Returns a service account's user name.
pub fn account_user(namespace: &str, name: &str) -> String {
    format!("{ACCOUNT_PREFIX}{namespace}:{name}")
}

/// Returns the groups of a namespace's service accounts, as in Kubernetes.
pub fn account_groups(namespace: &str) -> Vec<String> {
    vec![
        SERVICE_ACCOUNTS_GROUP.to_owned(),
        format!("{SERVICE_ACCOUNTS_GROUP}:{namespace}"),
    ]
}

/// Parses a user name into the namespace and name of a service account.
pub fn parse_account_user(user: &str) -> Option<(&str, &str)> {
    user.strip_prefix(ACCOUNT_PREFIX)?.split_once(':')
}

/// The attributes of a request that is to be authorized.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// The verb, such as `get` or `create`.
    pub verb: String,
    /// The API group; empty for the core group.
    pub group: String,
    /// The resource, such as `pods` or `pods/log`, or a URL path that is not a resource, such as `/metrics`.
    pub resource: String,
    /// Empty for all namespaces, or for a cluster-scoped resource.
    pub namespace: String,
    /// Empty for all objects, or for an object that has no name yet.
    pub name: String,
}

impl Access {
    /// Describes access to one object, or to all objects of the kind if `name` is empty.
    pub fn for_object(verb: &str, kind: Kind, namespace: &str, name: &str) -> Access {
        // Rules name a custom resource by its CRD's plural and group.
        let (definition, name) = match kind.is_custom() {
            true => crd::split_name(name),
            false => ("", name),
        };
        let (resource, group) = match definition {
            "" => (kind.plural(), kind.group()),
            definition => crd::split_plural_and_group(definition),
        };
        Access {
            verb: verb.to_owned(),
            group: group.to_owned(),
            resource: resource.to_owned(),
            namespace: if kind.namespaced() { namespace } else { "" }.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Describes the access that only a rule with `*` in every field grants.
    pub fn everything() -> Access {
        Access {
            verb: WILDCARD.to_owned(),
            group: WILDCARD.to_owned(),
            resource: WILDCARD.to_owned(),
            ..Default::default()
        }
    }

    /// Narrows the access to a subresource, such as `log` of pods.
    pub fn subresource(mut self, part: &str) -> Access {
        self.resource = format!("{}/{part}", self.resource);
        self
    }
}

/// Formats as in a denial: `delete deployments.apps web in namespace shop`.
impl std::fmt::Display for Access {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if *self == Self::everything() {
            return f.write_str("do everything in the cluster, as an administrator may");
        }
        write!(f, "{} {}", self.verb, with_group(&self.resource, &self.group))?;
        if !self.name.is_empty() {
            write!(f, " {}", self.name)?;
        }
        match self.namespace.as_str() {
            "" => Ok(()),
            namespace => write!(f, " in namespace {namespace}"),
        }
    }
}

/// Formats as kubectl does: `deployments.apps/scale`.
fn with_group(resource: &str, group: &str) -> String {
    match (group, resource.split_once('/')) {
        ("", _) => resource.to_owned(),
        (group, Some((resource, part))) => format!("{resource}.{group}/{part}"),
        (group, None) => format!("{resource}.{group}"),
    }
}

/// The reason why access is allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Grant {
    /// The user is an administrator.
    Admin,
    /// A binding grants a role that allows it. Both are formatted as KIND NAME.
    UserBinding {
        /// The binding, such as `RoleBinding shop/readers`.
        binding: String,
        /// The role, such as `ClusterRole view`.
        role: String,
    },
}

impl std::fmt::Display for Grant {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Grant::Admin => write!(f, "the group {ADMINS} may do everything"),
            Grant::UserBinding { binding, role } => write!(f, "{binding} gives {role}"),
        }
    }
}

/// Authorizes a request. Returns the reason if it is allowed, and `None` if it is denied.
pub fn authorize(state: &State, who: &RbacUser, access: &Access) -> Option<Grant> {
    if who.is_admin() {
        return Some(Grant::Admin);
    }
    let bound = bindings_for(state, who, binding_namespace(access));
    bound.into_iter().find_map(|bound| {
        let allowed = bound.rules.iter().any(|rule| rule_matches(rule, access));
        allowed.then(|| Grant::UserBinding {
            binding: bound.binding.to_string(),
            role: format!("{} {}", bound.role.kind, bound.role.name),
        })
    })
}

/// Returns the namespace whose RoleBindings apply. As in Kubernetes, an existing Namespace belongs to itself.
fn binding_namespace(access: &Access) -> &str {
    match access.group.is_empty() && access.resource == Kind::Namespace.plural() {
        true if access.verb == "create" => "",
        true => &access.name,
        false => &access.namespace,
    }
}

/// Returns the rules of the role that a binding refers to; `None` if the role does not exist. `namespace` is empty for a
/// ClusterRoleBinding.
pub fn resolve_role_rules<'a>(state: &'a State, namespace: &str, role: &RoleRef) -> Option<&'a [PolicyRule]> {
    let kind = match role.kind.as_str() {
        "Role" if !namespace.is_empty() => Kind::Role,
        "ClusterRole" => Kind::ClusterRole,
        _ => return None,
    };
    match state.records.get(&ObjectKey::new(kind, namespace, &role.name))? {
        Record::Whole(object) => rules(object),
        Record::Pod(_) => None,
    }
}

/// The rules of a Role or ClusterRole.
pub fn rules(role: &Object) -> Option<&[PolicyRule]> {
    match &role.object {
        Some(Any::Role(role)) => Some(&role.rules),
        Some(Any::ClusterRole(role)) => Some(&role.rules),
        _ => None,
    }
}

/// Returns a ClusterRole's aggregation rule, if it has one.
pub fn aggregation_rule(role: &Object) -> Option<&AggregationRule> {
    match &role.object {
        Some(Any::ClusterRole(role)) => role.aggregation_rule.as_ref(),
        _ => None,
    }
}

/// Role and subjects of a RoleBinding or ClusterRoleBinding.
pub fn binding_parts(binding: &Object) -> Option<(&RoleRef, &[Subject])> {
    match &binding.object {
        Some(Any::RoleBinding(it)) => Some((it.role_ref.as_ref()?, &it.subjects)),
        Some(Any::ClusterRoleBinding(it)) => Some((it.role_ref.as_ref()?, &it.subjects)),
        _ => None,
    }
}

/// Checks that a user holds all permissions of these rules in a namespace (empty: cluster-wide), and so may grant them. This is Kubernetes'
/// privilege escalation check.
pub fn check_escalation(
    state: &State,
    who: &RbacUser,
    namespace: &str,
    wanted: &[PolicyRule],
) -> Result<(), EscalationError> {
    if who.is_admin() {
        return Ok(());
    }
    let held: Vec<&PolicyRule> = bindings_for(state, who, namespace)
        .into_iter()
        .flat_map(|bound| bound.rules)
        .collect();
    rule_coverage::check(&held, wanted)
}

/// Returns a user's distinct rules in a namespace (empty: cluster-wide).
pub fn effective_rules(state: &State, who: &RbacUser, namespace: &str) -> Vec<PolicyRule> {
    if who.is_admin() {
        return defaults::allow_all_rules();
    }
    let mut held: Vec<PolicyRule> = Vec::new();
    for rule in bindings_for(state, who, namespace)
        .into_iter()
        .flat_map(|bound| bound.rules)
    {
        if !held.contains(rule) {
            held.push(rule.clone());
        }
    }
    held
}

/// A binding that applies to a user, with its role's rules.
struct UserBinding<'a> {
    binding: &'a ObjectKey,
    role: &'a RoleRef,
    rules: &'a [PolicyRule],
}

/// Returns the user's ClusterRoleBindings, then the RoleBindings of the namespace unless it is empty.
fn bindings_for<'a>(state: &'a State, who: &RbacUser, namespace: &'a str) -> Vec<UserBinding<'a>> {
    let everywhere = state.entries(Kind::ClusterRoleBinding, None, None);
    let there = (!namespace.is_empty()).then(|| state.entries(Kind::RoleBinding, Some(namespace), None));
    let mut bound = Vec::new();
    for (key, record) in everywhere.chain(there.into_iter().flatten()) {
        let Record::Whole(object) = record else { continue };
        let Some((role, subjects)) = binding_parts(object) else {
            continue;
        };
        if !subjects.iter().any(|subject| who.matches_subject(subject)) {
            continue;
        }
        if let Some(rules) = resolve_role_rules(state, key.namespace(), role) {
            bound.push(UserBinding {
                binding: key,
                role,
                rules,
            });
        }
    }
    bound
}

fn contains_or_wildcard(list: &[String], text: &str) -> bool {
    list.iter().any(|one| one == WILDCARD || one == text)
}

/// Whether a rule's resources include this one. A subresource wildcard matches too: `*/log` covers the `log` of every resource.
fn has_resource(list: &[String], resource: &str) -> bool {
    let part = resource.split_once('/').map(|(_, part)| part);
    list.iter().any(|one| {
        one == WILDCARD
            || one == resource
            || part.is_some_and(|part| one.strip_prefix("*/").is_some_and(|any| any == part))
    })
}

/// Whether a rule's `nonResourceURLs` include this path. A trailing `*` matches any suffix.
fn has_path(list: &[String], path: &str) -> bool {
    list.iter().any(|one| match one.strip_suffix(WILDCARD) {
        Some(prefix) => path.starts_with(prefix),
        None => one == path,
    })
}

fn rule_matches(rule: &PolicyRule, access: &Access) -> bool {
    if access.resource.starts_with('/') {
        // A path belongs to no namespace. With one, a RoleBinding could grant it.
        return access.namespace.is_empty()
            && contains_or_wildcard(&rule.verbs, &access.verb)
            && has_path(&rule.non_resource_ur_ls, &access.resource);
    }
    contains_or_wildcard(&rule.verbs, &access.verb)
        && contains_or_wildcard(&rule.api_groups, &access.group)
        && has_resource(&rule.resources, &access.resource)
        && (rule.resource_names.is_empty() || rule.resource_names.contains(&access.name))
}

impl State {
    /// Whether pods may use this service account: it exists, or it is the default account.
    pub fn has_service_account(&self, namespace: &str, name: &str) -> bool {
        ["", default::SERVICE_ACCOUNT].contains(&name)
            || self.has_record(Kind::ServiceAccount, namespace, name)
    }
}

/// Returns the error for a missing service account.
pub fn missing_account_error(namespace: &str, name: &str) -> String {
    format!("the service account {name} does not exist in namespace {namespace}: create it first")
}

/// Whether an object grants permissions, so that writing it needs the escalation check.
pub fn grants_permissions(object: &Object) -> bool {
    matches!(
        object::try_kind(object),
        Some(Kind::Role | Kind::ClusterRole | Kind::RoleBinding | Kind::ClusterRoleBinding)
    )
}
