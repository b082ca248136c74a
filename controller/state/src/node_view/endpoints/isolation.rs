//! Decides whether the NetworkPolicies of a namespace protect a Service.
//!
//! Policies do not filter a node's connections to its own pods. The ingress proxy therefore connects to a Service on behalf of another
//! namespace only if every pod could connect to it too.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::Kind;
use model::kinds::network_policy::{INGRESS, block_contains, has_policy_type, includes_port, selects};
use model::kinds::service::pod_port;
use proto::v1::{IpBlock, NetworkPolicy, PodSpec, ServiceSpec};

use super::{as_service, selected_pod_keys};
use crate::key::ObjectKey;
use crate::node_view::policies::as_policy;
use crate::store::State;

/// Whether the namespace of a Service has NetworkPolicies, but none of them restricts access to the Service.
pub fn is_open_despite_policies(state: &State, namespace: &str, name: &str) -> bool {
    let key = ObjectKey::new(Kind::Service, namespace, name);
    let spec = state
        .records
        .get(&key)
        .and_then(|record| as_service(record)?.spec.as_ref());
    spec.is_some_and(|spec| {
        is_open(
            state,
            &key,
            spec,
            selected_pod_keys(state, namespace, spec).iter(),
        )
    })
}

/// As [`is_open_despite_policies`], for a Service that selects these pods.
pub(super) fn is_open<'a>(
    state: &State,
    key: &ObjectKey,
    spec: &ServiceSpec,
    pods: impl Iterator<Item = &'a ObjectKey>,
) -> bool {
    let stored = state.entries(Kind::NetworkPolicy, Some(key.namespace()), None);
    let mut policies: Vec<&NetworkPolicy> = stored.filter_map(|(_, record)| as_policy(record)).collect();
    if policies.is_empty() {
        return false;
    }
    policies.retain(|policy| {
        policy
            .spec
            .as_ref()
            .is_some_and(|spec| has_policy_type(spec, INGRESS))
    });
    let mut last = None;
    let mut pods = pods.filter_map(|key| Some((key, state.records.get(key)?.pod()?)));
    let are_pods_open = pods.all(|(key, pod)| {
        // Replicas share a template, which is evaluated once.
        let template = Arc::as_ptr(&pod.template);
        (!pod.has_own_identity() && last.replace(template) == Some(template))
            || pod
                .template
                .spec()
                .is_some_and(|own| admits_all(&policies, spec, &pod.labels(key), own))
    });
    are_pods_open && !may_select_manual_endpoint(state, key, &policies)
}

/// Whether every client may connect to all of the Service's ports on a pod.
fn admits_all(
    policies: &[&NetworkPolicy],
    service: &ServiceSpec,
    labels: &BTreeMap<String, String>,
    pod: &PodSpec,
) -> bool {
    let selecting = policies.iter().filter(|policy| selects(policy, labels));
    let specs = Vec::from_iter(selecting.flat_map(|policy| &policy.spec));
    specs.is_empty()
        || service.ports.iter().all(|port| {
            let number = u16::try_from(pod_port(port, pod)).unwrap_or(0);
            let mut rules = specs.iter().flat_map(|spec| &spec.ingress);
            rules.any(|rule| rule.from.is_empty() && includes_port(&rule.ports, pod, &port.protocol, number))
        })
}

/// A manual endpoint in the pod network may be any pod. Another one counts as a pod without labels, so a default-deny policy covers it.
fn may_select_manual_endpoint(state: &State, key: &ObjectKey, policies: &[&NetworkPolicy]) -> bool {
    let pod_network = IpBlock {
        cidr: state
            .settings()
            .map(|settings| settings.pod_cidr.clone())
            .unwrap_or_default(),
        ..IpBlock::default()
    };
    let selects_unlabelled = policies.iter().any(|policy| selects(policy, &BTreeMap::new()));
    let groups = state.manual_endpoints(key);
    let mut addresses = groups
        .iter()
        .flat_map(|group| &group.endpoints)
        .flat_map(|endpoint| &endpoint.addresses);
    !policies.is_empty()
        && addresses.any(|text| {
            selects_unlabelled
                || text
                    .parse()
                    .is_ok_and(|address| block_contains(&pod_network, address))
        })
}
