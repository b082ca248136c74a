//! Checks the invariants of a state against its objects. It visits every object, so it is for tests and diagnosis.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Kind, object};

use crate::apply::rotation::is_consistent;
use crate::key::ObjectKey;
use crate::record::{Record, controller_ref};
use crate::store::State;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{subject}: {problem}")]
pub struct Violation {
    /// The object, index or setting.
    pub subject: String,
    /// The description of the violation.
    pub problem: &'static str,
}

fn fail<T>(about: impl ToString, problem: &'static str) -> Result<T, Violation> {
    Err(Violation {
        subject: about.to_string(),
        problem,
    })
}

/// Checks all invariants and returns the first violation.
pub fn check(state: &State) -> Result<(), Violation> {
    let mut ranges = BTreeMap::new();
    for (key, record) in &state.records {
        check_object(state, key, record)?;
        if let Some(node) = record.node() {
            let range = node
                .spec
                .as_ref()
                .map(|spec| spec.pod_cidr.clone())
                .unwrap_or_default();
            if range.is_empty() || ranges.insert(range, key).is_some() {
                return fail(key, "its pod CIDR is missing or belongs to another node");
            }
        }
    }
    if let Some(key) = state
        .last_applied
        .keys()
        .find(|key| !state.records.contains_key(*key))
    {
        return fail(key, "it is deleted but has a last applied configuration");
    }
    for (key, since) in state.hosts.all() {
        if since > state.revision || !state.records.contains_key(key) {
            return fail(
                key,
                "it is deleted but claims a host, or its claim is above the revision",
            );
        }
    }
    if !state.history.is_consistent() {
        return fail("history", "it exceeds its limits, or its maps disagree");
    }
    if state
        .rotation
        .as_ref()
        .is_some_and(|rotation| !is_consistent(rotation))
    {
        return fail("CA rotation", "it is inconsistent");
    }
    check_indices(state)
}

fn check_object(state: &State, key: &ObjectKey, record: &Record) -> Result<(), Violation> {
    let version = record.resource_version();
    if version == 0 || version > state.revision {
        return fail(key, "its resourceVersion is 0 or above the revision");
    }
    if key.kind.namespaced() && state.namespace(key.namespace()).is_none() {
        return fail(key, "its namespace does not exist");
    }
    match record {
        Record::Pod(pod) => {
            if key.kind != Kind::Pod {
                return fail(key, "a pod under another kind");
            }
            if pod.desired_revision == 0 || pod.desired_revision > version {
                return fail(key, "its desired revision is 0 or above its resourceVersion");
            }
            if pod.deleted.is_some() && !pod.is_bound() && pod.template.finalizers().is_empty() {
                return fail(key, "it is terminating but has no node and no finalizer");
            }
            let named = |ordinal: i32| key.name().ends_with(&format!("-{ordinal}"));
            if pod.ordinal.is_some_and(|ordinal| !named(ordinal)) {
                return fail(
                    key,
                    "its name does not match its ordinal, so it may have a duplicate",
                );
            }
            let phase = pod.status.decoded().phase;
            if !["Pending", "Running", "Succeeded", "Failed", "Unknown"].contains(&phase.as_str()) {
                return fail(key, "its phase is invalid");
            }
        }
        Record::Whole(object) => {
            let stored_so = key.kind != Kind::Pod && key.kind.about().stored;
            if !stored_so || ObjectKey::from_object(object).as_ref() != Some(key) {
                return fail(key, "stored under a key that is not its own");
            }
            if object::meta(object).creation_timestamp.is_none() {
                return fail(key, "it has no creation timestamp");
            }
        }
    }
    Ok(())
}

/// Rebuilds every index and compares it with the stored one.
fn check_indices(state: &State) -> Result<(), Violation> {
    let mut fresh = State::new();
    for (key, record) in &state.records {
        if fresh.by_uid.contains_key(record.uid()) {
            return fail(key, "another object has its uid");
        }
        fresh.insert(key.clone(), record.clone());
    }
    let same = [
        ("by_uid", state.by_uid == fresh.by_uid),
        ("by_owner", state.by_owner == fresh.by_owner),
        ("ownerless", state.missing_owners == fresh.missing_owners),
        ("by_node", state.by_node == fresh.by_node),
        ("deleting", state.deleting == fresh.deleting),
        ("unmanaged", state.unmanaged == fresh.unmanaged),
        ("ranges", state.pod_cidrs == fresh.pod_cidrs),
        ("indices", state.indices == fresh.indices),
    ];
    if let Some((index, _)) = same.iter().find(|(_, same)| !same) {
        return fail(index, "the index does not match the objects");
    }
    let managed = state
        .unmanaged
        .iter()
        .filter_map(|key| Some((key, state.records.get(key)?)));
    if let Some((key, _)) = managed
        .into_iter()
        .find(|(_, record)| controller_ref(record.owners()).is_some())
    {
        return fail(key, "counted as unmanaged, but it has a controller");
    }
    check_templates(state, &fresh)
}

fn check_templates(state: &State, fresh: &State) -> Result<(), Violation> {
    let users = |state: &State| -> BTreeMap<(u64, usize), usize> {
        let each = state
            .templates
            .iter()
            .flat_map(|(hash, same)| same.iter().map(move |one| (*hash, one)));
        each.map(|(hash, (template, users))| ((hash, Arc::as_ptr(template) as usize), *users))
            .collect()
    };
    if users(state) != users(fresh) {
        return fail("templates", "their users are miscounted");
    }
    for (hash, same) in &state.templates {
        for (place, (template, _)) in same.iter().enumerate() {
            if same
                .iter()
                .skip(place + 1)
                .any(|(other, _)| other.content == template.content)
            {
                return fail(format!("template {hash:x}"), "stored twice");
            }
        }
    }
    Ok(())
}
