//! Finds the cluster's ports for which the host's firewall has no rule. Pure.
//!
//! The findings are warnings, because the check does not evaluate the rules: a rule for a whole network may admit the traffic.

use model::annotations::encryption::DEFAULT_PORTS;
use model::kinds::ingress;

use super::Finding;
use super::Severity::Warning;
use super::facts::FirewallFacts;
use crate::network::Protocol::{self, Tcp, Udp};
use crate::network::host_firewall::{FirewallManager, POD_ZONE, pod_zone_command};

const REASON: &str = "FirewallActive";
/// The default ports of the Kubernetes API, the gRPC API and Raft.
pub(super) const CONTROLLER_PORTS: [u16; 3] = [6443, 7443, 7444];

pub(super) fn judge_firewall(facts: &FirewallFacts) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(rules) = &facts.ufw_rules {
        let rules = rules
            .lines()
            .filter(|rule| rule.starts_with("-A ufw-user-input "));
        findings.extend(judge_ports(FirewallManager::Ufw, &Vec::from_iter(rules), facts));
    }
    if let Some(table) = &facts.firewalld_table {
        findings.extend(judge_firewalld(table, facts));
    }
    let drops_input = |line: &str| line.contains("hook input") && line.contains("policy drop");
    let denies_all = ["-P INPUT DROP", "-A INPUT -j DROP", "-A INPUT -j REJECT"];
    let has_default_deny = facts.chains.lines().any(drops_input)
        || denies_all.iter().any(|rule| facts.iptables_input.contains(rule));
    if facts.ufw_rules.is_none() && has_default_deny {
        let cause = "an input chain has `policy drop` or a final rule that denies everything, and may block other nodes";
        let fix = "accept the ports in docs/reference/configuration.md in that chain";
        findings.push(Finding::new(Warning, REASON, cause, fix));
    }
    findings.extend(judge_forwarding(facts));
    findings
}

/// The tables of iptables are omitted, because the agent adds its own rules there.
fn judge_forwarding(facts: &FirewallFacts) -> impl Iterator<Item = Finding> {
    facts.chains.split("table ").filter_map(|table| {
        let (name, chains) = table.split_once(" {")?;
        let drops = |chain: &str| {
            chain.contains("hook forward")
                && chain.contains("policy drop")
                && !(name == "ip filter" && chain.starts_with("FORWARD "))
        };
        let has_ipv4 = name.starts_with("ip ") || name.starts_with("inet ");
        (has_ipv4 && chains.split("chain ").any(drops)).then(|| {
            let cause = format!("a forward chain of the table {name} has `policy drop`, and may block pods");
            let fix = format!(
                "accept packets from and to {} and the pod CIDR in that chain",
                facts.bridge
            );
            Finding::new(Warning, REASON, cause, fix)
        })
    })
}

fn judge_firewalld(table: &str, facts: &FirewallFacts) -> Vec<Finding> {
    let pod_chains = format!("filter_IN_{POD_ZONE}_");
    let chains = table
        .split("chain ")
        .filter(|chain| !chain.starts_with(&pod_chains));
    let rules = Vec::from_iter(chains.flat_map(str::lines));
    let mut findings = judge_ports(FirewallManager::Firewalld, &rules, facts);
    if !table.contains(&format!("\"{}\"", facts.bridge)) {
        let cause = format!(
            "firewalld has no zone for {}, so it may reject the traffic of pods",
            facts.bridge
        );
        let fix = format!("run `{}`", pod_zone_command(&facts.bridge));
        findings.push(Finding::new(Warning, REASON, cause, fix));
    }
    // With that setting, firewalld jumps to a chain that accepts only its own forwarded ports (firewalld/firewalld#1536).
    if table.contains("ct status dnat jump") {
        let cause = "firewalld has the setting StrictForwardPorts, so it rejects connections to Services";
        let fix = "run `sed -i --follow-symlinks 's/^StrictForwardPorts=.*/StrictForwardPorts=no/' /etc/firewalld/firewalld.conf \
                   && firewall-cmd --reload`";
        findings.push(Finding::new(Warning, REASON, cause, fix));
    }
    findings
}

/// VXLAN is omitted: it has no authentication, so its rules must name the other nodes. The condition `NetworkDegraded` prints them.
fn judge_ports(manager: FirewallManager, rules: &[&str], facts: &FirewallFacts) -> Vec<Finding> {
    let controller: &[u16] = if facts.has_controller {
        &CONTROLLER_PORTS
    } else {
        &[]
    };
    let needed = [
        ("the controller", Tcp, controller),
        ("WireGuard between nodes", Udp, &DEFAULT_PORTS),
        ("the kubelet's metrics", Tcp, &[facts.kubelet_port]),
        ("Ingresses", Tcp, &ingress::PORTS),
    ];
    let findings = needed.into_iter().filter_map(|(purpose, protocol, ports)| {
        let is_closed = |port: &u16| *port > 0 && !rules.iter().any(|rule| accepts(rule, protocol, *port));
        let closed = Vec::from_iter(ports.iter().copied().filter(is_closed));
        let list = Vec::from_iter(closed.iter().map(|port| format!("{port}/{protocol}"))).join(", ");
        let cause = format!("{manager} has no rule for {list}, so it may block {purpose}");
        let fix = format!(
            "to admit any address, run `{}`",
            manager.open_command(protocol, &closed, None)
        );
        (!closed.is_empty()).then(|| Finding::new(Warning, REASON, cause, fix))
    });
    findings.collect()
}

/// Whether a rule, in the syntax of iptables or nft, accepts a port for at least one source.
fn accepts(rule: &str, protocol: Protocol, port: u16) -> bool {
    let words = Vec::from_iter(rule.split_whitespace());
    let has = |wanted: &str| words.iter().any(|word| word.eq_ignore_ascii_case(wanted));
    let contains_port = |range: &str| {
        let (first, last) = range.split_once([':', '-']).unwrap_or((range, range));
        matches!((first.parse::<u16>(), last.parse()), (Ok(first), Ok(last)) if (first..=last).contains(&port))
    };
    let names_port = |pair: &[&str]| matches!(pair, ["dport" | "--dport" | "--dports", list] if list.split(',').any(contains_port));
    has("accept") && has(&protocol.to_string()) && words.windows(2).any(names_port)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn causes(facts: &FirewallFacts) -> Vec<String> {
        judge_firewall(facts).into_iter().map(|it| it.cause).collect()
    }

    #[test]
    fn only_an_unconditional_iptables_rejection_is_reported() {
        for (rule, count) in [("-j REJECT", 1), ("-s 192.0.2.1/32 -j REJECT", 0)] {
            let facts = FirewallFacts {
                iptables_input: format!("-P INPUT ACCEPT\n-A INPUT {rule}\n"),
                ..FirewallFacts::default()
            };
            assert_eq!(causes(&facts).len(), count, "{rule}");
        }
    }

    #[test]
    fn only_ports_without_an_accepting_ufw_rule_are_reported() {
        let rules = "-A ufw-user-input -p udp -m multiport --dports 443,51820:51821 -s 192.0.2.0/24 -j ACCEPT\n\
                     -A ufw-user-input -p tcp --dport 80 -j ACCEPT\n\
                     -A ufw-user-input -p tcp --dport 443 -j DROP\n\
                     -A ufw-user-output -p tcp --dport 443 -j ACCEPT\n";
        let facts = FirewallFacts {
            ufw_rules: Some(rules.to_owned()),
            ..FirewallFacts::default()
        };
        assert_eq!(
            causes(&facts),
            ["ufw has no rule for 443/tcp, so it may block Ingresses"]
        );
    }

    #[test]
    fn ports_of_the_pod_zone_are_not_open_for_other_machines() {
        let table = "chain filter_INPUT_POLICIES {\n iifname \"bulkhead0\" jump filter_IN_bulkhead\n}\n\
                     chain filter_IN_bulkhead_allow {\n tcp dport 443 accept\n}\n\
                     chain filter_IN_public_allow {\n tcp dport 80 accept\n udp dport 51820-51821 accept\n}\n";
        let facts = FirewallFacts {
            firewalld_table: Some(table.to_owned()),
            bridge: "bulkhead0".to_owned(),
            ..FirewallFacts::default()
        };
        assert_eq!(
            causes(&facts),
            ["firewalld has no rule for 443/tcp, so it may block Ingresses"]
        );
    }
}
