//! Labels, annotations and taints that have a defined meaning in Kubernetes or Bulkhead.

pub mod at_most_once;
pub mod backup;
pub mod compatibility;
pub mod encryption;
pub mod isolation;
pub mod load_balancer;
pub mod oom_kill;
pub mod rollout;
pub mod table;
pub mod wellknown;

use proto::v1::object::Object as Any;
use proto::v1::{Object, ObjectMeta};

/// Returns the metadata of a pod, or of the pod template of another kind.
fn pod_metadata(object: &Object) -> Option<&ObjectMeta> {
    let template = match object.object.as_ref()? {
        Any::Pod(pod) => return pod.metadata.as_ref(),
        Any::Deployment(it) => &it.spec.as_ref()?.template,
        Any::ReplicaSet(it) => &it.spec.as_ref()?.template,
        Any::ReplicationController(it) => &it.spec.as_ref()?.template,
        Any::StatefulSet(it) => &it.spec.as_ref()?.template,
        Any::DaemonSet(it) => &it.spec.as_ref()?.template,
        Any::Job(it) => &it.spec.as_ref()?.template,
        Any::CronJob(it) => &it.spec.as_ref()?.job_template.as_ref()?.spec.as_ref()?.template,
        Any::PodTemplate(it) => &it.template,
        _ => return None,
    };
    template.as_ref()?.metadata.as_ref()
}
