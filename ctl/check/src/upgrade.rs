//! Finds the stored objects whose meaning changes when their cluster is upgraded to this version.
//!
//! Each check corresponds to an entry in CHANGELOG.md.

mod ingresses;
#[cfg(test)]
mod tests;

use model::config_rollout::VERSIONS_ANNOTATION;
use model::{Kind, object, write};
use proto::Feature;
use proto::v1::{Object, PolicyRule};
use serde_json::Value;
use state::kinds::gateways::{Id, Resource};
use state::{HostOwners, rbac, schema_level};

pub use ingresses::required_secrets;

/// Describes the changes of one object. The second argument has all objects.
type Check = fn(&Object, &[Object]) -> Vec<String>;

const ROLES: &[Kind] = &[Kind::Role, Kind::ClusterRole];
const WORKLOADS: &[Kind] = &[Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet];
const ADMISSION: &[Kind] = &[
    Kind::MutatingWebhookConfiguration,
    Kind::ValidatingWebhookConfiguration,
    Kind::MutatingAdmissionPolicy,
    Kind::ValidatingAdmissionPolicy,
];
/// The kinds that checks only look up.
const REFERENCED: [Kind; 2] = [Kind::IngressClass, Kind::Namespace];

/// The schema level that introduces each change, the kinds that it affects, and its check.
const CHECKS: [(u32, &[Kind], Check); 8] = [
    (17, ROLES, check_secret_access),
    (21, &[Kind::Ingress], ingresses::check_support),
    (21, &[Kind::Ingress], ingresses::check_redirects),
    (21, &[Kind::Ingress], ingresses::check_restricted_paths),
    (21, &[Kind::BackupRepository], check_repository),
    (21, ADMISSION, check_admission_rules),
    (21, WORKLOADS, check_config_versions),
    (21, &[Kind::CustomResourceDefinition], check_crd_name),
];

/// A change in the meaning of a stored object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Change {
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// The object, as KIND/NAME.
    pub object: String,
    /// The effect, and the action that the user can take.
    pub message: String,
}

impl Change {
    fn new(stored: &Object, message: String) -> Self {
        let meta = object::meta(stored);
        let object = match Id::from_object(stored) {
            Some(id) => format!("{}/{}", id.resource.kind().to_ascii_lowercase(), id.name.name),
            None => format!("{}/{}", object::kind(stored).singular(), meta.name),
        };
        Self {
            namespace: meta.namespace.clone(),
            object,
            message,
        }
    }
}

/// Returns the stored kind and the field selector of each type of custom resource that [`find_changes`] needs.
pub fn required_custom_resources(level: u32) -> Vec<(Kind, String)> {
    let all = [
        Resource::GatewayClass,
        Resource::Gateway,
        Resource::HttpRoute,
        Resource::GrpcRoute,
        Resource::TlsRoute,
    ];
    let needed = all
        .into_iter()
        .filter(|_| (Feature::GatewayApi.level()..Feature::HostOwners.level()).contains(&level));
    needed
        .map(|it| {
            (
                it.stored_kind(),
                format!("metadata.name={}", Id::new(it, "", "").stored_name()),
            )
        })
        .collect()
}

/// Returns the kinds that [`find_changes`] needs from a cluster at this schema level, in addition to the [`required_secrets`].
pub fn required_kinds(level: u32) -> Vec<Kind> {
    let is_read = |kind: &Kind| {
        let mut pending = CHECKS.iter().filter(|(since, ..)| level < *since);
        pending.any(|(_, kinds, _)| kinds.contains(kind) || REFERENCED.contains(kind))
    };
    let exists = |kind: &Kind| schema_level::for_object(&object::with_key(*kind, "", "")) <= level;
    Kind::ALL.into_iter().filter(is_read).filter(exists).collect()
}

/// Returns the changes for the objects of a cluster at this schema level, sorted by namespace and object.
pub fn find_changes(level: u32, objects: &[Object]) -> Vec<Change> {
    let mut changes = Vec::new();
    for (_, kinds, check) in CHECKS.iter().filter(|(since, ..)| level < *since) {
        for stored in objects.iter().filter(|it| kinds.contains(&object::kind(it))) {
            changes.extend(
                check(stored, objects)
                    .into_iter()
                    .map(|message| Change::new(stored, message)),
            );
        }
    }
    if !Feature::HostOwners.is_in(level) {
        let unshared = HostOwners::unshared_hosts_before_upgrade(objects).into_iter();
        changes.extend(unshared.map(|(stored, error)| {
            Change::new(
                stored,
                format!(
                    "it will keep using a host without the owner's consent; delete it if that is unintended: {}",
                    error.message
                ),
            )
        }));
    }
    changes.sort();
    changes.dedup();
    changes
}

fn find<'a>(objects: &'a [Object], kind: Kind, namespace: &str, name: &str) -> Option<&'a Object> {
    objects.iter().find(|stored| {
        let meta = object::meta(stored);
        object::kind(stored) == kind && meta.namespace == namespace && meta.name == name
    })
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn check_secret_access(role: &Object, _: &[Object]) -> Vec<String> {
    let has = |list: &[String], wanted: &str| list.iter().any(|one| one == wanted || one == "*");
    let rules_with = |verb: &str| -> Vec<&PolicyRule> {
        let rules = rbac::rules(role).unwrap_or_default().iter();
        rules
            .filter(|rule| {
                has(&rule.api_groups, "") && has(&rule.resources, "secrets") && has(&rule.verbs, verb)
            })
            .collect()
    };
    let readers = rules_with("get");
    let is_readable = |rule: &PolicyRule| {
        let is_named = |name| readers.iter().any(|reader| reader.resource_names.contains(name));
        readers.iter().any(|reader| reader.resource_names.is_empty())
            || (!rule.resource_names.is_empty() && rule.resource_names.iter().all(is_named))
    };
    let mut verbs = vec!["list", "watch", "update", "patch"];
    verbs.retain(|verb| !rules_with(verb).into_iter().all(is_readable));
    Vec::from_iter((!verbs.is_empty()).then(|| {
        format!(
            "will reveal the values of Secrets without `get`; to keep them hidden, remove these verbs: {}",
            verbs.join(", ")
        )
    }))
}

fn check_repository(repository: &Object, _: &[Object]) -> Vec<String> {
    let spec = write::json(repository)["spec"].take();
    let mut changes = Vec::new();
    if spec["retention"]
        .as_object()
        .is_some_and(|rules| !rules.is_empty())
    {
        changes.push(
            "its existing snapshots will expire only through backups of the same volume by the schedule or by a user who has \
             written this object; delete the others with `restic forget --prune ID`"
                .to_owned(),
        );
    }
    if let Some(directory) = spec["directory"].as_str() {
        changes.push(format!(
            "a backup will fail if the disk for {directory} appears not to be mounted; check the mount and /etc/fstab on each node"
        ));
    }
    changes
}

fn check_admission_rules(configuration: &Object, _: &[Object]) -> Vec<String> {
    /// The operation, the API group, the resource and a description.
    const REVIEWED: [(&str, &str, &str, &str); 5] = [
        (
            "CREATE",
            "",
            "persistentvolumeclaims",
            "the claims of StatefulSets and ephemeral volumes",
        ),
        ("CREATE", "batch", "jobs", "the Jobs of CronJobs"),
        (
            "CREATE",
            "",
            "pods",
            "the token volume and default tolerations of new pods",
        ),
        ("CREATE", "apps", "replicasets", "the ReplicaSets of Deployments"),
        ("UPDATE", "apps", "replicasets", "the ReplicaSets of Deployments"),
    ];
    let json = write::json(configuration);
    let rules = items(&json["webhooks"]).flat_map(|webhook| items(&webhook["rules"]));
    let rules: Vec<&Value> = rules
        .chain(items(&json["spec"]["matchConstraints"]["resourceRules"]))
        .collect();
    let has = |list: &Value, wanted: &str| {
        let mut names = items(list).filter_map(Value::as_str);
        names.any(|name| [wanted, "*"].contains(&name.trim_end_matches("/*")))
    };
    let matched = REVIEWED.iter().filter(|(operation, group, resource, _)| {
        rules.iter().any(|rule| {
            has(&rule["operations"], operation)
                && has(&rule["apiGroups"], group)
                && has(&rule["resources"], resource)
        })
    });
    let is_scale =
        |name: &str| name.ends_with("/scale") || ["*/*", "deployments/*", "statefulsets/*"].contains(&name);
    let reviews_scaling = rules.iter().any(|rule| {
        has(&rule["operations"], "UPDATE")
            && items(&rule["resources"]).filter_map(Value::as_str).any(is_scale)
    });
    let reviews_deletions = rules.iter().any(|rule| has(&rule["operations"], "DELETE"));
    matched
        .map(|(.., subject)| *subject)
        .chain(reviews_scaling.then_some("the changes of autoscalers"))
        .chain(reviews_deletions.then_some("the deletions by the cluster's controllers"))
        .map(|subject| format!("will also review {subject}; check that it allows them"))
        .collect()
}

fn check_config_versions(workload: &Object, _: &[Object]) -> Vec<String> {
    let annotations = &write::json(workload)["spec"]["template"]["metadata"]["annotations"];
    Vec::from_iter(annotations.get(VERSIONS_ANNOTATION).map(|_| {
        format!("its template will lose the annotation {VERSIONS_ANNOTATION}, without a rollout; read status.config instead")
    }))
}

fn check_crd_name(crd: &Object, _: &[Object]) -> Vec<String> {
    let name = &object::meta(crd).name;
    let (plural, group) = name.split_once('.').unwrap_or_default();
    let is_new = |kind: Kind| {
        schema_level::for_object(&object::with_key(kind, "", "")) == Feature::InactiveKinds.level()
    };
    let built_in = Kind::ALL.into_iter().find(|kind| kind.group() == group);
    if built_in.is_some_and(|kind| !kind.is_replaceable()) {
        vec![format!(
            "the built-in API group {group} will hide its objects; export them, and delete the CRD"
        )]
    } else if built_in.is_none() && Kind::parse(plural).is_ok_and(is_new) {
        vec![format!(
            "`{plural}` will name a built-in kind in kubectl; write `{name}` in scripts"
        )]
    } else {
        Vec::new()
    }
}
