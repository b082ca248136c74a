//! Reads and writes the ConfigMap of a learned profile, and a workload's references to it.

use std::collections::{BTreeMap, BTreeSet};

use client::write;
use model::pod_spec::seccomp::{LearnedProfile, parse_syscalls};
use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{ConfigMap, Object, PodSpec, SeccompProfile};
use rpc::apply_mode::ApplyMode;

use super::recording::AuditedCalls;
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::update;

/// The system calls of each container.
type Lists = BTreeMap<String, BTreeSet<String>>;

fn template_spec(workload: &mut Object) -> Option<&mut PodSpec> {
    object::workload_mut(workload)?.template.as_mut()?.spec.as_mut()
}

/// Returns the ConfigMap of the first learned profile in a workload's template.
pub(super) fn referenced_name(workload: &mut Object) -> Option<String> {
    let spec = &*template_spec(workload)?;
    let mut containers = spec.containers.iter().chain(&spec.init_containers);
    let found = containers.find_map(|container| LearnedProfile::for_container(spec, container));
    found.map(|profile| profile.config_map.to_owned())
}

/// Replaces the default profile and learned profiles in a workload's template. Returns the containers that use the reference.
pub(super) fn set_reference(
    workload: &mut Object,
    reference: LearnedProfile<'_>,
) -> Result<Vec<String>, CtlError> {
    let subject = object::display(workload);
    let spec = template_spec(workload).ok_or_else(client::rollout::unexpected_kind)?;
    let replacement = SeccompProfile {
        r#type: "Localhost".to_owned(),
        localhost_profile: reference.to_string(),
    };
    // The pod's own field also covers the containers that a webhook injects.
    let of_pod = spec.security_context.get_or_insert_default();
    let containers = spec.containers.iter_mut().chain(&mut spec.init_containers);
    let of_containers = containers.filter_map(|one| one.security_context.as_mut()?.seccomp_profile.as_mut());
    for profile in of_containers.chain([of_pod.seccomp_profile.get_or_insert_default()]) {
        let is_default = matches!(profile.r#type.as_str(), "" | "RuntimeDefault");
        if is_default || LearnedProfile::parse(&profile.localhost_profile).is_some() {
            profile.clone_from(&replacement);
        }
    }
    let containers = spec.containers.iter().chain(&spec.init_containers);
    let covered = containers.filter(|container| LearnedProfile::for_container(spec, container).is_some());
    let covered = Vec::from_iter(covered.map(|container| container.name.clone()));
    if covered.is_empty() {
        return Err(CtlError::rejected(format!(
            "no container of {subject} uses the default seccomp profile, and a learned profile can only restrict that one"
        )));
    }
    Ok(covered)
}

/// Creates an empty profile, or checks that the existing ConfigMap is a profile.
pub(super) async fn create_if_absent(cluster: &Cluster, name: &str) -> Result<(), CtlError> {
    let empty = object::with_key(Kind::ConfigMap, &cluster.namespace, name);
    if let Some(existing) = cluster.find(object::key(&empty)).await? {
        return parse(&existing).map(drop);
    }
    let created = write::apply_objects(cluster, vec![empty], ApplyMode::Create, "seccomp learn", false).await;
    created.map(drop).map_err(|status| cluster.convert_status(status))
}

pub(super) async fn read(cluster: &Cluster, name: &str) -> Result<Lists, CtlError> {
    parse(
        &cluster
            .get(object::make_key(Kind::ConfigMap, &cluster.namespace, name))
            .await?,
    )
}

fn parse(config_map: &Object) -> Result<Lists, CtlError> {
    let data = object::of::<ConfigMap>(config_map)
        .into_iter()
        .flat_map(|map| &map.data);
    let lists = data.map(|(container, text)| match parse_syscalls(text) {
        Ok(syscalls) => Ok((container.clone(), syscalls)),
        Err(reason) => Err(CtlError::rejected(format!(
            "{} is not a seccomp profile: key `{container}`: {reason}",
            object::display(config_map)
        ))),
    });
    lists.collect()
}

/// Returns the calls that the stored profiles do not list yet.
pub(super) async fn find_unlisted(cluster: &Cluster, calls: &AuditedCalls) -> Result<AuditedCalls, CtlError> {
    let mut unlisted = calls.clone();
    for (list, counts) in &mut unlisted {
        let listed = read(cluster, &list.config_map)
            .await?
            .remove(&list.container)
            .unwrap_or_default();
        counts.retain(|syscall, _| !listed.contains(syscall));
    }
    unlisted.retain(|_, counts| !counts.is_empty());
    Ok(unlisted)
}

/// Adds calls to the stored profiles.
pub(super) async fn merge(cluster: &Cluster, calls: &AuditedCalls) -> Result<(), CtlError> {
    for (list, counts) in calls {
        let key = object::make_key(Kind::ConfigMap, &cluster.namespace, &list.config_map);
        let change = |object: &mut Object| {
            let listed = parse(object)?.remove(&list.container).unwrap_or_default();
            if let Some(Any::ConfigMap(map)) = &mut object.object {
                let added = counts.keys().filter(|syscall| !listed.contains(*syscall));
                append(map.data.entry(list.container.clone()).or_default(), added);
            }
            Ok(())
        };
        update::update_object(cluster, &key, "seccomp merge", false, change).await?;
    }
    Ok(())
}

/// Appends one line for each name, so that the user's comments and order are preserved.
fn append<'a>(text: &mut String, syscalls: impl Iterator<Item = &'a String>) {
    for syscall in syscalls {
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        text.push_str(syscall);
        text.push('\n');
    }
}

#[cfg(test)]
mod tests {
    use model::pod_spec::seccomp::Mode;

    use super::*;

    #[test]
    fn only_the_default_profile_is_replaced() {
        let covered = |profiles: &[&str]| {
            let container = |(index, profile)| {
                format!("{{name: c{index}, image: i, securityContext: {{seccompProfile: {profile}}}}}")
            };
            let containers = Vec::from_iter(profiles.iter().enumerate().map(container)).join(", ");
            let text = format!(
                "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: web}}, spec: {{selector: {{matchLabels: {{a: b}}}}, \
                 template: {{metadata: {{labels: {{a: b}}}}, spec: {{containers: [{containers}]}}}}}}}}"
            );
            let mut workload = model::read::manifests("web.yaml", text.as_bytes())
                .unwrap()
                .remove(0)
                .object;
            let reference = LearnedProfile {
                mode: Mode::Audit,
                config_map: "web",
            };
            set_reference(&mut workload, reference)
        };
        let others = [
            "{type: Unconfined}",
            "{type: Localhost, localhostProfile: own.json}",
        ];
        assert!(covered(&others).is_err());
        let all = [&["null", "{type: RuntimeDefault}"][..], &others].concat();
        assert_eq!(covered(&all).unwrap(), ["c0", "c1"]);
    }
}
