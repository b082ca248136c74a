//! The pods that an agent has received. An update costs nothing per unchanged finished pod.

use std::collections::{BTreeMap, BTreeSet};

use model::object;
use model::pod_spec::references::{self, ObjectRef};
use proto::v1::Pod;
use rpc::v1::{Desired, HeldPod, Leaving};
use state::{PodVersions, State};

use crate::session::{csi, service_account};

/// The pods that an agent was sent, or listed in its Hello.
#[derive(Debug)]
pub(super) struct SentPods {
    /// The pods by uid.
    pods: BTreeMap<String, SentPod>,
    /// The node's pods at the last update.
    compared: PodVersions,
    /// How many of the pods reference each object.
    references: BTreeMap<ObjectRef, usize>,
}

#[derive(Debug)]
struct SentPod {
    version: u64,
    uses: BTreeSet<ObjectRef>,
}

impl SentPods {
    pub(super) fn new(held: Vec<HeldPod>) -> Self {
        let pods = held.into_iter().map(|pod| {
            let sent = SentPod {
                version: pod.resource_version.parse().unwrap_or(0), // an invalid version makes the pod outdated
                uses: BTreeSet::new(),
            };
            (pod.uid, sent)
        });
        Self {
            pods: pods.collect(),
            compared: PodVersions::default(),
            references: BTreeMap::new(),
        }
    }

    pub(super) fn contains(&self, uid: &str) -> bool {
        self.pods.contains_key(uid)
    }

    /// Returns the ConfigMaps, Secrets and ServiceAccounts that the pods reference.
    pub(super) fn used(&self) -> impl Iterator<Item = &ObjectRef> {
        self.references.keys()
    }

    /// Returns the pods to send. Adds all uids to `head` if it is the first, complete message, and otherwise the removed uids.
    pub(super) fn update(
        &mut self,
        state: &State,
        node: &str,
        head: &mut Desired,
    ) -> Vec<(Pod, Option<Leaving>)> {
        let (before, current) = (std::mem::take(&mut self.compared), state.pod_versions(node));
        let changes = current.changes_since(&before);
        if head.complete {
            self.pods.retain(|uid, _| changes.contains_key(uid.as_str()));
            head.uids = changes.keys().map(|uid| (*uid).to_owned()).collect();
        }
        let mut outdated = Vec::new();
        for (uid, version) in changes {
            let held = self.remove(uid);
            let pod = version.and_then(|_| object::into::<Pod>(state.by_uid(uid)?));
            let (Some(version), Some(mut pod)) = (version, pod) else {
                head.removed.push(uid.to_owned());
                continue;
            };
            pod.metadata.get_or_insert_default().managed_fields.clear(); // agents do not use them
            self.insert(uid, version.max(held.unwrap_or(0)), &pod);
            if held.is_none_or(|held| held < version) {
                let leaving = state.unrouted_revision(uid).map(|revision| Leaving {
                    uid: uid.to_owned(),
                    revision,
                });
                pod.spec
                    .iter_mut()
                    .for_each(model::pod_spec::pod_resources::resolve_for_node);
                let pod = state.resolve_runtime_handler(super::host_users::resolve_fallback(state, pod));
                outdated.push((
                    service_account::resolve_automount(state, csi::resolve_claims(state, pod)),
                    leaving,
                ));
            }
        }
        self.compared = current;
        outdated
    }

    fn insert(&mut self, uid: &str, version: u64, pod: &Pod) {
        let uses = references::referenced_objects(pod);
        for used in &uses {
            *self.references.entry(used.clone()).or_default() += 1;
        }
        self.pods.insert(uid.to_owned(), SentPod { version, uses });
    }

    /// Returns the version that the agent holds.
    fn remove(&mut self, uid: &str) -> Option<u64> {
        let pod = self.pods.remove(uid)?;
        for used in &pod.uses {
            match self.references.get_mut(used) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.references.remove(used)),
            }
        }
        Some(pod.version)
    }
}
