//! Warnings for host-network pods that a NetworkPolicy selects; policies do not apply to them.

use model::kinds::network_policy::selects;
use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{NetworkPolicy, Object, PodTemplate, PodTemplateSpec};

use super::{Said, listed};
use crate::store::State;
use crate::view::holding;

const WHY: &str = "with hostNetwork they have the address of their node, which may reach all its pods";

pub(super) fn said(state: &State, applied: &Object) -> Option<Said> {
    match &applied.object {
        Some(Any::NetworkPolicy(policy)) => selects_nodes(state, policy),
        Some(Any::Pod(pod)) => {
            let template = PodTemplateSpec::from(PodTemplate {
                metadata: pod.metadata.clone(),
                spec: pod.spec.clone(),
            });
            is_selected(state, applied, "spec", &template)
        }
        _ => {
            let path = object::try_kind(applied)
                .filter(|kind| kind.makes_pods())?
                .template_path();
            let mut workload = applied.clone();
            let template = object::pods(&mut workload)?.template.take()?;
            is_selected(state, applied, &format!("{path}.spec"), &template)
        }
    }
}

fn selects_nodes(state: &State, policy: &NetworkPolicy) -> Option<Said> {
    let namespace = &policy.metadata.as_ref()?.namespace;
    let pods = state.entries(Kind::Pod, Some(namespace), None);
    let names = pods.filter_map(|(key, record)| {
        let pod = record.pod()?;
        let is_node = pod.template.spec()?.host_network;
        (is_node && selects(policy, &pod.labels(key))).then(|| key.name().to_owned())
    });
    let names: Vec<String> = names.collect();
    let message = format!("does not apply to {}: {WHY}", listed(&names)?);
    Some(("spec.podSelector".to_owned(), message))
}

fn is_selected(state: &State, applied: &Object, path: &str, template: &PodTemplateSpec) -> Option<Said> {
    if !template.spec.as_ref()?.host_network {
        return None;
    }
    let labels = template.metadata.clone().unwrap_or_default().labels;
    let names = holding(state, &object::meta(applied).namespace, &labels);
    let message = format!(
        "no NetworkPolicy applies to these pods, including {}: {WHY}",
        listed(&names)?
    );
    Some((format!("{path}.hostNetwork"), message))
}
