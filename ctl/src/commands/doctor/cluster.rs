//! Checks the context's certificates, the controllers and the nodes. A check that the user may not run is skipped.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use model::kinds::address_pool::AddressRange;
use model::status::conditions::is_built_in;
use model::status::node_problems::{self, HOST_DEGRADED, is_problem};
use model::{Kind, object};
use proto::v1::{Node, Object};
use rpc::v1::{MembersRequest, MembersResponse, VersionRequest, VersionResponse};
use tonic::{Code, Status};

use super::clocks::judge_clocks;
use super::finding::Finding;
use super::finding::Severity::{Error, Skipped, Warning};
use crate::age;
use crate::cluster::{Cluster, Query};
use crate::config::Context;
use crate::error::CtlError;

/// The reason of the finding that no controller responds.
pub(super) const UNREACHABLE: &str = "Unreachable";
/// The time limit of a call, because a hung controller can accept connections.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The context's certificates get a warning this long before they expire.
const EXPIRY_WARNING_SECONDS: i64 = 14 * 86_400;
/// An agent renews its certificate when 12 hours are left. With half of that time left, the renewal has been failing.
const NODE_EXPIRY_WARNING_SECONDS: i64 = 6 * 3_600;
const FINISH_UPGRADE: &str = "finish the upgrade (docs/guides/upgrade.md)";

/// A cluster of which a controller has responded.
pub(super) struct ReachedCluster {
    pub(super) cluster: Cluster,
    pub(super) version: VersionResponse,
    pub(super) members: Option<MembersResponse>,
}

pub(super) async fn check(context: &Context, findings: &mut Vec<Finding>) -> Option<ReachedCluster> {
    let now = age::now();
    for (name, pem, fix) in [
        (
            "certificate",
            &context.cert,
            "run `ctl auth renew` before it expires; afterwards, an administrator must issue a new one",
        ),
        ("CA", &context.ca, "rotate the CA (docs/guides/hardening.md)"),
    ] {
        let finding = provision::certificate_expiry(pem).and_then(|expiry| judge_expiry(name, expiry, now));
        findings.extend(finding.map(|finding| finding.with_fix(fix)));
    }
    let cluster = Cluster::connect(context, None)
        .map_err(|error| findings.push(Finding::new(Error, "cluster", "InvalidContext", error)))
        .ok()?;
    let version = cluster.call(VersionRequest {}, async |mut api, request| {
        api.version(request).await
    });
    let version = fetch(&cluster, "cluster", version, findings).await?;
    let own = env!("CARGO_PKG_VERSION");
    if version.version != own {
        let cause = format!(
            "ctl has version {own}, and the controller has {}",
            version.version
        );
        findings.push(
            Finding::new(Warning, "cluster", "VersionSkew", cause)
                .with_fix("use the ctl of the cluster's release"),
        );
    }
    let members = cluster.call(MembersRequest {}, async |mut api, request| {
        api.members(request).await
    });
    let started = Instant::now();
    let members = fetch(&cluster, "controllers", members, findings).await;
    if let Some(response) = &members {
        findings.extend(judge_members(response));
        findings.extend(judge_clocks(
            &response.members,
            age::now() * 1_000,
            started.elapsed(),
        ));
    }
    if members.as_ref().is_none_or(has_quorum) {
        let query = Query {
            kind: "Node".to_owned(),
            ..Query::default()
        };
        if let Some(nodes) = fetch(&cluster, "nodes", cluster.fetch_list(&query), findings).await {
            if nodes.items.is_empty() {
                let finding = Finding::new(
                    Warning,
                    "nodes",
                    "NoNodes",
                    "the cluster has no node that could run pods",
                );
                findings.push(
                    finding.with_fix(
                        "run `bulkhead-agent join` with a token from `ctl token create --role node`",
                    ),
                );
            }
            findings.extend(
                nodes
                    .items
                    .iter()
                    .flat_map(|node| judge_node(node, &version, now)),
            );
            findings.extend(judge_addresses(&Vec::from_iter(
                nodes.items.iter().filter_map(object::of::<Node>),
            )));
        }
    } else {
        findings.push(Finding::new(
            Skipped,
            "nodes",
            "NoQuorum",
            "their status is not updated without a quorum",
        ));
    }
    Some(ReachedCluster {
        cluster,
        version,
        members,
    })
}

/// Returns the response of a call, or adds a finding about its failure.
pub(super) async fn fetch<T>(
    cluster: &Cluster,
    subject: &str,
    call: impl Future<Output = Result<T, Status>>,
    findings: &mut Vec<Finding>,
) -> Option<T> {
    findings.push(match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(Ok(response)) => return Some(response),
        Ok(Err(status)) if status.code() == Code::PermissionDenied => {
            Finding::new(Skipped, subject, "Forbidden", status.message())
        }
        Ok(Err(status)) => match cluster.convert_status(status) {
            error @ CtlError::Unreachable { .. } => Finding::new(Error, subject, UNREACHABLE, error),
            error => Finding::new(Error, subject, "RequestFailed", error),
        },
        Err(_) => Finding::new(
            Error,
            subject,
            UNREACHABLE,
            format!("no response within {} s", CALL_TIMEOUT.as_secs()),
        ),
    });
    None
}

fn judge_expiry(name: &str, expiry: i64, now: i64) -> Option<Finding> {
    let (severity, reason, verb) = match expiry.saturating_sub(now) {
        ..0 => (Error, "CertificateExpired", "expired"),
        0..EXPIRY_WARNING_SECONDS => (Warning, "CertificateExpiring", "expires"),
        _ => return None,
    };
    let time = age::format_timestamp(&proto::Timestamp {
        seconds: expiry,
        nanos: 0,
    });
    Some(Finding::new(
        severity,
        "context",
        reason,
        format!("its {name} {verb} at {time}"),
    ))
}

/// A leader that has lost its followers still reports the role `leader`. A tie counts as a quorum, because an unreachable member may
/// be a learner; if it is a voter, the list of nodes fails.
fn has_quorum(response: &MembersResponse) -> bool {
    let count = |role: &str| {
        response
            .members
            .iter()
            .filter(|member| member.role == role)
            .count()
    };
    count("leader") > 0 && count("leader") + count("follower") >= count("unreachable")
}

fn judge_members(response: &MembersResponse) -> Vec<Finding> {
    let (members, mut findings) = (&response.members, Vec::new());
    let voters = members.iter().filter(|member| member.role != "learner").count();
    if !has_quorum(response) {
        let cause = format!(
            "no leader reaches a quorum; {} of the {voters} controllers must reach each other",
            voters / 2 + 1
        );
        let fix = "start the stopped controllers, or recover the quorum (docs/guides/disaster-recovery.md)";
        findings.push(Finding::new(Error, "controllers", "NoQuorum", cause).with_fix(fix));
    } else if voters == 2 {
        let cause = "with two controllers, the failure of either loses the quorum";
        findings.push(
            Finding::new(Warning, "controllers", "FragileQuorum", cause).with_fix("add a third controller"),
        );
    }
    let is_held = members.iter().any(|member| member.holds_schema_level);
    for member in members {
        let subject = format!("controller/{}", member.name);
        if member.role == "unreachable" {
            let cause = format!("it does not respond at {}", member.peer_address);
            let fix = "check `systemctl status bulkhead-controller` and the firewall there";
            findings.push(Finding::new(Error, &subject, "MemberUnreachable", cause).with_fix(fix));
        }
        if member.nearly_full {
            let cause = "its disk is nearly full, so it accepts no writes";
            findings.push(Finding::new(Error, &subject, "DiskFull", cause).with_fix("free some space there"));
        }
        if member.holds_schema_level {
            let cause = format!("it holds the cluster at schema level {}", response.schema_level);
            findings.push(Finding::new(Warning, &subject, "SchemaLevelHeld", cause).with_fix(FINISH_UPGRADE));
        } else if !is_held && member.schema_level > response.schema_level {
            let cause = format!(
                "it supports schema level {}, but the cluster uses {}",
                member.schema_level, response.schema_level
            );
            findings.push(Finding::new(Warning, &subject, "VersionSkew", cause).with_fix(FINISH_UPGRADE));
        }
    }
    findings
}

fn judge_node(node: &Object, controller: &VersionResponse, now: i64) -> Vec<Finding> {
    let (subject, conditions) = (object::display(node), object::conditions(node));
    if !conditions
        .iter()
        .any(|it| it.r#type == "Ready" && it.status == "True")
    {
        // The rest of the status is outdated.
        let fix = format!("run `ctl why {subject}`, and `bulkhead-agent doctor` on that machine");
        return vec![
            Finding::new(Error, &subject, "NotReady", "its agent sends no heartbeats").with_fix(fix),
        ];
    }
    let mut findings = Vec::new();
    for condition in conditions.iter().filter(|it| is_problem(it)) {
        // The message of another program could contain secrets, and findings are copied into support bundles.
        let is_agents = is_built_in(Kind::Node, &condition.r#type) == Some(true)
            || node_problems::ALL.contains(&condition.r#type.as_str());
        let cause = if is_agents {
            &condition.message
        } else {
            &condition.reason
        };
        let severity = if condition.r#type == HOST_DEGRADED {
            Warning
        } else {
            Error
        };
        findings.push(Finding::new(severity, &subject, &condition.r#type, cause));
    }
    let Some(info) = object::of::<Node>(node).and_then(|node| node.status.as_ref()?.node_info.as_ref())
    else {
        return findings;
    };
    if info.agent_version != controller.version {
        let cause = format!(
            "its agent has version {}, and the controller has {}",
            info.agent_version, controller.version
        );
        findings.push(Finding::new(Warning, &subject, "VersionSkew", cause).with_fix(FINISH_UPGRADE));
    }
    if let Some(expiry) = &info.certificate_expires
        && expiry.seconds.saturating_sub(now) < NODE_EXPIRY_WARNING_SECONDS
    {
        let cause = format!(
            "its agent has not renewed the certificate that expires at {}",
            age::format_timestamp(expiry)
        );
        let fix = "check the clock and `journalctl -u bulkhead-agent` there";
        findings.push(Finding::new(Warning, &subject, "CertificateExpiring", cause).with_fix(fix));
    }
    findings
}

/// Finds the nodes whose pod range contains the address of a machine.
fn judge_addresses(nodes: &[&Node]) -> Vec<Finding> {
    let addresses = nodes
        .iter()
        .flat_map(|node| &node.status)
        .flat_map(|status| &status.addresses);
    let addresses: BTreeSet<Ipv4Addr> = addresses.filter_map(|it| it.address.parse().ok()).collect();
    let findings = nodes.iter().filter_map(|node| {
        let (name, cidr) = (&node.metadata.as_ref()?.name, &node.spec.as_ref()?.pod_cidr);
        let range = AddressRange::parse(cidr).ok()?;
        let address = addresses.range(range.first..=range.last).next()?;
        let cause = format!("its pod CIDR {cidr} contains the node address {address}");
        let finding = Finding::new(Error, &format!("node/{name}"), "NetworksOverlap", cause);
        Some(finding.with_fix(
            "move the machines to another network, or recreate the cluster with an unused pod CIDR",
        ))
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use proto::v1::{Condition, NodeStatus, NodeSystemInfo};
    use rpc::v1::Member;

    use super::*;

    fn summarize(findings: impl IntoIterator<Item = Finding>) -> String {
        Vec::from_iter(
            findings
                .into_iter()
                .map(|it| format!("{:?} {}", it.severity, it.reason)),
        )
        .join(", ")
    }

    #[test]
    fn node_address_in_a_pod_cidr_is_an_error() {
        for (address, expected) in [("10.244.0.5", "Error NetworksOverlap"), ("10.245.0.5", "")] {
            let mut node = Node::default();
            node.metadata.get_or_insert_default().name = "a".to_owned();
            node.spec.get_or_insert_default().pod_cidr = "10.244.0.0/24".to_owned();
            node.status
                .get_or_insert_default()
                .addresses
                .push(proto::v1::NodeAddress {
                    r#type: "InternalIP".to_owned(),
                    address: address.to_owned(),
                });
            assert_eq!(summarize(judge_addresses(&[&node])), expected);
        }
    }

    #[test]
    fn members_are_judged_by_quorum_and_schema_level() {
        for (roles, schema_level, expected) in [
            ("leader follower follower", 0, ""),
            (
                "leader unreachable unreachable",
                0,
                "Error NoQuorum, Error MemberUnreachable, Error MemberUnreachable",
            ),
            (
                "leader unreachable",
                0,
                "Warning FragileQuorum, Error MemberUnreachable",
            ),
            ("leader learner", 0, ""),
            ("leader", 1, "Warning VersionSkew"),
            ("leader follower", 0, "Warning FragileQuorum"),
            ("leader follower unreachable", 0, "Error MemberUnreachable"),
            (
                "follower unreachable",
                0,
                "Error NoQuorum, Error MemberUnreachable",
            ),
        ] {
            let member = |role: &str| Member {
                role: role.to_owned(),
                schema_level,
                ..Member::default()
            };
            let response = MembersResponse {
                members: roles.split(' ').map(member).collect(),
                ..MembersResponse::default()
            };
            assert_eq!(summarize(judge_members(&response)), expected, "{roles}");
        }
    }

    #[test]
    fn nodes_are_judged_by_conditions_version_and_certificate() {
        for (conditions, version, now, expected) in [
            ("Ready Custom", "", 0, ""),
            ("DiskPressure", "old", 0, "Error NotReady"),
            (
                "Ready HostDegraded NetworkDegraded",
                "",
                0,
                "Warning HostDegraded, Error NetworkDegraded",
            ),
            (
                "Ready",
                "old",
                1,
                "Warning VersionSkew, Warning CertificateExpiring",
            ),
        ] {
            let condition = |name: &str| Condition {
                r#type: name.to_owned(),
                status: "True".to_owned(),
                ..Condition::default()
            };
            let info = NodeSystemInfo {
                agent_version: version.to_owned(),
                certificate_expires: Some(proto::Timestamp {
                    seconds: NODE_EXPIRY_WARNING_SECONDS,
                    nanos: 0,
                }),
                ..NodeSystemInfo::default()
            };
            let status = NodeStatus {
                conditions: conditions.split(' ').map(condition).collect(),
                node_info: Some(info),
                ..NodeStatus::default()
            };
            let node = object::from(Node {
                status: Some(status),
                ..Node::default()
            });
            assert_eq!(
                summarize(judge_node(&node, &VersionResponse::default(), now)),
                expected
            );
        }
    }

    #[test]
    fn only_the_holder_of_a_schema_level_is_reported() {
        let member = |(role, holds_schema_level): (&str, bool)| Member {
            role: role.to_owned(),
            schema_level: 1,
            holds_schema_level,
            ..Member::default()
        };
        let members = [("leader", false), ("learner", true)].map(member).into();
        let response = MembersResponse {
            members,
            ..MembersResponse::default()
        };
        assert_eq!(summarize(judge_members(&response)), "Warning SchemaLevelHeld");
    }

    #[test]
    fn message_of_a_foreign_condition_is_omitted() {
        let condition = |name: &str| Condition {
            r#type: name.to_owned(),
            status: "True".to_owned(),
            message: format!("about {name}"),
            ..Condition::default()
        };
        let mut node = Node::default();
        node.status.get_or_insert_default().conditions = ["Ready", "DiskPressure", "RegistryUnavailable"]
            .map(condition)
            .into();
        let findings = format!(
            "{:?}",
            judge_node(&object::from(node), &VersionResponse::default(), 0)
        );
        assert!(findings.contains("about DiskPressure") && findings.contains("RegistryUnavailable"));
        assert!(!findings.contains("about RegistryUnavailable"));
    }

    #[test]
    fn certificate_gets_a_warning_before_it_expires() {
        let results = [-1, 0, EXPIRY_WARNING_SECONDS].map(|expiry| summarize(judge_expiry("CA", expiry, 0)));
        assert_eq!(
            results,
            ["Error CertificateExpired", "Warning CertificateExpiring", ""]
        );
    }
}
