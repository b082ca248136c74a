//! The places where an object keeps its spellings, and the mark of a written object.

use proto::v1::object::Object as Any;
use proto::v1::{Object, PodSpec, PodTemplateSpec, Spelling};

use crate::{Kind, object};

/// Removes all spellings, and the mark of a written object.
pub fn clear(object: &mut Object) {
    if !object::meta(object).spellings.is_empty() {
        object::meta_mut(object).spellings = Vec::new();
    }
    set_pod_spellings(object, &[]);
}

/// Gives the template of an immutable revision the spellings of its owner's template, if the pod specs are otherwise equal. A value that the
/// owner has spelled out since then reaches new pods, where an admission policy may require it.
pub fn inherit_spellings(revision: &mut PodTemplateSpec, owner: Option<&PodTemplateSpec>) {
    let (Some(old), Some(new)) = (&revision.spec, owner.and_then(|it| it.spec.as_ref())) else {
        return;
    };
    if old.spellings == new.spellings {
        return;
    }
    let respelled = PodSpec {
        spellings: new.spellings.clone(),
        ..old.clone()
    };
    if respelled == *new {
        revision.spec = Some(respelled);
    }
}

/// Marks an object as written, with these spellings. Their paths start at the object, also within its pod spec.
pub(crate) fn mark_written(object: &mut Object, mut spellings: Vec<Spelling>) {
    spellings.push(Spelling::default());
    sort(&mut spellings);
    object::meta_mut(object).spellings = spellings;
}

pub(super) fn is_written(object: &Object) -> bool {
    let first = object::meta(object).spellings.first();
    first.is_some_and(|mark| mark.path.is_empty())
}

/// Gives an object the spellings of a stored object.
pub(crate) fn copy_spellings(object: &mut Object, from: &Object) {
    let own = &mut object::meta_mut(object).spellings;
    own.clone_from(&object::meta(from).spellings);
    set_pod_spellings(object, pod_spellings(from));
}

pub(super) fn pod_spellings(object: &Object) -> &[Spelling] {
    pod_spec(object).map_or(&[], |spec| &spec.spellings)
}

pub(super) fn set_pod_spellings(object: &mut Object, spellings: &[Spelling]) {
    // Modifying a shared template would copy it.
    if pod_spellings(object) != spellings
        && let Some(spec) = pod_spec_mut(object)
    {
        spec.spellings = spellings.to_vec();
    }
}

/// Returns a spelling that applies while its field is unset.
pub(super) fn omitted_value(path: &str, json: impl Into<String>) -> Spelling {
    Spelling {
        path: path.to_owned(),
        json: json.into(),
        replaces: false,
    }
}

/// Sorts spellings by path. Of several with one path, the first is kept.
pub(super) fn sort(spellings: &mut Vec<Spelling>) {
    spellings.sort_by(|one, other| one.path.cmp(&other.path));
    spellings.dedup_by(|later, first| later.path == first.path);
}

/// Returns the common prefix of the paths within the pod spec of a kind that has one.
pub(super) fn pod_spec_prefix(kind: Kind) -> &'static str {
    match kind {
        Kind::Pod => "spec.",
        Kind::PodTemplate => "template.spec.",
        Kind::ControllerRevision => "data.template.spec.",
        Kind::CronJob => "spec.jobTemplate.spec.template.spec.",
        _ => "spec.template.spec.",
    }
}

/// Returns the spec of a pod, or of the pod template of another kind.
pub fn pod_spec(object: &Object) -> Option<&PodSpec> {
    let template = match object.object.as_ref()? {
        Any::Pod(pod) => return pod.spec.as_ref(),
        Any::PodTemplate(it) => &it.template,
        Any::ControllerRevision(it) => &it.data.as_ref()?.template,
        Any::Deployment(it) => &it.spec.as_ref()?.template,
        Any::ReplicaSet(it) => &it.spec.as_ref()?.template,
        Any::ReplicationController(it) => &it.spec.as_ref()?.template,
        Any::StatefulSet(it) => &it.spec.as_ref()?.template,
        Any::DaemonSet(it) => &it.spec.as_ref()?.template,
        Any::Job(it) => &it.spec.as_ref()?.template,
        Any::CronJob(it) => &it.spec.as_ref()?.job_template.as_ref()?.spec.as_ref()?.template,
        _ => return None,
    };
    template.as_ref()?.spec.as_ref()
}

/// Like [`pod_spec`], for changing the spec.
pub fn pod_spec_mut(object: &mut Object) -> Option<&mut PodSpec> {
    let template = match object.object.as_mut()? {
        Any::Pod(pod) => return pod.spec.as_mut(),
        Any::PodTemplate(it) => &mut it.template,
        Any::ControllerRevision(it) => &mut it.data.as_mut()?.template,
        Any::Deployment(it) => &mut it.spec.as_mut()?.template,
        Any::ReplicaSet(it) => &mut it.spec.as_mut()?.template,
        Any::ReplicationController(it) => &mut it.spec.as_mut()?.template,
        Any::StatefulSet(it) => &mut it.spec.as_mut()?.template,
        Any::DaemonSet(it) => &mut it.spec.as_mut()?.template,
        Any::Job(it) => &mut it.spec.as_mut()?.template,
        Any::CronJob(it) => &mut it.spec.as_mut()?.job_template.as_mut()?.spec.as_mut()?.template,
        _ => return None,
    };
    template.as_mut()?.spec.as_mut()
}
