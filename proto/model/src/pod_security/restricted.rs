//! The checks that the `restricted` level adds to `baseline`.

use std::collections::BTreeSet;

use proto::v1::volume::Source;

use super::{
    EvaluatedPod, Failure, USER_NAMESPACES_SINCE, baseline, describe_setters, format_names,
    format_names_with_verb,
};

/// The minor release from which this level has its own capability check.
pub(super) const CAPABILITIES_SINCE: u32 = 22;
/// The minor release from which this level has its own seccomp check.
pub(super) const SECCOMP_SINCE: u32 = 19;

/// Runs the checks in Kubernetes' order, which is the order of the message.
pub(super) fn check(pod: &EvaluatedPod<'_>) -> Vec<Failure> {
    let failures = [
        (8, escalation(pod)),
        (CAPABILITIES_SINCE, capabilities(pod)),
        (USER_NAMESPACES_SINCE, baseline::proc_mount(pod)),
        (0, volumes(pod)),
        (0, run_as_non_root(pod).filter(|_| !pod.is_relaxed())),
        (23, run_as_user(pod).filter(|_| !pod.is_relaxed())),
        // Defaulting gives every pod a profile, so only an explicit `Unconfined` can fail.
        (SECCOMP_SINCE, baseline::seccomp(pod)),
    ];
    let applicable = failures
        .into_iter()
        .filter(|(since, _)| pod.is_restricted_since(*since));
    applicable.filter_map(|(_, failure)| failure).collect()
}

fn escalation(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let containers = pod.containers_where(|context| context.allow_privilege_escalation != Some(false));
    let containers = describe_setters(false, &containers)?;
    Some(Failure {
        reason: "allowPrivilegeEscalation != false",
        detail: format!("{containers} must set securityContext.allowPrivilegeEscalation=false"),
    })
}

fn capabilities(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let keeping = pod.containers_where(|context| {
        let mut dropped = context.capabilities.iter().flat_map(|sets| &sets.drop);
        !dropped.any(|name| name == "ALL")
    });
    let keeping = describe_setters(false, &keeping)
        .map(|containers| format!("{containers} must set securityContext.capabilities.drop=[\"ALL\"]"));
    let adding = baseline::added_capabilities(pod, &["NET_BIND_SERVICE"]);
    let details = Vec::from_iter(keeping.into_iter().chain(adding));
    (!details.is_empty()).then(|| Failure {
        reason: "unrestricted capabilities",
        detail: details.join("; "),
    })
}

fn volumes(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let (mut names, mut types) = (Vec::new(), BTreeSet::new());
    for volume in &pod.spec.volumes {
        types.insert(match &volume.source {
            Some(Source::HostPath(_)) => "hostPath",
            Some(Source::Nfs(_)) => "nfs",
            Some(
                Source::ConfigMap(_)
                | Source::Csi(_)
                | Source::DownwardApi(_)
                | Source::EmptyDir(_)
                | Source::Ephemeral(_)
                | Source::Image(_)
                | Source::PersistentVolumeClaim(_)
                | Source::Projected(_)
                | Source::Secret(_),
            )
            | None => continue,
        });
        names.push(volume.name.as_str());
    }
    (!names.is_empty()).then(|| {
        let types = format_names("restricted volume type", &Vec::from_iter(types));
        Failure {
            reason: "restricted volume types",
            detail: format!("{} {types}", format_names_with_verb("volume", &names)),
        }
    })
}

fn run_as_non_root(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let context = pod.spec.security_context.as_ref();
    let of_pod = context.and_then(|context| context.run_as_non_root);
    let explicit = pod.containers_where(|context| context.run_as_non_root == Some(false));
    let detail = match describe_setters(of_pod == Some(false), &explicit) {
        Some(places) => format!("{places} must not set securityContext.runAsNonRoot=false"),
        None => {
            let unset = pod.containers_where(|context| context.run_as_non_root.or(of_pod).is_none());
            let containers = describe_setters(false, &unset)?;
            format!("pod or {containers} must set securityContext.runAsNonRoot=true")
        }
    };
    let reason = "runAsNonRoot != true";
    Some(Failure { reason, detail })
}

fn run_as_user(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let context = pod.spec.security_context.as_ref();
    let in_pod = context.is_some_and(|context| context.run_as_user == Some(0));
    let places = describe_setters(
        in_pod,
        &pod.containers_where(|context| context.run_as_user == Some(0)),
    )?;
    Some(Failure {
        reason: "runAsUser=0",
        detail: format!("{places} must not set runAsUser=0"),
    })
}
