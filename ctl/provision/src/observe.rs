//! Collects the facts about the hosts, and about the cluster through one of its controllers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use base::Backoff;
use model::kinds::persistent_volume::HOSTNAME;
use model::status::node_problems::is_problem;
use proto::v1::Condition;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::{self, ProvisionError};
use crate::facts::{ClusterFacts, Facts, HostFacts, Leftovers, Member, MemberState, Node, ServiceFacts};
use crate::file::{ClusterFile, Host, OWNER_LABEL, Role, Settings};
use crate::in_parallel;
use crate::journal::JOURNAL_PATH;
use crate::release::Release;
use crate::ssh::Session;

const INSTALL_SCRIPT: &str = include_str!("../../../deploy/install.sh");
/// The level of the first release with AddressPools and AcmeIssuers.
const OBJECTS_LEVEL: u32 = 20;
/// The attempts of an operation that uses the API. Each includes the retries of `ctl`, so together they outlast an election.
pub(crate) const ATTEMPTS_MAX: u32 = 4;
pub(crate) const BACKOFF: Backoff = Backoff::from_millis(500, 4000);

pub(crate) async fn observe(
    file: &ClusterFile,
    sessions: &[Session],
    release: &Release,
) -> Result<Facts, ProvisionError> {
    let hosts = file
        .hosts
        .iter()
        .zip(sessions)
        .map(|(host, session)| observe_host(host, session, release));
    let mut facts = Facts {
        hosts: error::collect(in_parallel(hosts).await)?,
        release_version: release.version.clone(),
        release_checksums: release.checksums.values().cloned().collect(),
        ..Facts::default()
    };
    match find_cluster(file, sessions, &facts.hosts).await? {
        Ok(cluster) => facts.cluster = Some(cluster),
        Err(errors) => facts.cluster_errors = errors,
    }
    Ok(facts)
}

/// Adds the facts about the file's objects and the node lease.
pub(crate) async fn observe_configuration(
    file: &ClusterFile,
    session: &Session,
    cluster: &mut ClusterFacts,
) -> Result<(), ProvisionError> {
    let voters = cluster.members.iter().filter(|member| member.is_voting());
    let level = voters.map(|member| member.level).min().unwrap_or_default();
    if level >= OBJECTS_LEVEL {
        let selector = format!("--selector={OWNER_LABEL}={}", file.name);
        let output = call_with_retries(
            session,
            &["ctl", "get", "addresspools,acmeissuers", &selector, "-o", "json"],
        )
        .await?;
        let list: Value = parse_json(session, "the list of pools and issuers", &output)?;
        let name = |object: &Value| {
            format!(
                "{}/{}",
                text(&object["kind"]).to_lowercase(),
                text(&object["metadata"]["name"])
            )
        };
        cluster.objects = items(&list["items"]).map(name).collect();
    }
    // The cluster may reject the objects until the obsolete ones are deleted.
    if !file.manifests.is_empty() {
        cluster.objects_differ = !cluster.objects.is_subset(&file.objects)
            || !call_with_retries(session, &["diff_objects", &file.manifests])
                .await?
                .is_empty();
    }
    if file.lease_ms.is_some() && proto::Feature::LeaseChanges.is_in(level) {
        let output = call_with_retries(session, &["ctl", "cluster", "lease"]).await?;
        cluster.lease_ms =
            Some(parse_lease(&output).ok_or_else(|| {
                session.error(format!("unexpected output of `ctl cluster lease`: {output}"))
            })?);
    }
    Ok(())
}

/// Checks the values of the file that only a host can judge, so that they fail before any change.
pub(crate) async fn check_values(
    file: &ClusterFile,
    sessions: &[Session],
    facts: &Facts,
) -> Result<(), ProvisionError> {
    let check = async |index: usize| {
        let (host, session, facts) = (&file.hosts[index], &sessions[index], &facts.hosts[index]);
        for (role, settings) in &host.roles {
            if facts.service(*role).is_active {
                check_settings(session, *role, settings).await?;
            }
        }
        if !host.has(Role::Controller) {
            return Ok(());
        }
        if let (Some(address), None) = (host.address, facts.identity(Role::Controller)) {
            session.call(&["check_address", &address.to_string()]).await?;
        }
        if let Some(backups) = &file.backups {
            session.call(&["check_schedule", &backups.schedule]).await?;
        }
        Ok(())
    };
    error::collect(in_parallel((0..sessions.len()).map(&check)).await).map(drop)
}

/// Fails unless the installed program knows all these settings.
pub(crate) async fn check_settings(
    session: &Session,
    role: Role,
    settings: &Settings,
) -> Result<(), ProvisionError> {
    if !settings.is_empty() {
        let names = settings.keys().map(String::as_str);
        session
            .call(&Vec::from_iter(
                ["check_settings", role.as_str()].into_iter().chain(names),
            ))
            .await?;
    }
    Ok(())
}

/// Repeats an idempotent operation that uses the API, unless the connection to the host fails.
pub(crate) async fn retry<T>(
    operation: impl AsyncFn() -> Result<T, ProvisionError>,
) -> Result<T, ProvisionError> {
    for retries in 0..ATTEMPTS_MAX - 1 {
        match operation().await {
            Err(ProvisionError::Operation { .. }) => tokio::time::sleep(BACKOFF.delay(retries)).await,
            result => return result,
        }
    }
    operation().await
}

pub(crate) async fn call_with_retries(session: &Session, words: &[&str]) -> Result<String, ProvisionError> {
    retry(async || session.call(words).await).await
}

/// Returns the names of the release's files that a host needs for these components.
pub(crate) async fn list_packages(
    session: &Session,
    components: &str,
) -> Result<Vec<String>, ProvisionError> {
    let names = session.call(&["list_packages", components]).await?;
    Ok(names.lines().map(str::to_owned).collect())
}

/// Lists the members. It fails unless the host's controller has a quorum and has applied all committed entries.
pub(crate) async fn list_members(session: &Session) -> Result<Vec<Member>, ProvisionError> {
    let table = session.call(&["members"]).await?;
    let members = table.lines().skip(1).map(parse_member).collect::<Option<_>>();
    members.ok_or_else(|| session.error(format!("unexpected output of `ctl cluster members`:\n{table}")))
}

pub(crate) async fn list_nodes(session: &Session) -> Result<Vec<Node>, ProvisionError> {
    #[derive(serde::Deserialize)]
    struct List {
        items: Vec<Value>,
    }
    let output = session
        .call(&["ctl", "get", "nodes,persistentvolumes", "-o", "json"])
        .await?;
    let list: List = parse_json(session, "the list of nodes", &output)?;
    let mut volumes = BTreeMap::<_, Vec<_>>::new();
    for volume in list
        .items
        .iter()
        .filter(|item| item["kind"] == "PersistentVolume")
    {
        let terms = items(&volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"]);
        let expressions = terms.flat_map(|term| items(&term["matchExpressions"]));
        let expressions = expressions.filter(|it| it["key"] == HOSTNAME && it["operator"] == "In");
        let description = match &volume["spec"]["claimRef"] {
            claim if volume["status"]["phase"] == "Bound" => format!(
                "pvc/{} (namespace {})",
                text(&claim["name"]),
                text(&claim["namespace"])
            ),
            _ => format!("pv/{}", text(&volume["metadata"]["name"])),
        };
        for node in expressions.flat_map(|expression| items(&expression["values"])) {
            volumes.entry(text(node)).or_default().push(description.clone());
        }
    }
    let nodes = list
        .items
        .iter()
        .filter(|item| item["kind"] == "Node")
        .map(|node| Node {
            name: text(&node["metadata"]["name"]).to_owned(),
            is_ready: is_ready(node),
            is_cordoned: node["spec"]["unschedulable"] == true,
            problems: items(&node["status"]["conditions"])
                .filter_map(problem_type)
                .collect(),
            volumes: volumes
                .remove(text(&node["metadata"]["name"]))
                .unwrap_or_default(),
        });
    Ok(nodes.collect())
}

pub(crate) fn parse_json<T: DeserializeOwned>(
    session: &Session,
    source: &str,
    text: &str,
) -> Result<T, ProvisionError> {
    model::read::confidential::json(text.as_bytes())
        .map_err(|cause| session.error(format!("{source} is damaged: {cause}")))
}

pub(crate) fn is_ready(object: &Value) -> bool {
    items(&object["status"]["conditions"]).any(|it| it["type"] == "Ready" && it["status"] == "True")
}

pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn problem_type(condition: &Value) -> Option<String> {
    let condition = Condition {
        r#type: text(&condition["type"]).to_owned(),
        status: text(&condition["status"]).to_owned(),
        ..Condition::default()
    };
    is_problem(&condition).then_some(condition.r#type)
}

/// Parses a line of `ss`, such as `LISTEN 0 9 *:80 *:* users:(("nginx",pid=7,fd=3))`.
fn parse_listener(line: &str) -> Option<(u16, String)> {
    let (_, port) = line.split_whitespace().nth(3)?.rsplit_once(':')?;
    let program = line.split('"').nth(1).unwrap_or("another program");
    Some((port.parse().ok()?, program.escape_debug().to_string()))
}

fn parse_lease(text: &str) -> Option<u32> {
    u32::try_from(base::duration::parse_go(text)? / 1_000_000).ok()
}

fn parse_member(row: &str) -> Option<Member> {
    let mut cells = row.split_whitespace();
    Some(Member {
        id: cells.next()?.parse().ok()?,
        name: cells.next()?.to_owned(),
        state: match cells.next()? {
            "leader" => MemberState::Leader,
            "follower" => MemberState::Follower,
            "learner" => MemberState::Learner,
            "unreachable" => MemberState::Unreachable,
            _ => return None,
        },
        address: cells.next()?.to_owned(),
        level: cells
            .nth(3)
            .and_then(|cell| cell.parse().ok())
            .unwrap_or_default(),
    })
}

async fn observe_host(
    host: &Host,
    session: &Session,
    release: &Release,
) -> Result<HostFacts, ProvisionError> {
    let now = || UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed();
    let (before, output, after) = (now(), session.call(&["facts"]).await?, now());
    let values = BTreeMap::from_iter(output.split('\x1e').filter_map(|fact| fact.split_once('=')));
    let get = |key: &str| values.get(key).copied();
    let words = |key| get(key).unwrap_or_default().split_whitespace();
    let service = |role: Role, identity_file| {
        let get = |key| get(&format!("{role}.{key}"));
        Ok::<_, ProvisionError>(ServiceFacts {
            version: get("version")
                .and_then(|line| line.split_whitespace().nth(1))
                .map(str::to_owned),
            identity: get("identity")
                .map(|text| parse_json(session, identity_file, text))
                .transpose()?,
            is_active: words("units").any(|unit| unit == format!("bulkhead-{role}.service")),
            env_file: get("env").map(|text| format!("{text}\n")).unwrap_or_default(),
            restarts: get("restarts")
                .and_then(|count| count.parse().ok())
                .unwrap_or_default(),
            needs_restart: get("restart").is_some(),
        })
    };
    let mut packages = BTreeSet::new();
    if !host.roles.is_empty() {
        session.call(&["stage", INSTALL_SCRIPT, &release.index]).await?;
        for name in list_packages(session, &Role::components(&host.roles.keys().copied().collect())).await? {
            packages.insert(release.checksum(&name)?.clone());
        }
    }
    let free_bytes = words("free").filter_map(|word| word.parse().ok()).min();
    let route = |key: &str| {
        words("route")
            .skip_while(|word| *word != key)
            .nth(1)?
            .parse()
            .ok()
    };
    let clock = get("clock").and_then(|text| text.parse().ok()).unwrap_or(after);
    Ok(HostFacts {
        ssh_address: session.address,
        route_address: route("src"),
        gateway: route("via"),
        lacks_iproute: get("no-iproute").is_some(),
        listeners: get("listeners")
            .unwrap_or_default()
            .lines()
            .filter_map(parse_listener)
            .collect(),
        clock_offset: clock.saturating_sub(clock.clamp(before.min(after), after)),
        hostname: get("hostname").unwrap_or_default().to_owned(),
        conflicting_units: Vec::from_iter(words("units").filter(|unit| !unit.starts_with("bulkhead-")))
            .join(", "),
        free_bytes: free_bytes.ok_or_else(|| session.error("`df` did not report the free disk space"))?,
        programs: get("programs").unwrap_or_default().to_owned(),
        packages,
        record: get("record")
            .map(|text| parse_json(session, "/etc/bulkhead/cluster.json", text))
            .transpose()?,
        services: [
            service(Role::Controller, "/var/lib/bulkhead/controller/member.json")?,
            service(Role::Agent, "/etc/bulkhead/node.json")?,
        ],
        leftovers: match get("leftovers") {
            None => Leftovers::None,
            Some("interrupted") => Leftovers::Interrupted,
            Some(_) => Leftovers::Unexplained,
        },
        machine: get("machine").unwrap_or_default().to_owned(),
        has_tarball: get("tarball").is_some(),
        holds_level: get("hold").is_some(),
        journal: get("journal")
            .map(|text| parse_json(session, JOURNAL_PATH, text))
            .transpose()?,
        backups: get("backups").map(str::to_owned),
    })
}

/// Queries the running controllers in turn. The inner error has the last failure of each.
async fn find_cluster(
    file: &ClusterFile,
    sessions: &[Session],
    hosts: &[HostFacts],
) -> Result<Result<ClusterFacts, Vec<String>>, ProvisionError> {
    let services = hosts
        .iter()
        .map(|host| host.service(Role::Controller))
        .enumerate();
    let running = services.filter(|(_, service)| service.is_active);
    let mut candidates =
        Vec::from_iter(running.filter_map(|(index, service)| Some((index, service.identity.as_ref()?.id))));
    candidates.sort_by_key(|(index, _)| !file.hosts[*index].has(Role::Controller));
    let mut errors = Vec::new();
    for retries in 0..ATTEMPTS_MAX {
        if !std::mem::take(&mut errors).is_empty() {
            tokio::time::sleep(BACKOFF.delay(retries)).await;
        }
        for &(index, id) in &candidates {
            match observe_cluster(&sessions[index], index, id).await {
                Err(error @ ProvisionError::Operation { .. }) => errors.push(error.to_string()),
                result => return result.map(Ok),
            }
        }
    }
    Ok(Err(errors))
}

async fn observe_cluster(
    session: &Session,
    observer: usize,
    id: u64,
) -> Result<ClusterFacts, ProvisionError> {
    let members = list_members(session).await?;
    if !members.iter().any(|member| member.id == id && member.is_voting()) {
        return Err(session.error("the controller is not a voting member"));
    }
    Ok(ClusterFacts {
        observer,
        members,
        ca: session.call(&["ca"]).await?,
        nodes: list_nodes(session).await?,
        ..ClusterFacts::default()
    })
}
