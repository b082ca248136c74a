//! Removes the values that Bulkhead implies and Kubernetes does not. [`crate::default::apply_defaults`] restores exactly these values.

use proto::v1::object::Object as Any;
use proto::v1::{Container, JobSpec, Object, SeccompProfile, SecurityContext, Spelling};

use super::spellings::pod_spec_mut;
use crate::kinds::job::BACKOFF_LIMIT;
use crate::{Kind, default, object};

/// Fields that Kubernetes defaults in a pod, but not in a template (pkg/apis/core/v1/defaults.go, `SetDefaults_Pod`, and the
/// ServiceAccount admission plugin).
const POD_DEFAULTS: [&str; 3] = ["requests", "hostPort", "serviceAccountName"];

/// Removes each value that equals the value that its absence implies.
pub(super) fn remove_implied(object: &mut Object) {
    if let Some(Any::CronJob(cron_job)) = &mut object.object
        && let Some(template) = cron_job.spec.as_mut().and_then(|spec| spec.job_template.as_mut())
        && let Some(spec) = &mut template.spec
    {
        remove_job_defaults(spec);
    }
    let is_pod = object::try_kind(object) == Some(Kind::Pod);
    let Some(spec) = pod_spec_mut(object) else { return };
    let host_users = default::implies_host_users(spec);
    spec.host_users.take_if(|value| *value == host_users);
    if let Some(security) = &mut spec.security_context {
        remove_profile(&mut security.seccomp_profile, default::POD_SECCOMP);
    }
    if is_pod {
        // The pod has inherited them from a template.
        spec.spellings.retain(|spelling| !is_pod_default(spelling));
    }
    let containers = spec.init_containers.iter_mut().chain(&mut spec.containers);
    for container in containers.chain(&mut spec.ephemeral_containers) {
        remove_security_defaults(container);
        if !is_pod {
            remove_pod_defaults(container, spec.host_network);
        }
    }
}

/// Whether a spelling concerns a field that a pod always shows with its effective value.
pub(super) fn is_pod_default(spelling: &Spelling) -> bool {
    let name = spelling.path.rsplit('.').next().unwrap_or_default();
    POD_DEFAULTS.contains(&name) && !spelling.path.contains("volumeClaimTemplate")
}

/// Kubernetes defaults these fields in a Job, but not in the template of a CronJob (pkg/apis/batch/v1/defaults.go).
fn remove_job_defaults(spec: &mut JobSpec) {
    let implied = match spec.backoff_limit_per_index {
        Some(_) => i32::MAX,
        None => BACKOFF_LIMIT,
    };
    spec.backoff_limit.take_if(|limit| *limit == implied);
    if spec.parallelism == Some(1) && spec.completions.is_some() {
        spec.parallelism = None;
        spec.completions.take_if(|count| *count == 1);
    }
}

fn remove_security_defaults(container: &mut Container) {
    let Some(security) = &mut container.security_context else {
        return;
    };
    let escalates = default::implies_privilege_escalation(security);
    security
        .allow_privilege_escalation
        .take_if(|value| *value == escalates);
    if security.proc_mount == default::PROC_MOUNT {
        security.proc_mount.clear();
    }
    if security.privileged == Some(true) {
        remove_profile(&mut security.seccomp_profile, default::PRIVILEGED_SECCOMP);
    }
    if *security == SecurityContext::default() {
        container.security_context = None;
    }
}

fn remove_profile(profile: &mut Option<SeccompProfile>, implied: &str) {
    profile.take_if(|profile| profile.r#type == implied && profile.localhost_profile.is_empty());
}

fn remove_pod_defaults(container: &mut Container, host_network: bool) {
    if let Some(resources) = &mut container.resources {
        let limits = &resources.limits;
        resources
            .requests
            .retain(|name, request| !default::is_requestable(name) || limits.get(name) != Some(&*request));
    }
    for port in &mut container.ports {
        if host_network && port.host_port == port.container_port {
            port.host_port = 0;
        }
    }
}
