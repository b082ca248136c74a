//! Configuration as part of a workload's revisions (`bulkhead.io/config-rollout`).
//!
//! The leader keeps an immutable copy of each version of the ConfigMaps and Secrets that the workload references, its *sources*. The
//! workload's status lists the versions to use, and its own template stays as written. The template of each revision lists its versions in
//! an annotation, and pods are created with the names of those copies. A rollback writes a revision's template into the workload, so the
//! annotation there is a request for those versions, which the leader moves to the status.
//!
//! Helm and kubectl find the current ReplicaSet by comparing templates (kubectl, pkg/util/deployment, `findNewReplicaSet`). So that
//! ReplicaSet has its versions in its own metadata instead, and is the only one whose template equals the Deployment's.

use std::collections::BTreeMap;
use std::fmt;

use proto::v1::object::Object as Any;
use proto::v1::{
    Condition, ConfigRolloutStatus, ConfigSourceStatus, Object, ObjectMeta, PodSpec, PodTemplateSpec,
    ReplicaSet, env_from_source, env_var_source, volume, volume_projection,
};

use crate::name::{SUBDOMAIN_MAX, SUFFIX_LEN};
use crate::pod_spec::token_volume::ROOT_CA_CONFIG_MAP;
use crate::rules::Progress;
use crate::{Kind, object};

/// Enables configuration rollouts for a Deployment, StatefulSet or DaemonSet, with the value `true`.
pub const ANNOTATION: &str = crate::annotations::rollout::CONFIG_ROLLOUT;
/// The template annotation with the version of each source: `configmap/app=x7k2p,secret/db=absent`. The leader writes it.
pub const VERSIONS_ANNOTATION: &str = "bulkhead.io/config-versions";
/// The annotation of a Deployment's current ReplicaSet that replaces [`VERSIONS_ANNOTATION`] in its template.
pub const CURRENT_VERSIONS_ANNOTATION: &str = "bulkhead.io/current-config-versions";
/// The condition of a workload whose new pods do not get the values of the shared objects.
pub const OUTDATED: &str = "ConfigOutdated";
/// The reason of [`OUTDATED`], and of an event, if pods do not become ready with a rotated Secret.
pub const ROTATION_BLOCKED: &str = "RotationBlocked";
/// The annotation of a copy with the name of its source.
pub const SOURCE_ANNOTATION: &str = "bulkhead.io/copy-of";
/// The annotation of a Secret's copy with the version whose values the nodes receive instead of the copy's own.
pub const SUPERSEDED_ANNOTATION: &str = "bulkhead.io/superseded-by";
/// The version of an optional source that does not exist. It has no copy, so its pods do not see a source that is created later.
pub const ABSENT: &str = "absent";
/// The prefix of a version that has no copy, so that its pods use the shared object. A resource version follows.
pub const SHARED_PREFIX: &str = "shared-";
/// Most sources of one workload. With the longest names they fill a third of the limit of a status.
pub const SOURCES_MAX: usize = 64;
/// Separates the source's name from the version in the name of a copy.
const COPY_INFIX: &str = "-rev-";

/// A ConfigMap or Secret in the workload's namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Source {
    /// ConfigMap or Secret.
    pub kind: Kind,
    /// The name of the shared object.
    pub name: String,
}

/// Whether pods can start without a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// Every reference has `optional: true`.
    Optional,
    /// At least one reference requires the source.
    Required,
}

/// One version of each source.
pub type Versions = BTreeMap<Source, String>;

/// The parts of a Deployment, StatefulSet or DaemonSet that concern its configuration.
#[derive(Clone, Copy, Debug)]
pub struct Workload<'a> {
    /// The workload's own metadata.
    pub meta: &'a ObjectMeta,
    /// The template for new pods.
    pub template: &'a PodTemplateSpec,
    /// Its `status.config`.
    pub status: Option<&'a ConfigRolloutStatus>,
}

impl Source {
    /// Reads the source of a status entry.
    pub fn from_status(entry: &ConfigSourceStatus) -> Option<Source> {
        Source::new(&entry.kind, &entry.name)
    }

    fn new(kind: &str, name: &str) -> Option<Source> {
        let mut kinds = [Kind::ConfigMap, Kind::Secret].into_iter();
        Some(Source {
            kind: kinds.find(|one| one.as_str().eq_ignore_ascii_case(kind))?,
            name: name.to_owned(),
        })
    }

    /// Returns the name of the copy or the shared object that the pods of a version use.
    pub fn object_name(&self, version: &str) -> String {
        match is_shared(version) {
            true => self.name.clone(),
            false => self.copy_name(version),
        }
    }

    /// Returns the name of the copy that holds a version.
    pub fn copy_name(&self, version: &str) -> String {
        let stem_max = SUBDOMAIN_MAX - COPY_INFIX.len() - ABSENT.len().max(SUFFIX_LEN);
        let stem = self.name.get(..stem_max).unwrap_or(&self.name);
        format!("{}{COPY_INFIX}{version}", stem.trim_end_matches('.'))
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind.as_str().to_ascii_lowercase(), self.name)
    }
}

impl<'a> Workload<'a> {
    /// Returns `None` for other kinds.
    pub fn from_object(object: &'a Object) -> Option<Workload<'a>> {
        macro_rules! parts {
            ($workload:ident) => {
                Workload {
                    meta: $workload.metadata.as_ref()?,
                    template: $workload.spec.as_ref()?.template.as_ref()?,
                    status: $workload.status.as_ref().and_then(|it| it.config.as_ref()),
                }
            };
        }
        Some(match object.object.as_ref()? {
            Any::Deployment(workload) => parts!(workload),
            Any::StatefulSet(workload) => parts!(workload),
            Any::DaemonSet(workload) => parts!(workload),
            _ => return None,
        })
    }

    /// Whether the workload's annotation enables configuration rollouts.
    pub fn is_enabled(&self) -> bool {
        self.meta
            .annotations
            .get(ANNOTATION)
            .is_some_and(|value| value == "true")
    }

    /// Returns the versions that new pods use.
    pub fn current_versions(&self) -> Versions {
        let copied = self
            .entries()
            .filter(|(_, entry)| !entry.current_version.is_empty());
        copied
            .map(|(source, entry)| (source, entry.current_version.clone()))
            .collect()
    }

    /// Returns the template of the workload's current revision.
    pub fn revision_template(&self) -> PodTemplateSpec {
        if self.status.is_none() {
            return self.template.clone();
        }
        // The status also lists the Secrets that only the stable revision uses.
        let (own, mut current) = (sources(self.template), self.current_versions());
        current.retain(|source, _| own.contains_key(source));
        with_versions(self.template, &current)
    }

    /// Returns the condition [`OUTDATED`], if it applies.
    pub fn outdated_condition(&self) -> Option<Condition> {
        let failure = &self.status?.message;
        let mut pinned = self
            .entries()
            .filter(|(_, it)| it.current_version != it.latest_version);
        let (reason, message) = match pinned.next() {
            _ if !failure.is_empty() => ("FailedConfigCopy", failure.clone()),
            Some((source, entry)) => ("ConfigPinned", pin_notice(&source, &entry.current_version)),
            None => (ROTATION_BLOCKED, self.blocked_rotations().next()?),
        };
        Some(Condition {
            r#type: OUTDATED.to_owned(),
            status: "True".to_owned(),
            reason: reason.to_owned(),
            message,
            ..Condition::default()
        })
    }

    /// Describes each blocked Secret rotation.
    pub fn blocked_rotations(&self) -> impl Iterator<Item = String> + use<'a> {
        let blocked = self.entries().filter(|(_, entry)| entry.rotation_blocked);
        blocked.map(|(source, _)| blocked_rotation_notice(&source))
    }

    /// Returns the status entry of each source.
    pub fn entries(&self) -> impl Iterator<Item = (Source, &'a ConfigSourceStatus)> + use<'a> {
        let entries = self.status.into_iter().flat_map(|status| &status.sources);
        entries.filter_map(|entry| Some((Source::from_status(entry)?, entry)))
    }
}

/// Describes the blocked rotation of a Secret.
pub fn blocked_rotation_notice(source: &Source) -> String {
    format!(
        "no pod has become ready with the new values of {source}, so the ready pods keep the previous values; check the Secret and the new pods"
    )
}

/// Replaces `status.config` of a workload. Other kinds are unchanged.
pub fn set_status(object: &mut Object, status: Option<ConfigRolloutStatus>) {
    match &mut object.object {
        Some(Any::Deployment(workload)) => workload.status.get_or_insert_default().config = status,
        Some(Any::StatefulSet(workload)) => workload.status.get_or_insert_default().config = status,
        Some(Any::DaemonSet(workload)) => workload.status.get_or_insert_default().config = status,
        _ => {}
    }
}

/// Whether two ConfigMaps, or two Secrets, give pods the same values.
pub fn has_same_values(one: &Object, other: &Object) -> bool {
    match (&one.object, &other.object) {
        (Some(Any::ConfigMap(one)), Some(Any::ConfigMap(other))) => {
            one.data == other.data && one.binary_data == other.binary_data
        }
        (Some(Any::Secret(one)), Some(Any::Secret(other))) => one.data == other.data,
        _ => false,
    }
}

/// Returns the sources of a template.
pub fn sources(template: &PodTemplateSpec) -> BTreeMap<Source, Need> {
    let mut found = BTreeMap::new();
    let mut spec = template.spec.clone().unwrap_or_default();
    visit_references(&mut spec, &mut |kind, name, optional| {
        // The cluster's CA bundle must reach running pods during a CA rotation.
        if kind == Kind::ConfigMap && name == ROOT_CA_CONFIG_MAP {
            return;
        }
        let need = match optional {
            Some(true) => Need::Optional,
            _ => Need::Required,
        };
        let name = name.clone();
        let strongest = found.entry(Source { kind, name }).or_insert(need);
        *strongest = need.max(*strongest);
    });
    found
}

/// Returns the error for a workload with more than [`SOURCES_MAX`] sources.
pub fn limit_error(count: usize) -> Option<String> {
    (count > SOURCES_MAX).then(|| {
        format!("the pods reference {count} ConfigMaps and Secrets, and {ANNOTATION} allows {SOURCES_MAX}: merge some, or remove the annotation")
    })
}

/// Returns the versions that a template lists. Malformed entries are skipped, so the annotation can only redirect a reference to the name
/// of one of its copies.
pub fn versions(template: &PodTemplateSpec) -> Versions {
    let meta = template.metadata.as_ref();
    let text = meta.and_then(|meta| meta.annotations.get(VERSIONS_ANNOTATION));
    let entries = text
        .into_iter()
        .flat_map(|text| text.split(','))
        .take(SOURCES_MAX);
    let parse = |entry: &str| {
        let (source, version) = entry.split_once('=').filter(|(_, version)| is_version(version))?;
        let (kind, name) = source.split_once('/')?;
        Some((Source::new(kind, name)?, version.to_owned()))
    };
    entries.filter_map(parse).collect()
}

/// Returns the template with these versions. Without any, it has no annotation.
pub fn with_versions(template: &PodTemplateSpec, versions: &Versions) -> PodTemplateSpec {
    let entries = versions
        .iter()
        .map(|(source, version)| format!("{source}={version}"));
    let text = entries.collect::<Vec<_>>().join(",");
    let wanted = Some(&text).filter(|text| !text.is_empty());
    let mut template = template.clone();
    let meta = template.metadata.as_ref();
    if meta.and_then(|meta| meta.annotations.get(VERSIONS_ANNOTATION)) != wanted {
        let annotations = &mut template.metadata.get_or_insert_default().annotations;
        annotations.remove(VERSIONS_ANNOTATION);
        annotations.extend(wanted.map(|text| (VERSIONS_ANNOTATION.to_owned(), text.clone())));
    }
    template
}

/// Returns the template of a ReplicaSet with its versions.
pub fn replica_set_template(set: &ReplicaSet) -> Option<PodTemplateSpec> {
    let mut template = set.spec.as_ref()?.template.clone()?;
    if let Some(text) = set
        .metadata
        .as_ref()?
        .annotations
        .get(CURRENT_VERSIONS_ANNOTATION)
    {
        let annotations = &mut template.metadata.get_or_insert_default().annotations;
        annotations.insert(VERSIONS_ANNOTATION.to_owned(), text.clone());
    }
    Some(with_versions(&template, &versions(&template)))
}

/// Whether two templates are equal except for their versions.
pub fn equal_without_versions(one: &PodTemplateSpec, other: &PodTemplateSpec) -> bool {
    let none = Versions::new();
    with_versions(one, &none) == with_versions(other, &none)
}

/// Gives a workload from the object history the versions of the live one. The history records a client's write before the leader has
/// updated the versions, so the recorded ones may belong to the previous revision.
pub fn keep_live_versions(restored: &mut Object, live: Option<&Object>) {
    let Some(workload) = Workload::from_object(restored) else {
        return;
    };
    let live = live.and_then(Workload::from_object);
    let kept = live.map(|live| versions(live.template)).unwrap_or_default();
    let template = with_versions(workload.template, &kept);
    if let Some(fields) = object::workload_mut(restored) {
        *fields.template = Some(template);
    }
}

/// Redirects the references of a template to the copies that it lists. Pods are created from the result.
pub fn use_copies(template: &mut PodTemplateSpec) {
    let versions = versions(template);
    if versions.is_empty() {
        return;
    }
    visit_references(template.spec.get_or_insert_default(), &mut |kind, name, _| {
        let source = Source {
            kind,
            name: name.clone(),
        };
        if let Some(version) = versions.get(&source) {
            *name = source.object_name(version);
        }
    });
}

/// Returns the name of the Secret whose values supersede those of a copy. It can only be the copy's source or another copy of it.
pub fn superseding_secret(copy: &ObjectMeta) -> Option<String> {
    let version = copy
        .annotations
        .get(SUPERSEDED_ANNOTATION)
        .filter(|it| is_version(it))?;
    let source = Source {
        kind: Kind::Secret,
        name: copy.annotations.get(SOURCE_ANNOTATION)?.clone(),
    };
    let (_, own_version) = copy.name.rsplit_once('-')?;
    (copy.name == source.copy_name(own_version)).then(|| source.object_name(version))
}

/// Returns the sources whose version differs from that of the previous revision, as `configmap/NAME`.
pub fn changed_sources(previous: Option<&PodTemplateSpec>, template: &PodTemplateSpec) -> Vec<String> {
    let before = previous.map(versions).unwrap_or_default();
    let changed = versions(template).into_iter();
    let changed = changed.filter(|(source, version)| before.get(source) != Some(version));
    changed.map(|(source, _)| source.to_string()).collect()
}

/// Describes each source whose version for new pods is not the one of the shared object.
pub fn pin_notices(object: &Object) -> Vec<String> {
    let Some(workload) = Workload::from_object(object).filter(Workload::is_enabled) else {
        return Vec::new();
    };
    let latest: BTreeMap<_, _> = workload.entries().collect();
    // A template with versions is a rollback that the leader has not observed yet.
    let requested = Some(versions(workload.template)).filter(|it| !it.is_empty());
    let pinned = requested
        .unwrap_or_else(|| workload.current_versions())
        .into_iter();
    let pinned =
        pinned.filter(|(source, version)| latest.get(source).is_none_or(|it| it.latest_version != *version));
    pinned
        .filter(|(_, version)| !is_shared(version))
        .map(|(source, version)| pin_notice(&source, &version))
        .collect()
}

/// Describes one pinned source.
pub fn pin_notice(source: &Source, version: &str) -> String {
    let values = match version {
        ABSENT => "the pods run without it".to_owned(),
        _ => format!("the pods use the copy {}", source.copy_name(version)),
    };
    format!(
        "{source} is pinned: {values}, and the shared object is unchanged. The next change of {source} or of the pod template removes \
         the pin"
    )
}

/// Returns the progress of a workload whose template lacks its configuration; `None` if the rules of its kind apply.
pub(crate) fn progress(object: &Object) -> Option<Progress> {
    let workload = Workload::from_object(object)?;
    let reason = match (workload.is_enabled(), workload.status) {
        (true, Some(status)) if !status.message.is_empty() => status.message.as_str(),
        (true, Some(status)) if status.change_time.is_some() => "its configuration has changed",
        (true, Some(status)) if !status.sources.is_empty() => return None,
        (true, Some(_)) if sources(workload.template).is_empty() => return None,
        (true, _) => "waiting for its configuration to be copied",
        (false, Some(status)) if !status.sources.is_empty() => "waiting for the spec to be observed",
        (false, _) => return None,
    };
    Some(Progress::Waiting(format!(
        "{}: {reason}",
        object::display(object)
    )))
}

/// Whether the pods of a version use the shared object.
pub fn is_shared(version: &str) -> bool {
    version
        .strip_prefix(SHARED_PREFIX)
        .is_some_and(|number| number.parse::<u64>().is_ok())
}

fn is_version(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    text == ABSENT || is_shared(text) || (text.len() == SUFFIX_LEN && text.bytes().all(is_allowed))
}

/// Receives the kind, the name and the `optional` field of a reference.
type Visitor<'a> = dyn FnMut(Kind, &mut String, Option<bool>) + 'a;

/// Visits the references whose values containers read. Image pull Secrets and learned seccomp profiles are for the node.
fn visit_references(spec: &mut PodSpec, visit: &mut Visitor) {
    for container in spec.init_containers.iter_mut().chain(&mut spec.containers) {
        let values = container.env.iter_mut().filter_map(|env| env.value_from.as_mut());
        for source in values.filter_map(|from| from.source.as_mut()) {
            match source {
                env_var_source::Source::ConfigMapKeyRef(it) => {
                    visit(Kind::ConfigMap, &mut it.name, it.optional)
                }
                env_var_source::Source::SecretKeyRef(it) => visit(Kind::Secret, &mut it.name, it.optional),
                env_var_source::Source::FieldRef(_)
                | env_var_source::Source::FileKeyRef(_)
                | env_var_source::Source::ResourceFieldRef(_) => {}
            }
        }
        for source in container
            .env_from
            .iter_mut()
            .filter_map(|from| from.source.as_mut())
        {
            match source {
                env_from_source::Source::ConfigMapRef(it) => {
                    visit(Kind::ConfigMap, &mut it.name, it.optional)
                }
                env_from_source::Source::SecretRef(it) => visit(Kind::Secret, &mut it.name, it.optional),
            }
        }
    }
    for source in spec
        .volumes
        .iter_mut()
        .filter_map(|volume| volume.source.as_mut())
    {
        visit_volume(source, visit);
    }
}

fn visit_volume(source: &mut volume::Source, visit: &mut Visitor) {
    use volume_projection::Source as Projection;
    match source {
        volume::Source::ConfigMap(it) => visit(Kind::ConfigMap, &mut it.name, it.optional),
        volume::Source::Secret(it) => visit(Kind::Secret, &mut it.secret_name, it.optional),
        volume::Source::Projected(volume) => {
            for source in volume.sources.iter_mut().filter_map(|one| one.source.as_mut()) {
                match source {
                    Projection::ConfigMap(it) => visit(Kind::ConfigMap, &mut it.name, it.optional),
                    Projection::Secret(it) => visit(Kind::Secret, &mut it.name, it.optional),
                    Projection::DownwardApi(_) | Projection::ServiceAccountToken(_) => {}
                }
            }
        }
        volume::Source::EmptyDir(_)
        | volume::Source::HostPath(_)
        | volume::Source::Csi(_)
        | volume::Source::Image(_)
        | volume::Source::Nfs(_)
        | volume::Source::DownwardApi(_)
        | volume::Source::PersistentVolumeClaim(_)
        | volume::Source::Ephemeral(_) => {}
    }
}
