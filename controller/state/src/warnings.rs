//! Warnings for applied objects that Kubernetes accepts and that have less effect in Bulkhead. Nothing rejects such an object and nothing
//! fails later, so the warning is the user's only notice.

mod acme;
mod config_rollout;
mod ingress;
mod misleading;
mod other_controllers;
mod pod_spec;
mod policy;
mod replicas;
mod runtime_class;
mod service;
mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::default::SERVICE_ACCOUNT;
use model::pod_spec::{resource_claims, token_volume};
use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{Object, PodSpec, PolicyRule, RoleRef, Subject, TemplateContent};

use crate::admission::service_account_token::{account_name, named_account as account};
use crate::key::ObjectKey;
use crate::rbac::defaults::{self, BULKHEAD_GROUP};
use crate::rbac::{self, Access, RbacUser};
use crate::record::{Record, controller_ref};
use crate::store::State;
use crate::{HostOwners, SCHEMA_LEVEL};

/// Most warnings for one request.
const WARNINGS_MAX: usize = 100;
/// Most names that a warning lists.
const NAMES_MAX: usize = 5;

/// Whether users apply objects of this kind to create pods.
fn is_workload(kind: Kind) -> bool {
    kind.creates_pods() && kind.user_writable()
}

/// A warning about one applied object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplyWarning {
    /// The object's index in the request.
    pub item: usize,
    /// The path of the field.
    pub path: String,
    /// The problem and its fix.
    pub message: String,
}

/// Returns the warnings for objects that were just applied to `state`. A warning names only objects that `who` may read.
pub fn for_applied(state: &State, who: &RbacUser, applied: &[Option<&Object>]) -> Vec<ApplyWarning> {
    let keys = applied
        .iter()
        .flatten()
        .copied()
        .filter_map(ObjectKey::from_object);
    let context = WarningContext {
        state,
        user: who,
        hosts: HostOwners::new(state),
        applied_keys: keys.collect(),
        bindings: AccountBindings::collect(state, applied),
    };
    let objects = applied.iter().enumerate();
    let objects = objects.filter_map(|(item, object)| Some((item, (*object)?)));
    let each = objects.flat_map(|(item, object)| {
        let warnings = context.warnings_for(object).into_iter();
        warnings.map(move |(path, message)| ApplyWarning { item, path, message })
    });
    each.take(WARNINGS_MAX).collect()
}

/// Returns the warnings for the workloads in manifests without a cluster, using the ServiceAccounts, roles and bindings among them.
pub fn for_manifests(manifests: &[Object]) -> Vec<ApplyWarning> {
    let mut state = State::new();
    state.level = SCHEMA_LEVEL; // as in a fully upgraded cluster
    let known = defaults::objects().iter().chain(manifests);
    for (number, object) in known.enumerate() {
        if let Some(key) = ObjectKey::from_object(object).filter(|key| key.kind != Kind::Pod) {
            let mut object = object.clone();
            object::meta_mut(&mut object).uid = number.to_string(); // uids must be unique
            state.insert(key, Record::Whole(Arc::new(object)));
        }
    }
    let has_pods = |object: &&Object| {
        object::try_kind(object).is_some_and(|kind| kind == Kind::Pod || is_workload(kind))
    };
    let workloads: Vec<_> = manifests
        .iter()
        .map(|object| Some(object).filter(has_pods))
        .collect();
    for_applied(
        &state,
        &RbacUser::authenticated("", &[rbac::ADMINS.to_owned()]),
        &workloads,
    )
}

/// Returns the pod spec of a workload's template.
fn template_spec(object: &Object) -> Option<PodSpec> {
    let mut object = object.clone();
    TemplateContent::from(object::workload_mut(&mut object)?.template.take()?).spec
}

/// A service account: namespace and name.
type Account<'a> = (&'a str, &'a str);

/// The service accounts that have a role, each with one binding that grants it.
#[derive(Default)]
struct AccountBindings<'a> {
    accounts: BTreeMap<Account<'a>, &'a ObjectKey>,
    /// Bindings for all accounts of a namespace; the empty name stands for all namespaces.
    groups: BTreeMap<&'a str, &'a ObjectKey>,
}

impl<'a> AccountBindings<'a> {
    /// Scans all bindings once, unless no applied object can be affected by them.
    fn collect(state: &'a State, applied: &[Option<&Object>]) -> AccountBindings<'a> {
        let mut rights = AccountBindings::default();
        let matters = |kind: Kind| {
            !matches!(
                kind,
                Kind::ConfigMap | Kind::Secret | Kind::Namespace | Kind::Node
            )
        };
        if !applied
            .iter()
            .flatten()
            .copied()
            .filter_map(object::try_kind)
            .any(matters)
        {
            return rights;
        }
        for (key, role, subjects) in bindings(state) {
            // Every service account may read the OIDC discovery paths, which is no reason to mount a token.
            let rules = rbac::resolve_role_rules(state, key.namespace(), role).unwrap_or_default();
            if rules.iter().all(|rule| rule.resources.is_empty()) {
                continue;
            }
            for subject in subjects {
                if let Some(account) = account(subject) {
                    rights.accounts.entry(account).or_insert(key);
                } else if let Some(namespace) = namespace_of_accounts(subject) {
                    rights.groups.entry(namespace).or_insert(key);
                }
            }
        }
        rights
    }

    fn binding_for(&self, (namespace, name): Account<'_>) -> Option<&'a ObjectKey> {
        let own = self.accounts.get(&(namespace, name));
        let groups = [namespace, ""]
            .into_iter()
            .find_map(|group| self.groups.get(group));
        own.or(groups).copied()
    }
}

fn bindings(state: &State) -> impl Iterator<Item = (&ObjectKey, &RoleRef, &[Subject])> {
    let all = [Kind::ClusterRoleBinding, Kind::RoleBinding].into_iter();
    let all = all.flat_map(|kind| state.entries(kind, None, None));
    all.filter_map(|(key, record)| {
        let Record::Whole(object) = record else {
            return None;
        };
        let (role, subjects) = rbac::binding_parts(object)?;
        Some((key, role, subjects))
    })
}

/// Returns the namespace whose service accounts a group subject names; empty for all namespaces.
fn namespace_of_accounts(subject: &Subject) -> Option<&str> {
    let group = subject
        .name
        .strip_prefix(rbac::SERVICE_ACCOUNTS_GROUP)
        .filter(|_| subject.kind == "Group")?;
    match group {
        "" => Some(""),
        group => group.strip_prefix(':'),
    }
}

struct WarningContext<'a> {
    state: &'a State,
    user: &'a RbacUser,
    hosts: HostOwners<'a>,
    /// The objects of the request.
    applied_keys: BTreeSet<ObjectKey>,
    bindings: AccountBindings<'a>,
}

type FieldWarning = (String, String);

impl WarningContext<'_> {
    fn warnings_for(&self, object: &Object) -> Vec<FieldWarning> {
        if let Some(why) = object::try_kind(object).and_then(|kind| kind.about().inactive_reason) {
            return vec![(
                "kind".to_owned(),
                format!("is stored but has no effect yet: {why}"),
            )];
        }
        let mut warnings = storage::warnings(self.state, object);
        warnings.extend(replicas::warning(self.state, object));
        warnings.extend(pod_spec::warnings(self.state, object));
        warnings.extend(policy::warning(self.state, object));
        warnings.extend(ingress::warnings(self.state, &self.hosts, object));
        warnings.extend(self.hosts.unshared_host(object).map(|it| (it.path, it.message)));
        warnings.extend(service::warning(self.state, object));
        warnings.extend(self.blocked_port_warning(object));
        warnings.extend(other_controllers::warnings(self.state, object));
        warnings.extend(runtime_class::class_warning(object));
        warnings.extend(misleading::warning(self.state, object));
        warnings.extend(self.pin_warnings(object));
        warnings.extend(self.rbac_and_priority_warnings(object));
        warnings
    }

    fn rbac_and_priority_warnings(&self, object: &Object) -> Vec<FieldWarning> {
        let meta = object::meta(object);
        match &object.object {
            Some(Any::Pod(pod)) if controller_ref(&meta.owner_references).is_none() => {
                self.pod_warnings(&meta.namespace, "spec", pod.spec.as_ref())
            }
            Some(Any::ServiceAccount(_)) => self
                .workloads_without_token(&[(&meta.namespace, &meta.name)], "metadata.name")
                .into_iter()
                .collect(),
            Some(Any::RoleBinding(_) | Any::ClusterRoleBinding(_)) => self.binding_warnings(object),
            Some(Any::Role(_) | Any::ClusterRole(_)) => self.role_warnings(object),
            _ if object::try_kind(object).is_some_and(is_workload) => {
                let spec = template_spec(object);
                let path = format!("{}.spec", object::kind(object).template_path());
                self.pod_warnings(&meta.namespace, &path, spec.as_ref())
            }
            _ => Vec::new(),
        }
    }

    fn pod_warnings(&self, namespace: &str, path: &str, spec: Option<&PodSpec>) -> Vec<FieldWarning> {
        let Some(spec) = spec else { return Vec::new() };
        let warnings = [
            self.missing_token(namespace, path, spec),
            self.missing_priority_class(path, spec),
            (!spec.resource_claims.is_empty()).then(|| {
                (
                    format!("{path}.resourceClaims"),
                    resource_claims::UNSUPPORTED_MESSAGE.to_owned(),
                )
            }),
            runtime_class::pod_warning(self.state, path, spec),
        ];
        warnings.into_iter().flatten().collect()
    }

    /// Warns about a missing PriorityClass, which blocks the creation of pods.
    fn missing_priority_class(&self, path: &str, spec: &PodSpec) -> Option<FieldWarning> {
        let name = spec.priority_class_name.as_str();
        if name.is_empty() {
            return None;
        }
        // Without a cluster, the existing classes are unknown.
        if self.state.settings().is_none() || self.state.priority_class(name).is_some() {
            return None;
        }
        let message = format!("there is no priority class {name}: no pod is created until it exists");
        Some((format!("{path}.priorityClassName"), message))
    }

    /// Warns about a pod whose service account has permissions but that gets no token.
    fn missing_token(&self, namespace: &str, path: &str, spec: &PodSpec) -> Option<FieldWarning> {
        let (account, binding) = self.unusable_binding(namespace, spec)?;
        let message = format!(
            "runs as the service account {account}, which has permissions ({binding}), and gets no token to use them, unlike in \
             Kubernetes: set automountServiceAccountToken: true if it needs one, otherwise false"
        );
        Some((format!("{path}.serviceAccountName"), message))
    }

    /// Returns the pod's service account and one of its bindings, if the pod has no token to use them.
    fn unusable_binding<'s>(&self, namespace: &str, spec: &'s PodSpec) -> Option<(&'s str, &ObjectKey)> {
        let name = account_name(spec);
        if self.state.automount(namespace, spec).is_some()
            || self.state.mounts_token(namespace, spec)
            || self.state.gets_token_volume(namespace, spec)
            || token_volume::is_mounted(spec)
        {
            return None;
        }
        Some((name, self.bindings.binding_for((namespace, name))?))
    }

    /// Like `missing_token`, for workloads that were applied before their account received permissions.
    fn workloads_without_token(&self, accounts: &[Account<'_>], path: &str) -> Option<FieldWarning> {
        let accounts: BTreeSet<_> = accounts.iter().collect();
        let workloads = accounts.into_iter().flat_map(|(namespace, name)| {
            let of_kind = |kind| self.state.entries(kind, Some(*namespace), None);
            let sets = Kind::ALL
                .into_iter()
                .filter(|kind| is_workload(*kind))
                .flat_map(of_kind);
            let pods = self
                .state
                .unmanaged
                .iter()
                .filter(move |key| key.kind == Kind::Pod);
            let pods = pods.filter(move |key| key.namespace() == *namespace);
            let all = sets.map(|(key, _)| key).chain(pods);
            all.filter(move |key| self.runs_as(key, name))
        });
        let names: Vec<String> = workloads
            .filter(|key| !self.applied_keys.contains(key) && self.can_read(key))
            .map(|key| format!("{} {}/{}", key.kind.as_str(), key.namespace(), key.name()))
            .collect();
        let which = format_names(&names)?;
        let message = format!(
            "these workloads get no token to use the permissions, unlike in Kubernetes: {which}; set automountServiceAccountToken: true \
             in them or in the service account if they need one, otherwise false"
        );
        Some((path.to_owned(), message))
    }

    /// Whether the workload runs as this account and has no token for its permissions.
    fn runs_as(&self, key: &ObjectKey, account: &str) -> bool {
        let is_it = |spec: &PodSpec| {
            let unused = self.unusable_binding(key.namespace(), spec);
            unused.is_some_and(|(name, _)| name == account)
        };
        match self.state.records.get(key) {
            Some(Record::Pod(pod)) => pod.is_active() && pod.template.spec().is_some_and(is_it),
            Some(Record::Whole(object)) => template_spec(object).as_ref().is_some_and(is_it),
            None => false,
        }
    }

    fn can_read(&self, key: &ObjectKey) -> bool {
        let get = Access::for_object("get", key.kind, key.namespace(), key.name());
        rbac::authorize(self.state, self.user, &get).is_some()
    }

    fn binding_warnings(&self, object: &Object) -> Vec<FieldWarning> {
        let Some((role, subjects)) = rbac::binding_parts(object) else {
            return Vec::new();
        };
        if rbac::resolve_role_rules(self.state, &object::meta(object).namespace, role).is_none() {
            // Kubernetes accepts a missing role silently. Warn, because a manifest may rely on a built-in role of Kubernetes that Bulkhead
            // lacks.
            let message = format!(
                "there is no {} {}: the binding grants nothing until it exists",
                role.kind, role.name
            );
            return vec![("roleRef.name".to_owned(), message)];
        }
        let accounts: Vec<_> = subjects.iter().filter_map(account).collect();
        let warnings = [
            self.workloads_without_token(&accounts, "subjects"),
            self.pods_created_before_binding(&accounts),
        ];
        warnings.into_iter().flatten().collect()
    }

    /// Warns about the pods of a `default` account that have no token because they were created before a binding named that account.
    fn pods_created_before_binding(&self, accounts: &[Account<'_>]) -> Option<FieldWarning> {
        let defaults = accounts.iter().filter(|(_, name)| *name == SERVICE_ACCOUNT);
        let namespaces: BTreeSet<&str> = defaults.map(|(namespace, _)| *namespace).collect();
        let lacks_token = |key: &ObjectKey, record: &Record| {
            let pod = record.pod().filter(|pod| pod.is_active());
            pod.and_then(|pod| pod.template.spec()).is_some_and(|spec| {
                !token_volume::is_mounted(spec)
                    && !self.state.mounts_token(key.namespace(), spec)
                    && self.state.gets_token_volume(key.namespace(), spec)
            })
        };
        let pods = namespaces
            .into_iter()
            .flat_map(|namespace| self.state.entries(Kind::Pod, Some(namespace), None));
        let pods = pods
            .filter(|(key, record)| lacks_token(key, record))
            .take(NAMES_MAX);
        let names: Vec<String> = pods
            .filter(|(key, _)| self.can_read(key))
            .map(|(key, _)| format!("{}/{}", key.namespace(), key.name()))
            .collect();
        let message = format!(
            "only new pods of the default service account get a token: recreate the existing pods that need one, such as {}",
            format_names(&names)?
        );
        Some(("subjects".to_owned(), message))
    }

    fn role_warnings(&self, object: &Object) -> Vec<FieldWarning> {
        let mut warnings = Vec::new();
        if rbac::aggregation_rule(object).is_none() {
            let nothing: BTreeSet<String> = rbac::rules(object)
                .unwrap_or_default()
                .iter()
                .flat_map(unknown_resources)
                .collect();
            let nothing: Vec<String> = nothing.into_iter().collect();
            warnings.extend(format_names(&nothing).map(|nothing| {
                let message = format!("grants nothing for {nothing}: Bulkhead has no such resources");
                ("rules".to_owned(), message)
            }));
        }
        let (kind, meta) = (object::kind(object), object::meta(object));
        let given = bindings(self.state).filter(|(key, role, _)| {
            role.kind == kind.as_str()
                && role.name == meta.name
                && (kind == Kind::ClusterRole || key.namespace() == meta.namespace)
                && !self.applied_keys.contains(key)
        });
        let accounts: Vec<_> = given
            .flat_map(|(_, _, subjects)| subjects.iter().filter_map(account))
            .collect();
        warnings.extend(self.workloads_without_token(&accounts, "metadata.name"));
        warnings
    }
}

/// Returns the resources of a rule that their built-in API group does not have. Other groups may belong to CRDs or aggregated APIs, and roles
/// often name optional ones.
fn unknown_resources(rule: &PolicyRule) -> Vec<String> {
    let is_here = |group: &str, resource: &str| {
        let mut kinds = Kind::ALL.iter().filter(|kind| kind.group() == group).peekable();
        let is_signer = (group, resource) == (Kind::CertificateSigningRequest.group(), "signers");
        let is_impersonated = group.is_empty() && ["users", "groups"].contains(&resource);
        resource == "*"
            || is_signer
            || is_impersonated
            || group == BULKHEAD_GROUP
            || kinds.peek().is_none()
            || kinds.any(|kind| kind.plural() == resource)
    };
    let mut names = Vec::new();
    for resource in &rule.resources {
        let whole = resource.split('/').next().unwrap_or_default();
        if rule.api_groups.iter().any(|group| is_here(group, whole)) {
            continue;
        }
        match rule.api_groups.first().map_or("", String::as_str) {
            "" | "*" => names.push(resource.clone()),
            group => names.push(format!("{resource}.{group}")),
        }
    }
    names
}

/// Formats names as `a, b and 3 more`; `None` if there are none.
fn format_names(names: &[String]) -> Option<String> {
    let shown = names.get(..names.len().min(NAMES_MAX))?.join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 if names.is_empty() => None,
        0 => Some(shown),
        more => Some(format!("{shown} and {more} more")),
    }
}
