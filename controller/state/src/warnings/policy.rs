//! Warnings for host-network pods that a NetworkPolicy selects; policies do not apply to them.

use model::kinds::network_policy::selects;
use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{NetworkPolicy, Object, PodTemplateSpec, TemplateContent};

use super::{FieldWarning, format_names};
use crate::node_view::policies_selecting;
use crate::store::State;

const HOST_NETWORK_REASON: &str =
    "with hostNetwork they have the address of their node, which may reach all its pods";

pub(super) fn warning(state: &State, applied: &Object) -> Option<FieldWarning> {
    match &applied.object {
        Some(Any::NetworkPolicy(policy)) => policy_warning(state, policy),
        Some(Any::Pod(pod)) => {
            let template = PodTemplateSpec::from(TemplateContent {
                metadata: pod.metadata.clone(),
                spec: pod.spec.clone(),
            });
            pod_warning(state, applied, "spec", &template)
        }
        _ => {
            let path = object::try_kind(applied)
                .filter(|kind| kind.creates_pods())?
                .template_path();
            let mut workload = applied.clone();
            let template = object::workload_mut(&mut workload)?.template.take()?;
            pod_warning(state, applied, &format!("{path}.spec"), &template)
        }
    }
}

fn policy_warning(state: &State, policy: &NetworkPolicy) -> Option<FieldWarning> {
    let namespace = &policy.metadata.as_ref()?.namespace;
    let pods = state.entries(Kind::Pod, Some(namespace), None);
    let names = pods.filter_map(|(key, record)| {
        let pod = record.pod()?;
        let is_node = pod.template.spec()?.host_network;
        (is_node && selects(policy, &pod.labels(key))).then(|| key.name().to_owned())
    });
    let names: Vec<String> = names.collect();
    let message = format!(
        "does not apply to {}: {HOST_NETWORK_REASON}",
        format_names(&names)?
    );
    Some(("spec.podSelector".to_owned(), message))
}

fn pod_warning(
    state: &State,
    applied: &Object,
    path: &str,
    template: &PodTemplateSpec,
) -> Option<FieldWarning> {
    if !template.spec.as_ref()?.host_network {
        return None;
    }
    let labels = template.metadata.clone().unwrap_or_default().labels;
    let names = policies_selecting(state, &object::meta(applied).namespace, &labels);
    let message = format!(
        "no NetworkPolicy applies to these pods, including {}: {HOST_NETWORK_REASON}",
        format_names(&names)?
    );
    Some((format!("{path}.hostNetwork"), message))
}
