//! Describes a NetworkPolicy: the pods that it selects and the traffic that it allows.

use model::kinds::network_policy::{EGRESS, INGRESS, has_policy_type, selector_text, selects};
use model::object;
use model::selector::Labels;
use proto::v1::int_or_string::Value;
use proto::v1::{LabelSelector, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, Pod};

use super::print_field;
use crate::cluster::{Cluster, Query};
use crate::error::CtlError;
use crate::output::{Output, Table};

pub(super) async fn print_policy(
    policy: &NetworkPolicy,
    cluster: &Cluster,
    out: &mut Output,
) -> Result<(), CtlError> {
    let Some(spec) = &policy.spec else { return Ok(()) };
    print_field(out, "Selector", &selector_text(spec))?;
    print_field(out, "Pods", &selected_pod_names(policy, cluster).await?)?;
    let ingress = spec.ingress.iter().map(|rule| (&*rule.from, &*rule.ports));
    print_direction(
        out,
        INGRESS,
        "FROM",
        has_policy_type(spec, INGRESS),
        ingress.collect(),
    )?;
    let egress = spec.egress.iter().map(|rule| (&*rule.to, &*rule.ports));
    print_direction(out, EGRESS, "TO", has_policy_type(spec, EGRESS), egress.collect())
}

/// Returns the names of the selected pods.
async fn selected_pod_names(policy: &NetworkPolicy, cluster: &Cluster) -> Result<String, CtlError> {
    let namespace = policy.metadata.as_ref().map(|meta| meta.namespace.clone());
    let query = Query {
        kind: "Pod".to_owned(),
        namespace: namespace.unwrap_or_default(),
        ..Query::default()
    };
    let pods = match cluster.list(&query).await {
        Ok(list) => list.items,
        // The user may lack permission to list pods.
        Err(CtlError::Rejected(lines)) => return Ok(format!("unavailable: {}", lines.join("; "))),
        Err(failed) => return Err(failed),
    };
    let pods = pods.into_iter().filter_map(object::into::<Pod>);
    let names = pods.filter_map(|pod| {
        let is_node = pod.spec.is_some_and(|spec| spec.host_network);
        let meta = pod.metadata?;
        (!is_node && selects(policy, &meta.labels)).then_some(meta.name)
    });
    let names: Vec<String> = names.collect();
    Ok(match names.is_empty() {
        true => "none".to_owned(),
        false => names.join(", "),
    })
}

type Rule<'a> = (&'a [NetworkPolicyPeer], &'a [NetworkPolicyPort]);

fn print_direction(
    out: &mut Output,
    title: &str,
    side: &'static str,
    is_about: bool,
    rules: Vec<Rule<'_>>,
) -> Result<(), CtlError> {
    if !is_about {
        return print_field(out, title, "everybody: it does not speak of this direction");
    }
    if rules.is_empty() {
        return print_field(out, title, "nobody");
    }
    out.line(format!("{title}:"))?;
    let mut table = Table::new([format!("  {side}").as_str(), "PORTS"]);
    for (peers, ports) in rules {
        let ports = match ports {
            [] => "all".to_owned(),
            ports => ports.iter().map(format_port).collect::<Vec<_>>().join(", "),
        };
        if peers.is_empty() {
            table.row(vec!["  everybody".to_owned(), ports.clone()]);
        }
        for one in peers {
            table.row(vec![format!("  {}", format_peer(one)), ports.clone()]);
        }
    }
    out.table(&table)
}

fn format_peer(peer: &NetworkPolicyPeer) -> String {
    if let Some(block) = &peer.ip_block {
        return match block.except.is_empty() {
            true => block.cidr.clone(),
            false => format!("{} without {}", block.cidr, block.except.join(", ")),
        };
    }
    let pods = match peer
        .pod_selector
        .as_ref()
        .map_or_else(String::new, format_label_selector)
        .as_str()
    {
        "" => "all pods".to_owned(),
        labels => format!("pods {labels}"),
    };
    match peer
        .namespace_selector
        .as_ref()
        .map(format_label_selector)
        .as_deref()
    {
        None => pods,
        Some("") => format!("{pods} of all namespaces"),
        Some(labels) => format!("{pods} of namespaces {labels}"),
    }
}

fn format_label_selector(selector: &LabelSelector) -> String {
    Labels::from_selector(selector).map_or_else(|error| error.to_string(), |labels| labels.to_string())
}

fn format_port(port: &NetworkPolicyPort) -> String {
    let value = port.port.as_ref().and_then(|port| port.value.as_ref());
    match (value, port.end_port) {
        (None, _) => format!("all of {}", port.protocol),
        (Some(Value::Number(first)), Some(last)) => format!("{first}-{last}/{}", port.protocol),
        (Some(Value::Number(number)), None) => format!("{number}/{}", port.protocol),
        (Some(Value::Text(name)), _) => format!("{name}/{}", port.protocol),
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::{IntOrString, IpBlock};

    use super::*;

    #[test]
    fn peers_and_ports_are_formatted_as_text() {
        let labels = |text: &str| {
            let labels = text
                .split_once('=')
                .map(|(key, value)| (key.to_owned(), value.to_owned()));
            Some(LabelSelector {
                match_labels: labels.into_iter().collect(),
                ..LabelSelector::default()
            })
        };
        let of = |pods, namespaces| {
            format_peer(&NetworkPolicyPeer {
                pod_selector: pods,
                namespace_selector: namespaces,
                ip_block: None,
            })
        };
        assert_eq!(of(labels("app=web"), None), "pods app=web");
        assert_eq!(of(None, labels("")), "all pods of all namespaces");
        assert_eq!(
            of(labels("a=b"), labels("team=x")),
            "pods a=b of namespaces team=x"
        );
        let block = IpBlock {
            cidr: "10.0.0.0/8".to_owned(),
            except: vec!["10.1.0.0/16".to_owned()],
        };
        let block = NetworkPolicyPeer {
            ip_block: Some(block),
            ..NetworkPolicyPeer::default()
        };
        assert_eq!(format_peer(&block), "10.0.0.0/8 without 10.1.0.0/16");
        let range = NetworkPolicyPort {
            protocol: "UDP".to_owned(),
            port: Some(IntOrString {
                value: Some(Value::Number(80)),
            }),
            end_port: Some(90),
        };
        assert_eq!(format_port(&range), "80-90/UDP");
    }
}
