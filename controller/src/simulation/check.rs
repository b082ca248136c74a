//! Checks a history for linearizability, complete watches and valid pod bindings.
//!
//! Revisions define the total order, on which all members must agree. A write takes effect at its own revision, and a read at any revision
//! whose state matches its result. Calls are processed in order of completion. Each gets the earliest possible revision that is not before
//! those of the calls that completed before it started. If every call gets one, the history is linearizable across all objects. Otherwise
//! it is not, because a later revision would only leave fewer choices for later calls.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::object::Object as Any;
use proto::v1::{Object, Pod};

use super::history::{Call, CallOutcome, Change, HistorySnapshot, WatchRecord, named_value, version};
use super::network::Host;

/// Values of one ConfigMap by the revisions of its changes; None: deleted.
type Versions = BTreeMap<u64, Option<String>>;

struct Checks<'a> {
    whole: &'a HistorySnapshot,
    maps: BTreeMap<String, Versions>,
    violations: Vec<String>,
}

/// Returns all violations in a history. `checks_capacity` enables the check that no node is overcommitted.
pub(super) fn violations(history: &HistorySnapshot, checks_capacity: bool) -> Vec<String> {
    let mut maps: BTreeMap<String, Versions> = BTreeMap::new();
    for (revision, change) in &history.changes {
        if let Some((name, value)) = named_value(&change.object) {
            let value = (change.kind != "DELETED").then_some(value);
            maps.entry(name).or_default().insert(*revision, value);
        }
    }
    let mut checks = Checks {
        whole: history,
        maps,
        violations: Vec::new(),
    };
    checks.check_no_revision_gap();
    checks.check_writes_apply_once();
    checks.check_linearizable();
    checks.check_stale_reads_are_monotonic();
    history
        .watches
        .iter()
        .for_each(|watched| checks.check_watch(watched));
    checks.check_pod_bindings(checks_capacity);
    checks.violations
}

impl Checks<'_> {
    fn add_violation(&mut self, what: String) {
        self.violations.push(what);
    }

    fn check_no_revision_gap(&mut self) {
        let revisions: Vec<u64> = self.whole.changes.keys().copied().collect();
        let gaps = revisions.windows(2).filter(|pair| pair[0] + 1 != pair[1]);
        let gaps: Vec<String> = gaps
            .map(|pair| {
                format!(
                    "no member applied the changes between revisions {} and {}",
                    pair[0], pair[1]
                )
            })
            .collect();
        self.violations.extend(gaps);
    }

    /// Every write has a unique value, so a repeated value means that a write was applied twice.
    fn check_writes_apply_once(&mut self) {
        let mut seen = BTreeSet::new();
        let mut wrong = Vec::new();
        for (name, versions) in &self.maps {
            for (revision, value) in versions {
                let Some(value) = value else { continue };
                let write = (name.clone(), value.clone());
                if !self.whole.tried.contains_key(&write) {
                    wrong.push(format!(
                        "no client wrote {write:?}, which is there at revision {revision}"
                    ));
                }
                if !seen.insert(write.clone()) {
                    wrong.push(format!(
                        "{write:?} was written a second time at revision {revision}"
                    ));
                }
            }
        }
        for call in &self.whole.calls {
            if let CallOutcome::Refused { values } = &call.outcome {
                let done = values.iter().filter(|value| seen.contains(*value));
                wrong.extend(done.map(|value| format!("{value:?} was refused and then written: {call:?}")));
            }
        }
        self.violations.extend(wrong);
    }

    fn check_linearizable(&mut self) {
        let mut calls: Vec<&Call> = self.whole.calls.iter().collect();
        calls.sort_by_key(|call| call.ended);
        // For each moment, the latest revision of the calls completed by then.
        let mut known: BTreeMap<u64, u64> = BTreeMap::new();
        let mut latest = 0;
        for call in calls {
            let from = known
                .range(..call.began)
                .next_back()
                .map_or(0, |(_, revision)| *revision);
            match self.linearization_point(call, from) {
                Ok(None) => {}
                Ok(Some(revision)) => {
                    latest = latest.max(revision);
                    known.insert(call.ended, latest);
                }
                Err(why) => {
                    self.add_violation(format!("{why} (earlier calls reached revision {from}): {call:?}"))
                }
            }
        }
    }

    /// Returns the call's earliest possible revision that is not before `from`, or `None` if the call does not constrain the order.
    fn linearization_point(&self, call: &Call, from: u64) -> Result<Option<u64>, String> {
        match &call.outcome {
            CallOutcome::Wrote { values, revision } => {
                if *revision <= from {
                    return Err(format!("a write at revision {revision} came too late"));
                }
                for (name, value) in values {
                    let mut versions = self.maps.get(name).into_iter().flatten();
                    let there = versions.any(|(at, there)| at <= revision && there.as_ref() == Some(value));
                    if !there {
                        return Err(format!("the acknowledged write of {value} to {name} is lost"));
                    }
                }
                Ok(Some(*revision))
            }
            CallOutcome::Deleted { name, revision } => match self.value_at(name, *revision) {
                None => Ok(Some((*revision).max(from))),
                Some(value) => Err(format!(
                    "{name} was deleted and is {value} at revision {revision}"
                )),
            },
            CallOutcome::Changed { revision } => Ok(Some((*revision).max(from))),
            CallOutcome::Refused { .. } => Ok(None),
            CallOutcome::Read { name, found } => self.read_point(name, found.as_ref(), from).map(Some),
            CallOutcome::Listed {
                revision,
                found,
                stale,
            } => {
                if self.values_at(*revision) != *found {
                    return Err(format!("the list differs from the state at revision {revision}"));
                }
                match stale {
                    Some(_) => Ok(None),
                    None if *revision < from => Err("the list is out of date".to_owned()),
                    None => Ok(Some(*revision)),
                }
            }
        }
    }

    fn read_point(&self, name: &str, found: Option<&(u64, String)>, from: u64) -> Result<u64, String> {
        let none = Versions::new();
        let versions = self.maps.get(name).unwrap_or(&none);
        match found {
            Some((version, value)) => {
                if versions.get(version).and_then(Option::as_ref) != Some(value) {
                    return Err(format!("{name} never was {value} with version {version}"));
                }
                match versions.range(version + 1..).next() {
                    Some((next, _)) if *next <= from => Err(format!(
                        "a read of {name} is out of date: version {version} was replaced at {next}"
                    )),
                    _ => Ok(from.max(*version)),
                }
            }
            None if self.value_at(name, from).is_none() => Ok(from),
            None => {
                let mut later = versions.range(from + 1..);
                let gone = later.find(|(_, value)| value.is_none());
                gone.map(|(revision, _)| *revision)
                    .ok_or_else(|| format!("a read did not find {name}, which was there"))
            }
        }
    }

    fn value_at(&self, name: &str, revision: u64) -> Option<&String> {
        let last = self.maps.get(name)?.range(..=revision).next_back();
        last?.1.as_ref()
    }

    fn values_at(&self, revision: u64) -> BTreeMap<String, String> {
        let there = self
            .maps
            .keys()
            .filter_map(|name| Some((name, self.value_at(name, revision)?)));
        there.map(|(name, value)| (name.clone(), value.clone())).collect()
    }

    /// Stale reads from one incarnation of a member never go backwards.
    fn check_stale_reads_are_monotonic(&mut self) {
        let mut last: BTreeMap<(Host, (Host, u64)), u64> = BTreeMap::new();
        let mut wrong = Vec::new();
        for call in &self.whole.calls {
            if let CallOutcome::Listed {
                revision,
                stale: Some(member),
                ..
            } = &call.outcome
            {
                let before = last.insert((call.client, *member), *revision).unwrap_or(0);
                if *revision < before {
                    wrong.push(format!(
                        "member {member:?} went back from revision {before}: {call:?}"
                    ));
                }
            }
        }
        self.violations.extend(wrong);
    }

    /// A watch delivers every change between its two revisions, exactly once and in order.
    fn check_watch(&mut self, watched: &WatchRecord) {
        let between = self
            .whole
            .changes
            .range(watched.from + 1..watched.upto.max(watched.from) + 1);
        let due: Vec<(u64, &str, &Object)> = between
            .filter(|(_, change)| matches!(change.object.object, Some(Any::ConfigMap(_))))
            .map(|(revision, change)| (*revision, change.kind.as_str(), &change.object))
            .collect();
        let shown: Vec<(u64, &str, &Object)> = watched
            .events
            .iter()
            .map(|(revision, kind, object)| (*revision, kind.as_str(), object))
            .collect();
        if due == shown {
            return;
        }
        let differs = due.iter().zip(&shown).position(|(due, shown)| due != shown);
        let at = differs.unwrap_or(due.len().min(shown.len()));
        let (from, upto) = (watched.from, watched.upto);
        self.add_violation(format!(
            "a watch from {from} to {upto} shows {:?} where {:?} is due",
            shown.get(at),
            due.get(at)
        ));
    }

    /// A pod never changes its node, and no node is overcommitted.
    fn check_pod_bindings(&mut self, checks_capacity: bool) {
        let mut pods: BTreeMap<&str, &Pod> = BTreeMap::new();
        let mut holds: BTreeMap<&str, i64> = BTreeMap::new();
        let mut wrong = Vec::new();
        for (revision, Change { kind, object, last }) in &self.whole.changes {
            match &object.object {
                Some(Any::Pod(pod)) => {
                    let uid = pod.metadata.as_ref().map_or("", |meta| meta.uid.as_str());
                    let before = match kind.as_str() {
                        "DELETED" => pods.remove(uid),
                        _ => pods.insert(uid, pod),
                    };
                    let was = before.map_or("", node_of);
                    if !was.is_empty() && was != node_of(pod) {
                        wrong.push(format!(
                            "pod {uid} is bound to {} at revision {revision}, and was to {was}",
                            node_of(pod)
                        ));
                    }
                }
                Some(Any::Node(node)) => {
                    let name = node.metadata.as_ref().map_or("", |meta| meta.name.as_str());
                    let cpu = node
                        .status
                        .as_ref()
                        .and_then(|status| status.allocatable.get("cpu"));
                    holds.insert(name, cpu.map_or(0, |cpu| parse_millicores(&cpu.text)));
                }
                _ => continue,
            }
            if !last || !checks_capacity {
                continue;
            }
            let mut requested_millis: BTreeMap<&str, i64> = BTreeMap::new();
            for pod in pods.values().filter(|pod| uses_resources(pod)) {
                *requested_millis.entry(node_of(pod)).or_default() += requested(pod);
            }
            for (node, requested_millis) in requested_millis.into_iter().filter(|(node, _)| !node.is_empty())
            {
                let holds = holds.get(node).copied().unwrap_or(0);
                if requested_millis > holds {
                    wrong.push(format!(
                        "at revision {revision} pods ask {requested_millis}m of node {node}, which has {holds}m"
                    ));
                }
            }
        }
        wrong.truncate(3); // one overcommit repeats over many revisions
        self.violations.extend(wrong);
    }
}

fn node_of(pod: &Pod) -> &str {
    pod.spec.as_ref().map_or("", |spec| spec.node_name.as_str())
}

/// Whether the pod has not finished.
fn uses_resources(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().map_or("", |status| status.phase.as_str());
    !matches!(phase, "Succeeded" | "Failed")
}

fn requested(pod: &Pod) -> i64 {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let cpu = containers.filter_map(|container| container.resources.as_ref()?.requests.get("cpu"));
    cpu.map(|cpu| parse_millicores(&cpu.text)).sum()
}

/// Parses the CPU quantities that the simulation uses: whole cores or millicores.
fn parse_millicores(text: &str) -> i64 {
    match text.strip_suffix('m') {
        Some(millis) => millis.parse().expect("a number of ours"),
        None => 1000 * text.parse::<i64>().expect("a number of ours"),
    }
}

/// Returns the highest resource version among the objects.
pub(super) fn newest_version<'a>(objects: impl IntoIterator<Item = &'a Object>) -> u64 {
    objects.into_iter().map(version).max().unwrap_or(0)
}
