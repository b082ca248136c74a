//! Accepts cluster traffic in the chains of `iptables`, where ufw and Docker drop packets by default.
//!
//! A packet must pass the chains of all tables, so accepting it in the agent's tables is not enough. If a chain can drop
//! packets, the agent inserts rules at its head that accept traffic from and to pods, and their DNS queries.
//! Service traffic for an endpoint on another machine never crosses the bridge, so it is accepted by a packet mark. Accepting
//! all DNAT connections instead would let Docker's published ports bypass the user's `DOCKER-USER` rules.

use std::io;

use super::NetworkError;
use super::firewall::run_command;

/// The bit of the packet mark that the table of Services sets on the connections that it forwards.
pub(super) const FORWARDED_MARK: u32 = 0x0400_0000;

/// Returns the agent's rules, each with its chain, as `iptables -S` prints them.
fn rules(bridge: &str) -> [String; 7] {
    [
        format!("FORWARD -i {bridge} -j ACCEPT"),
        format!("FORWARD -o {bridge} -j ACCEPT"),
        format!("INPUT -i {bridge} -p udp -m udp --dport 53 -j ACCEPT"),
        format!("INPUT -i {bridge} -p tcp -m tcp --dport 53 -j ACCEPT"),
        // TCP responses belong to established connections, which such chains accept.
        format!("OUTPUT -o {bridge} -p udp -m udp --sport 53 -j ACCEPT"),
        format!("FORWARD -m mark --mark {FORWARDED_MARK:#x}/{FORWARDED_MARK:#x} -j ACCEPT"),
        // The Service `kubernetes` can lead to this machine's controller (k3s-io/k3s#1280). Other ports stay closed to Services.
        format!(
            "INPUT -i {bridge} -p tcp -m multiport --dports 6443,7443 -m conntrack --ctstate DNAT -j ACCEPT"
        ),
    ]
}

/// Inserts the missing rules.
pub(super) async fn insert_rules(bridge: &str) -> Result<(), NetworkError> {
    for rule in missing_rules(&list_rules().await?, bridge) {
        iptables("-I", &rule).await?;
    }
    Ok(())
}

/// Whether iptables-legacy is in use. Its changes cause no nftables notification.
pub(super) fn is_legacy() -> bool {
    let tables = std::fs::read_to_string("/proc/thread-self/net/ip_tables_names");
    tables.is_ok_and(|tables| !tables.trim().is_empty())
}

/// Removes the rules.
pub(super) async fn remove_rules(bridge: &str) -> Result<(), NetworkError> {
    let listing = list_rules().await?;
    for rule in rules(bridge).iter().filter(|rule| has_rule(&listing, rule)) {
        iptables("-D", rule).await?;
    }
    Ok(())
}

/// Returns all chains, one rule per line. The result is empty if `iptables` is not installed.
async fn list_rules() -> Result<String, NetworkError> {
    match iptables("-S", "").await {
        Ok(listing) => Ok(String::from_utf8_lossy(&listing).into_owned()),
        Err(NetworkError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(error),
    }
}

async fn iptables(verb: &str, rule: &str) -> Result<Vec<u8>, NetworkError> {
    // Wait up to a second for the iptables lock, which other programs hold briefly.
    let mut arguments = vec!["-w", "1", verb];
    arguments.extend(rule.split_whitespace());
    run_command("iptables", &arguments).await
}

/// Returns the rules to insert. A chain that accepts everything needs none.
fn missing_rules(listing: &str, bridge: &str) -> Vec<String> {
    let may_drop = |rule: &String| {
        let chain = rule.split(' ').next().unwrap_or_default();
        let (policy, rules) = (format!("-P {chain} "), format!("-A {chain} "));
        let mut lines = listing.lines();
        lines.any(|line| line.starts_with(&rules) || line.starts_with(&policy) && !line.ends_with(" ACCEPT"))
    };
    let rules = rules(bridge).into_iter();
    rules
        .filter(|rule| may_drop(rule) && !has_rule(listing, rule))
        .collect()
}

fn has_rule(listing: &str, rule: &str) -> bool {
    let line = format!("-A {rule}");
    listing.lines().any(|listing| listing == line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_chains_that_can_drop_get_rules_and_only_once() {
        let added = |listing: &str| missing_rules(listing, "bulkhead0").len();
        assert_eq!(added(""), 0);
        assert_eq!(added("-P INPUT ACCEPT\n-P FORWARD ACCEPT\n-P OUTPUT ACCEPT\n"), 0);
        assert_eq!(added("-P FORWARD DROP\n"), 3);
        assert_eq!(added("-P FORWARD ACCEPT\n-A FORWARD -j REJECT\n"), 3);
        assert_eq!(added("-P INPUT DROP\n-P FORWARD ACCEPT\n-P OUTPUT ACCEPT\n"), 3);
        assert_eq!(added("-P OUTPUT DROP\n"), 1);
        let one = "-P FORWARD DROP\n-A FORWARD -i bulkhead0 -j ACCEPT\n-A FORWARD -m mark --mark 0x4000000/0x4000000 -j ACCEPT\n";
        assert_eq!(
            missing_rules(one, "bulkhead0"),
            ["FORWARD -o bulkhead0 -j ACCEPT"]
        );
        assert_eq!(added(&format!("{one}-A FORWARD -o bulkhead0 -j ACCEPT\n")), 0);
    }
}
