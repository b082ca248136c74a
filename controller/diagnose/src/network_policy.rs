//! NetworkPolicies: which ones select a pod, and whether they block the traffic of a Service or an Ingress.

use std::net::IpAddr;

use model::kinds::ingress::NODE_LABEL;
use model::kinds::network_policy::{
    INGRESS, INGRESS_CONTROLLER, block_contains, has_policy_type, includes_port, selects,
    selects_ingress_controller,
};
use model::kinds::service::{LOCAL, pod_port};
use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{NetworkPolicy, NetworkPolicyPeer, Node, Object, Pod, Service, ServicePort};
use state::node_view::{policies_selecting, selected_pods};

use crate::service::is_ready;
use crate::{Cause, Diagnoser, Severity, cause, format_names, is_condition_true};

/// Ready pods of one Service that are checked. The check costs pods times nodes times peers, and replicas repeat each other.
const PODS_MAX: usize = 20;

/// The effect of NetworkPolicies on one port of one pod.
struct Isolation<'a> {
    pod: &'a str,
    node: &'a str,
    port: u16,
    /// Names of the policies that restrict the pod's incoming traffic.
    policies: Vec<String>,
    /// The peers that are admitted to the port.
    peers: Vec<&'a NetworkPolicyPeer>,
}

impl Diagnoser<'_> {
    pub(crate) fn selecting_policies(&self, object: &Object) -> Option<Cause> {
        let Some(Any::Pod(pod)) = &object.object else {
            return None;
        };
        let meta = object::meta(object);
        let holding = policies_selecting(self.state, &meta.namespace, &meta.labels);
        if holding.is_empty() {
            return None;
        }
        let shown = format_names(&holding);
        let is_node = pod.spec.as_ref().is_some_and(|spec| spec.host_network);
        let message = match is_node {
            true => format!(
                "it is selected by {shown}, but NetworkPolicies do not apply to a pod with hostNetwork"
            ),
            false => format!("its traffic is restricted by {shown}"),
        };
        let subject = format!("pod/{}", meta.name);
        let first = holding.first().map_or("NAME", String::as_str);
        let finding = cause(Severity::Info, &subject, "NetworkPolicy", message);
        Some(finding.hint(format!(
            "`ctl describe networkpolicy/{first}` shows the allowed traffic"
        )))
    }

    /// Reports a backend whose pods do not admit the ingress controller of every node.
    pub(crate) fn blocked_backend(
        &self,
        subject: &str,
        service: &Service,
        port: &ServicePort,
    ) -> Option<Cause> {
        let (policies, pods) = self.policies_and_pods(service);
        let serves = |node: &Node| {
            let labels = node.metadata.as_ref().map(|meta| &meta.labels);
            labels
                .and_then(|labels| labels.get(NODE_LABEL))
                .is_none_or(|value| value != "false")
        };
        pods.iter().find_map(|pod| {
            let isolation = Isolation::find(&policies, pod, port)?;
            let blocked = self.blocked_nodes(&isolation, serves)?;
            let message = format!(
                "{} blocks the ingress controller on {blocked}: requests through there fail with 503",
                isolation.describe()
            );
            let hint = format!(
                "add an ingress rule for port {} with `from: [{{namespaceSelector: {{matchLabels: {{{INGRESS_CONTROLLER}: \"true\"}}}}}}]`",
                isolation.port
            );
            Some(cause(Severity::Error, subject, "BlockedByNetworkPolicy", message).hint(hint))
        })
    }

    /// Reports ports of a Service that no rule opens, and node ports that other nodes cannot forward.
    pub(crate) fn blocked_ports(&self, service: &Service) -> Vec<Cause> {
        let (Some(meta), Some(spec)) = (&service.metadata, &service.spec) else {
            return Vec::new();
        };
        let (policies, pods) = self.policies_and_pods(service);
        let subject = format!("service/{}", meta.name);
        let is_forwarded = matches!(spec.r#type.as_str(), "NodePort" | "LoadBalancer")
            && spec.external_traffic_policy != LOCAL;
        let check = |pod: &Pod, port: &ServicePort| {
            let isolation = Isolation::find(&policies, pod, port)?;
            let (effect, hint) = match isolation.peers.is_empty() {
                true => (
                    "admits no client".to_owned(),
                    "add an ingress rule for this port; rules name the pod's port, not the Service's",
                ),
                false if is_forwarded => (
                    format!(
                        "blocks external traffic that arrives at {}",
                        self.blocked_nodes(&isolation, |_| true)?
                    ),
                    "a node forwards it with its own source address: admit the nodes with an ipBlock, or set \
                     externalTrafficPolicy: Local and admit the clients",
                ),
                false => return None,
            };
            let message = format!("{} {effect}", isolation.describe());
            Some(cause(Severity::Error, &subject, "BlockedByNetworkPolicy", message).hint(hint))
        };
        let ports = spec.ports.iter();
        ports
            .filter_map(|port| pods.iter().find_map(|pod| check(pod, port)))
            .collect()
    }

    /// Returns the policies of a Service's namespace and, if there are any, the Service's ready pods.
    fn policies_and_pods(&self, service: &Service) -> (Vec<NetworkPolicy>, Vec<Pod>) {
        let namespace = service.metadata.as_ref().map_or("", |meta| &meta.namespace);
        let policies = self.state.list(Kind::NetworkPolicy, Some(namespace), None);
        let policies: Vec<NetworkPolicy> = policies.filter_map(object::into).collect();
        if policies.is_empty() {
            return Default::default();
        }
        let ready = selected_pods(self.state, service).into_iter().filter(is_ready);
        (policies, ready.take(PODS_MAX).collect())
    }

    /// Names the ready nodes that pass `filter` and cannot connect to the pod, if there are any.
    fn blocked_nodes(&self, isolation: &Isolation, filter: impl Fn(&Node) -> bool) -> Option<String> {
        let is_up = |node: &Node| {
            node.status
                .as_ref()
                .is_some_and(|it| is_condition_true(&it.conditions, "Ready"))
        };
        let nodes = self.state.nodes();
        let blocked = nodes.filter(|node| is_up(node) && filter(node) && !isolation.admits(node));
        let blocked: Vec<String> = blocked
            .filter_map(|node| Some(node.metadata.as_ref()?.name.clone()))
            .collect();
        (!blocked.is_empty()).then(|| format_names(&blocked))
    }
}

impl<'a> Isolation<'a> {
    /// Returns `None` if the pod's port is open to every client.
    fn find(policies: &'a [NetworkPolicy], pod: &'a Pod, port: &ServicePort) -> Option<Self> {
        let (meta, spec) = (pod.metadata.as_ref()?, pod.spec.as_ref()?);
        let number = u16::try_from(pod_port(port, spec))
            .ok()
            .filter(|number| *number > 0)?;
        let mut isolation = Self {
            pod: &meta.name,
            node: &spec.node_name,
            port: number,
            policies: Vec::new(),
            peers: Vec::new(),
        };
        for policy in policies.iter().filter(|policy| selects(policy, &meta.labels)) {
            let Some(rules) = policy
                .spec
                .as_ref()
                .filter(|rules| has_policy_type(rules, INGRESS))
            else {
                continue;
            };
            isolation.policies.push(policy.metadata.as_ref()?.name.clone());
            let rules = rules.ingress.iter();
            for rule in rules.filter(|rule| includes_port(&rule.ports, spec, &port.protocol, number)) {
                if rule.from.is_empty() {
                    return None;
                }
                isolation.peers.extend(&rule.from);
            }
        }
        (!isolation.policies.is_empty() && !spec.host_network).then_some(isolation)
    }

    fn admits(&self, node: &Node) -> bool {
        let sources = source_addresses(node);
        let admits = |peer: &&NetworkPolicyPeer| match &peer.ip_block {
            Some(block) => sources.iter().any(|source| block_contains(block, *source)),
            None => selects_ingress_controller(peer),
        };
        // Policies do not apply between a node and its own pods.
        node.metadata.as_ref().is_some_and(|meta| meta.name == self.node) || self.peers.iter().any(admits)
    }

    fn describe(&self) -> String {
        format!(
            "at port {} of pod {}, NetworkPolicy {}",
            self.port,
            self.pod,
            format_names(&self.policies)
        )
    }
}

/// Returns the addresses by which an `ipBlock` matches a node: its InternalIP, and the address of its tunnel, which is the
/// first address of its pod CIDR.
fn source_addresses(node: &Node) -> Vec<IpAddr> {
    let Some(status) = &node.status else {
        return Vec::new();
    };
    let internal = status
        .addresses
        .iter()
        .filter(|address| address.r#type == "InternalIP");
    let has_tunnel = status
        .node_info
        .as_ref()
        .is_none_or(|info| info.pod_traffic != "Routes");
    let spec = node.spec.as_ref().filter(|_| has_tunnel);
    let tunnel = spec.and_then(|spec| spec.pod_cidr.split('/').next());
    let all = internal.map(|address| address.address.as_str()).chain(tunnel);
    all.filter_map(|address| address.parse().ok()).collect()
}
