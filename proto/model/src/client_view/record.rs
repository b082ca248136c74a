//! Converts a written object to its stored form, and records the spellings from which its view restores the written one.

use proto::Message;
use proto::v1::object::Object as Any;
use proto::v1::{IntOrString, Object, Spelling, int_or_string};

use super::spellings::{self, omitted_value, pod_spec, pod_spec_mut, pod_spellings};
use super::{implied, kubernetes_defaults, reparse, shape, to_json_without_aliases};
use crate::apply::equality;
use crate::encoding::wire::{Fields, Value};
use crate::pod_security::host_users::is_explicit_false;
use crate::schema::{self, Cardinality, MessageInfo};
use crate::{Kind, default, object, write};

/// The fields whose stored value can differ from the written one, unlike in Kubernetes. Defaulting implies or normalizes them, or an update
/// keeps an equivalent stored value ([`equality::keep_live_spelling`]).
#[rustfmt::skip]
const RESPELLED: [(&str, &[&str]); 20] = [
    ("ConfigMap", &["immutable"]),
    ("ConfigMapEnvSource", &["optional"]),
    ("ConfigMapKeySelector", &["optional"]),
    ("ConfigMapVolumeSource", &["optional"]),
    ("Container", &["resizePolicy", "restartPolicy"]),
    ("ContainerPort", &["hostPort"]),
    ("DaemonSetUpdateStrategy", &["rollingUpdate"]),
    ("JobSpec", &["parallelism", "completions", "backoffLimit"]),
    ("PodSecurityContext", &["seccompProfile", "seLinuxOptions"]),
    ("PodSpec", &["hostUsers", "serviceAccountName", "shareProcessNamespace"]),
    ("ResourceRequirements", &["requests"]),
    ("Secret", &["immutable"]),
    ("SecretEnvSource", &["optional"]),
    ("SecretKeySelector", &["optional"]),
    ("SecretVolumeSource", &["optional"]),
    ("SecurityContext", &["allowPrivilegeEscalation", "procMount", "seccompProfile"]),
    ("SecurityContext", &["capabilities", "privileged", "readOnlyRootFilesystem", "seLinuxOptions"]),
    ("ServiceSpec", &["loadBalancerSourceRanges"]),
    ("StatefulSetUpdateStrategy", &["rollingUpdate"]),
    ("Subject", &["namespace"]),
];

/// Converts a written object to its stored form. An object in the stored form only gets its missing defaults.
pub fn apply_defaults(object: &mut Object) {
    if !spellings::is_written(object) {
        return default::apply_defaults(object);
    }
    complete_unused_rolling_update(object);
    let no_ops = take_no_ops(object);
    let kind = object::kind(object);
    let is_respelled = pod_spec(object).is_some() || matches!(kind, Kind::RoleBinding | Kind::Service);
    let written = is_respelled.then(|| object.encode_to_vec());
    default::apply_defaults(object);
    default_written(object);
    Spellings::compute(written.as_deref(), no_ops, object).restore(object);
}

/// Completes the `rollingUpdate` of a DaemonSet of the type `OnDelete`. Kubernetes does not default it, but its internal type has no
/// pointers, so an omitted limit reads back as 0 (pkg/apis/apps/types.go, `RollingUpdateDaemonSet`).
fn complete_unused_rolling_update(object: &mut Object) {
    let Some(Any::DaemonSet(set)) = &mut object.object else {
        return;
    };
    let strategies = set.spec.iter_mut().flat_map(|spec| &mut spec.update_strategy);
    let on_delete = strategies.filter(|strategy| strategy.r#type == "OnDelete");
    for rolling in on_delete.flat_map(|strategy| &mut strategy.rolling_update) {
        for limit in [&mut rolling.max_surge, &mut rolling.max_unavailable] {
            limit.get_or_insert(IntOrString {
                value: Some(int_or_string::Value::Number(0)),
            });
        }
    }
}

/// Applies the defaults that concern only a write, and not the objects that are already stored.
fn default_written(object: &mut Object) {
    match &mut object.object {
        Some(Any::ControllerRevision(_)) => pod_spec_mut(object)
            .into_iter()
            .for_each(default::default_pod_spec),
        // Kubernetes ignores the `rollingUpdate` that remains after a change of the type.
        Some(Any::DaemonSet(set)) => {
            let strategies = set.spec.iter_mut().flat_map(|spec| &mut spec.update_strategy);
            for strategy in strategies.filter(|strategy| strategy.r#type == "OnDelete") {
                strategy.rolling_update = None;
            }
        }
        // Kubernetes, pkg/apis/batch/v1/defaults.go, `SetDefaults_Job`. Only a new Job, which has no uid yet, gets the labels. Applying
        // the manifest of a Job from an earlier release must change nothing.
        Some(Any::Job(job)) => {
            let template = job.spec.as_ref().and_then(|spec| spec.template.as_ref());
            if let (Some(meta), Some(pods)) =
                (&mut job.metadata, template.and_then(|it| it.metadata.as_ref()))
                && meta.labels.is_empty()
                && meta.uid.is_empty()
            {
                meta.labels.clone_from(&pods.labels);
            }
        }
        // Kubernetes, pkg/registry/core/service/storage/storage.go, `defaultOnReadService`.
        Some(Any::Service(service)) => {
            for spec in service
                .spec
                .iter_mut()
                .filter(|spec| spec.r#type == "ExternalName")
            {
                spec.internal_traffic_policy.clear();
            }
        }
        Some(Any::LimitRange(range)) if range.spec.is_none() => range.spec = Some(Default::default()),
        Some(Any::PodDisruptionBudget(budget)) if budget.spec.is_none() => {
            budget.spec = Some(Default::default())
        }
        Some(Any::ResourceQuota(quota)) if quota.spec.is_none() => quota.spec = Some(Default::default()),
        _ => {}
    }
}

/// The spellings of an object, set aside while its update is validated.
#[derive(Debug, Default)]
pub struct Spellings {
    of_object: Vec<Spelling>,
    of_pod_spec: Vec<Spelling>,
}

impl Spellings {
    /// Takes the spellings from an object in the stored form.
    ///
    /// In an update, the object gets the spellings of `live`, and each value of `live` that is equivalent to its own. A different spelling
    /// then neither restarts a pod nor counts as a change of an immutable field.
    pub fn take(object: &mut Object, live: Option<&Object>) -> Self {
        let mut taken = Self {
            of_object: object::meta(object).spellings.clone(),
            of_pod_spec: pod_spellings(object).to_vec(),
        };
        let Some(live) = live else { return taken };
        spellings::copy_spellings(object, live);
        let mut wanted = object.clone();
        kubernetes_defaults::keep_live_defaults(object, live);
        equality::keep_live_spelling(object, live);
        if *object != wanted {
            taken.attach(&mut wanted);
            // An object that cannot be parsed is invalid, and is never stored.
            if let Some(mut written) = reparse(&wanted, to_json_without_aliases(&wanted)) {
                let no_ops = take_no_ops(&mut written);
                taken = Self::compute(Some(&written.encode_to_vec()), no_ops, object);
            }
        }
        // A policy may have required `hostUsers: false` at creation. An update must not remove it, because the pod could then fall back to
        // the host's user namespace.
        if object::kind(live) == Kind::Pod
            && let Some(explicit) = pod_spellings(live).iter().find(|it| is_explicit_false(it))
        {
            taken.of_pod_spec.insert(0, explicit.clone());
            spellings::sort(&mut taken.of_pod_spec);
        }
        // A pod inherits spellings that it does not show. Dropping them would start a new generation.
        if taken.of_pod_spec != pod_spellings(live) && object::kind(live) == Kind::Pod {
            let mut respelled = object.clone();
            taken.attach(&mut respelled);
            if to_json_without_aliases(&respelled) == to_json_without_aliases(object) {
                taken.of_pod_spec = pod_spellings(live).to_vec();
            }
        }
        taken
    }

    /// Returns the spellings to their object.
    pub fn restore(self, object: &mut Object) {
        self.attach(object);
    }

    fn attach(&self, object: &mut Object) {
        object::meta_mut(object).spellings.clone_from(&self.of_object);
        spellings::set_pod_spellings(object, &self.of_pod_spec);
    }

    /// Returns the no-op values, and the differences between an encoded written object and the view of `stored`.
    fn compute(written: Option<&[u8]>, no_ops: Vec<Spelling>, stored: &Object) -> Self {
        let (kind, mut all) = (object::kind(stored), Vec::new());
        if let Some(written) = written {
            let mut shown = stored.clone();
            implied::remove_implied(&mut shown);
            let message = MessageInfo::get(&kind.message_name());
            let shown = shown.encode_to_vec();
            compare(message, content(written), content(&shown), "", &mut all);
        }
        all.extend(no_ops);
        all.retain(|spelling| kind != Kind::Pod || !implied::is_pod_default(spelling));
        spellings::sort(&mut all);
        let prefix = pod_spec(stored).map(|_| spellings::pod_spec_prefix(kind));
        let mut computed = Self::default();
        for mut spelling in all {
            match prefix.filter(|prefix| spelling.path.starts_with(prefix)) {
                Some(prefix) => {
                    spelling.path = spelling.path.split_off(prefix.len());
                    computed.of_pod_spec.push(spelling);
                }
                None => computed.of_object.push(spelling),
            }
        }
        computed
    }
}

/// Removes the spellings from a written object, and returns those that its view needs.
fn take_no_ops(object: &mut Object) -> Vec<Spelling> {
    let kind = object::kind(object);
    let mut no_ops = std::mem::take(&mut object::meta_mut(object).spellings);
    no_ops.retain(|spelling| {
        let found = resolve(kind, &spelling.path).filter(|_| !spelling.path.starts_with("status."));
        found.is_some_and(|(message, name)| shape::needs_spelling(kind, message, name, &spelling.json))
    });
    // Kubernetes adds `rollingUpdate` only if it also defaults the type (pkg/apis/apps/v1/defaults.go).
    if let Some(Any::StatefulSet(set)) = &object.object {
        let strategy = set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref());
        if strategy.is_none_or(|it| it.r#type.is_empty() && it.rolling_update.is_none()) {
            no_ops.push(omitted_value("spec.updateStrategy.rollingUpdate", "{}"));
        }
    }
    no_ops
}

/// Returns the message that contains the field at `path`, and the name of that field.
pub(super) fn resolve(kind: Kind, path: &str) -> Option<(&'static MessageInfo, &str)> {
    let (parents, name) = path.rsplit_once('.').unwrap_or(("", path));
    if name.is_empty() {
        return None;
    }
    let mut message = MessageInfo::get(&kind.message_name());
    for step in parents.split_terminator('.') {
        let field = message.field(step.split('[').next()?)?;
        message = field.value_type.message()?;
    }
    Some((message, name))
}

/// Returns the message inside an encoded `Object`.
fn content(object: &[u8]) -> &[u8] {
    match Fields(object).next() {
        Some((_, value)) => bytes(value),
        None => &[],
    }
}

fn bytes(value: Value<'_>) -> &[u8] {
    match value {
        Value::Bytes(bytes) => bytes,
        Value::Number(_) | Value::Double(_) | Value::Fixed => &[],
    }
}

/// Adds a spelling for each field of [`RESPELLED`] that differs between two encoded messages. `prefix` is their path with a final dot.
fn compare(message: &MessageInfo, written: &[u8], shown: &[u8], prefix: &str, found: &mut Vec<Spelling>) {
    if written == shown {
        return;
    }
    let [written, shown] = [written, shown].map(|encoded| {
        let mut all = Vec::from_iter(Fields(encoded));
        all.sort_by_key(|(number, _)| *number);
        all
    });
    let message_name = message.name();
    for field in message.fields {
        let (written, shown) = (values(&written, field.number), values(&shown, field.number));
        if written == shown || matches!(field.name, "metadata" | "status") {
            continue;
        }
        let is_listed =
            |(name, fields): &(&str, &[&str])| *name == message_name && fields.contains(&field.name);
        if RESPELLED.iter().any(is_listed) {
            // Kubernetes has these defaults too.
            let is_default = match message_name {
                "JobSpec" => written.is_empty(),
                "DaemonSetUpdateStrategy" => !shown.is_empty(),
                _ => false,
            };
            found.extend((!is_default).then(|| Spelling {
                path: format!("{prefix}{}", field.name),
                json: match written.is_empty() {
                    true => String::new(),
                    false => write::field_json(field, written),
                },
                replaces: !shown.is_empty(),
            }));
            continue;
        }
        let inner = field.value_type.message();
        let Some(inner) = inner.filter(|inner| !schema::is_scalar(inner.full_name)) else {
            continue;
        };
        match (field.cardinality, written.first()) {
            (Cardinality::One, Some((_, written))) => {
                let path = format!("{prefix}{}", field.name);
                if shown.is_empty() && inner.name() == "SecurityContext" {
                    found.push(omitted_value(&path, "{}"));
                }
                let shown = shown.first().map_or(&[][..], |(_, shown)| bytes(*shown));
                compare(inner, bytes(*written), shown, &format!("{path}."), found);
            }
            (Cardinality::One, None) if inner.name() == "SecurityContext" => found.push(Spelling {
                path: format!("{prefix}{}", field.name),
                json: String::new(),
                replaces: true,
            }),
            (Cardinality::List, _) => {
                for (index, ((_, written), (_, shown))) in written.iter().zip(shown).enumerate() {
                    let prefix = format!("{prefix}{}[{index}].", field.name);
                    compare(inner, bytes(*written), bytes(*shown), &prefix, found);
                }
            }
            (Cardinality::One | Cardinality::Map, _) => {}
        }
    }
}

/// Returns the values of one field among the sorted values of a message.
fn values<'a>(all: &'a [(u32, Value<'a>)], number: u32) -> &'a [(u32, Value<'a>)] {
    let start = all.partition_point(|(known, _)| *known < number);
    &all[start..all.partition_point(|(known, _)| *known <= number)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_respelled_field_is_in_the_schema() {
        for (message, fields) in RESPELLED {
            let message = MessageInfo::get(&format!("bulkhead.v1.{message}"));
            for name in fields {
                assert!(message.field(name).is_some(), "{}.{name}", message.name());
            }
        }
    }
}
