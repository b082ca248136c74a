//! Warnings for applied objects that Kubernetes accepts and that have less effect in Bulkhead. Nothing rejects such an object and nothing
//! fails later, so the warning is the user's only notice.

mod ingress;
mod pod_spec;
mod policy;
mod replicas;
mod service;
mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::default::SERVICE_ACCOUNT;
use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{Object, PodSpec, PodTemplate, PolicyRule, RoleRef, Subject};

use crate::SCHEMA_LEVEL;
use crate::key::ObjectKey;
use crate::rbac::defaults::{self, OWN_GROUP};
use crate::rbac::{self, Access, Who};
use crate::record::{Record, controller};
use crate::store::State;

/// Most warnings for one request.
const ADVICE_MAX: usize = 100;
/// Most names that a warning lists.
const NAMES_MAX: usize = 5;

/// Whether users apply objects of this kind to create pods.
fn is_workload(kind: Kind) -> bool {
    kind.makes_pods() && kind.applicable()
}

/// A warning about one applied object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// The object's index in the request.
    pub item: usize,
    /// The path of the field.
    pub path: String,
    /// The problem and its fix.
    pub message: String,
}

/// Returns the warnings for objects that were just applied to `state`. A warning names only objects that `who` may read.
pub fn on(state: &State, who: &Who, applied: &[Option<&Object>]) -> Vec<Advice> {
    let keys = applied.iter().flatten().copied().filter_map(ObjectKey::of);
    let look = Look {
        state,
        who,
        together: keys.collect(),
        rights: Rights::of(state, applied),
    };
    let objects = applied.iter().enumerate();
    let objects = objects.filter_map(|(item, object)| Some((item, (*object)?)));
    let each = objects.flat_map(|(item, object)| {
        let said = look.at(object).into_iter();
        said.map(move |(path, message)| Advice { item, path, message })
    });
    each.take(ADVICE_MAX).collect()
}

/// Returns the warnings for the workloads in manifests without a cluster, using the ServiceAccounts, roles and bindings among them.
pub fn among(manifests: &[Object]) -> Vec<Advice> {
    let mut state = State::new();
    state.level = SCHEMA_LEVEL; // as in a fully upgraded cluster
    let known = defaults::objects().iter().chain(manifests);
    for (number, object) in known.enumerate() {
        if let Some(key) = ObjectKey::of(object).filter(|key| key.kind != Kind::Pod) {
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
    on(
        &state,
        &Who::authenticated("", &[rbac::ADMINS.to_owned()]),
        &workloads,
    )
}

/// Returns the pod spec of a workload's template.
fn spec_of_pods(object: &Object) -> Option<PodSpec> {
    let mut object = object.clone();
    PodTemplate::from(object::pods(&mut object)?.template.take()?).spec
}

/// A service account: namespace and name.
type Account<'a> = (&'a str, &'a str);

/// The service accounts that have a role, each with one binding that grants it.
#[derive(Default)]
struct Rights<'a> {
    accounts: BTreeMap<Account<'a>, &'a ObjectKey>,
    /// Bindings for all accounts of a namespace; the empty name stands for all namespaces.
    groups: BTreeMap<&'a str, &'a ObjectKey>,
}

impl<'a> Rights<'a> {
    /// Scans all bindings once, unless no applied object can be affected by them.
    fn of(state: &'a State, applied: &[Option<&Object>]) -> Rights<'a> {
        let mut rights = Rights::default();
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
            if rbac::rules_of(state, key.namespace(), role).is_none() {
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

    fn given_to(&self, (namespace, name): Account<'_>) -> Option<&'a ObjectKey> {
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
        let (role, subjects) = rbac::binding(object)?;
        Some((key, role, subjects))
    })
}

/// Returns the service account that a subject names.
fn account(subject: &Subject) -> Option<Account<'_>> {
    match subject.kind.as_str() {
        "ServiceAccount" => Some((&subject.namespace, &subject.name)),
        "User" => rbac::account_of(&subject.name),
        _ => None,
    }
}

/// Returns the namespace whose service accounts a group subject names; empty for all namespaces.
fn namespace_of_accounts(subject: &Subject) -> Option<&str> {
    let group = subject
        .name
        .strip_prefix(rbac::ACCOUNTS)
        .filter(|_| subject.kind == "Group")?;
    match group {
        "" => Some(""),
        group => group.strip_prefix(':'),
    }
}

struct Look<'a> {
    state: &'a State,
    who: &'a Who,
    /// The objects of the request.
    together: BTreeSet<ObjectKey>,
    rights: Rights<'a>,
}

type Said = (String, String);

impl Look<'_> {
    fn at(&self, object: &Object) -> Vec<Said> {
        if let Some(why) = object::try_kind(object).and_then(|kind| kind.about().idle) {
            return vec![(
                "kind".to_owned(),
                format!("is stored but has no effect yet: {why}"),
            )];
        }
        let mut said = storage::said(self.state, object);
        said.extend(replicas::said(self.state, object));
        said.extend(pod_spec::warnings(self.state, object));
        said.extend(policy::said(self.state, object));
        said.extend(ingress::said(self.state, object));
        said.extend(service::said(self.state, object));
        said.extend(self.of_rights_and_priority(object));
        said
    }

    fn of_rights_and_priority(&self, object: &Object) -> Vec<Said> {
        let meta = object::meta(object);
        match &object.object {
            Some(Any::Pod(pod)) if controller(&meta.owner_references).is_none() => {
                self.pod(&meta.namespace, "spec", pod.spec.as_ref())
            }
            Some(Any::ServiceAccount(_)) => self
                .without_token(&[(&meta.namespace, &meta.name)], "metadata.name")
                .into_iter()
                .collect(),
            Some(Any::RoleBinding(_) | Any::ClusterRoleBinding(_)) => self.binding(object),
            Some(Any::Role(_) | Any::ClusterRole(_)) => self.role(object),
            _ if object::try_kind(object).is_some_and(is_workload) => {
                let spec = spec_of_pods(object);
                let path = format!("{}.spec", object::kind(object).template_path());
                self.pod(&meta.namespace, &path, spec.as_ref())
            }
            _ => Vec::new(),
        }
    }

    fn pod(&self, namespace: &str, path: &str, spec: Option<&PodSpec>) -> Vec<Said> {
        let Some(spec) = spec else { return Vec::new() };
        let said = [self.no_token(namespace, path, spec), self.priority(path, spec)];
        said.into_iter().flatten().collect()
    }

    /// Warns about a missing PriorityClass, which blocks the creation of pods.
    fn priority(&self, path: &str, spec: &PodSpec) -> Option<Said> {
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
    fn no_token(&self, namespace: &str, path: &str, spec: &PodSpec) -> Option<Said> {
        let (account, binding) = self.unused_rights(namespace, spec)?;
        let message = format!(
            "runs as the service account {account}, which has permissions ({binding}), and gets no token to use them, unlike in \
             Kubernetes: set automountServiceAccountToken: true if it needs one, otherwise false"
        );
        Some((format!("{path}.serviceAccountName"), message))
    }

    /// Returns the pod's service account and one of its bindings, if the pod has no token to use them.
    fn unused_rights<'s>(&self, namespace: &str, spec: &'s PodSpec) -> Option<(&'s str, &ObjectKey)> {
        let name = match spec.service_account_name.as_str() {
            "" => SERVICE_ACCOUNT,
            name => name,
        };
        let is_said = spec.automount_service_account_token.is_some()
            || self.state.account_gives_tokens(namespace, name).is_some();
        if is_said || self.state.gives_token(namespace, spec) {
            return None;
        }
        Some((name, self.rights.given_to((namespace, name))?))
    }

    /// Like `no_token`, for workloads that were applied before their account received permissions.
    fn without_token(&self, accounts: &[Account<'_>], path: &str) -> Option<Said> {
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
            .filter(|key| !self.together.contains(key) && self.sees(key))
            .map(|key| format!("{} {}/{}", key.kind.as_str(), key.namespace(), key.name()))
            .collect();
        let which = listed(&names)?;
        let message = format!(
            "these workloads get no token to use the permissions, unlike in Kubernetes: {which}; set automountServiceAccountToken: true \
             in them or in the service account if they need one, otherwise false"
        );
        Some((path.to_owned(), message))
    }

    /// Whether the workload runs as this account and has no token for its permissions.
    fn runs_as(&self, key: &ObjectKey, account: &str) -> bool {
        let is_it = |spec: &PodSpec| {
            let unused = self.unused_rights(key.namespace(), spec);
            unused.is_some_and(|(name, _)| name == account)
        };
        match self.state.records.get(key) {
            Some(Record::Pod(pod)) => pod.active() && pod.template.spec().is_some_and(is_it),
            Some(Record::Whole(object)) => spec_of_pods(object).as_ref().is_some_and(is_it),
            None => false,
        }
    }

    fn sees(&self, key: &ObjectKey) -> bool {
        let get = Access::to("get", key.kind, key.namespace(), key.name());
        rbac::allows(self.state, self.who, &get).is_some()
    }

    fn binding(&self, object: &Object) -> Vec<Said> {
        let Some((role, subjects)) = rbac::binding(object) else {
            return Vec::new();
        };
        if rbac::rules_of(self.state, &object::meta(object).namespace, role).is_none() {
            // Kubernetes accepts this silently, but it has built-in roles that Bulkhead lacks, such as system:auth-delegator.
            let message = format!(
                "there is no {} {}: the binding grants nothing until it exists",
                role.kind, role.name
            );
            return vec![("roleRef.name".to_owned(), message)];
        }
        let accounts: Vec<_> = subjects.iter().filter_map(account).collect();
        self.without_token(&accounts, "subjects").into_iter().collect()
    }

    fn role(&self, object: &Object) -> Vec<Said> {
        let mut said = Vec::new();
        if rbac::aggregation_rule(object).is_none() {
            let nothing: BTreeSet<String> = rbac::rules(object)
                .unwrap_or_default()
                .iter()
                .flat_map(without_effect)
                .collect();
            let nothing: Vec<String> = nothing.into_iter().collect();
            said.extend(listed(&nothing).map(|nothing| {
                let message = format!("grants nothing for {nothing}: Bulkhead has no such resources");
                ("rules".to_owned(), message)
            }));
        }
        let (kind, meta) = (object::kind(object), object::meta(object));
        let given = bindings(self.state).filter(|(key, role, _)| {
            role.kind == kind.as_str()
                && role.name == meta.name
                && (kind == Kind::ClusterRole || key.namespace() == meta.namespace)
                && !self.together.contains(key)
        });
        let accounts: Vec<_> = given
            .flat_map(|(_, _, subjects)| subjects.iter().filter_map(account))
            .collect();
        said.extend(self.without_token(&accounts, "metadata.name"));
        said
    }
}

/// Returns the resources of a rule that Bulkhead does not have, such as `leases.coordination.k8s.io`.
fn without_effect(rule: &PolicyRule) -> Vec<String> {
    let is_here = |group: &str, resource: &str| {
        let kind = |kind: &Kind| kind.plural() == resource && (kind.group() == group || group == "*");
        resource == "*" || group == OWN_GROUP || Kind::ALL.iter().any(kind)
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
    // Non-resource URLs belong to Kubernetes' API. `*` is normal in an administrator's role.
    names.extend(
        rule.non_resource_ur_ls
            .iter()
            .filter(|path| *path != "*")
            .cloned(),
    );
    names
}

/// Formats names as `a, b and 3 more`; `None` if there are none.
fn listed(names: &[String]) -> Option<String> {
    let shown = names.get(..names.len().min(NAMES_MAX))?.join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 if names.is_empty() => None,
        0 => Some(shown),
        more => Some(format!("{shown} and {more} more")),
    }
}
