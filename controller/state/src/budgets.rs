//! PodDisruptionBudgets: whether a pod may be evicted.
//!
//! Each budget's counts are updated as its pods change, so the cost of an eviction does not depend on the number of pods. Raft's apply
//! decides evictions one by one, so concurrent evictions never violate a budget (`apply/evict.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use model::kinds::pod_disruption_budget::shown;
use model::selector::Labels;
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::int_or_string::Value;
use proto::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};

use crate::int_or_percent::share;
use crate::key::ObjectKey;
use crate::record::{PodRecord, Record, controller};
use crate::store::State;

/// The policy that always allows evicting unready pods.
const ALWAYS_ALLOW: &str = "AlwaysAllow";

/// The pod counts of all budgets. A clone shares all data with the original.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Budgets {
    sums: OrdMap<ObjectKey, Sums>,
}

/// The counts of the unfinished pods that one budget selects.
#[derive(Clone, Debug, PartialEq)]
struct Sums {
    selector: Arc<Labels>,
    /// Ready and not terminating.
    healthy: i32,
    /// Pods per controller uid; the empty uid counts pods without a controller.
    pods: OrdMap<Arc<str>, i32>,
}

impl Sums {
    fn count(&mut self, pod: &PodRecord, one: i32) {
        if pod.status.finished {
            return;
        }
        self.healthy += one * i32::from(pod.status.ready && pod.deleted.is_none());
        let manager = controller(pod.template.owners()).map_or("", |owner| owner.uid.as_str());
        let count = self.pods.get(manager).copied().unwrap_or(0) + one;
        if count == 0 {
            self.pods.remove(manager);
        } else {
            self.pods.insert(manager.into(), count);
        }
    }
}

impl Budgets {
    /// Updates the counts after an object was created, changed or removed. `records` already has the change.
    pub(crate) fn exchange(
        &mut self,
        records: &OrdMap<ObjectKey, Record>,
        key: &ObjectKey,
        old: Option<&Record>,
        new: Option<&Record>,
    ) {
        match key.kind {
            Kind::Pod if !self.sums.is_empty() => {
                self.pod(key, old.and_then(Record::pod), new.and_then(Record::pod));
            }
            Kind::PodDisruptionBudget => self.budget(records, key, new),
            _ => {}
        }
    }

    fn pod(&mut self, key: &ObjectKey, old: Option<&Arc<PodRecord>>, new: Option<&Arc<PodRecord>>) {
        if let (Some(old), Some(new)) = (old, new)
            && Arc::ptr_eq(&old.template, &new.template)
            && old.deleted.is_some() == new.deleted.is_some()
            && old.status.ready == new.status.ready
            && old.status.finished == new.status.finished
        {
            return;
        }
        for (pod, one) in old
            .map(|pod| (pod, -1))
            .into_iter()
            .chain(new.map(|pod| (pod, 1)))
        {
            let meant: Vec<ObjectKey> = self.of(key, pod).cloned().collect();
            for budget in meant {
                if let Some(sums) = self.sums.get_mut(&budget) {
                    sums.count(pod, one);
                }
            }
        }
    }

    fn budget(&mut self, records: &OrdMap<ObjectKey, Record>, key: &ObjectKey, new: Option<&Record>) {
        let spec = new.and_then(|record| record.typed::<PodDisruptionBudget>()?.spec.as_ref());
        // A budget without a selector selects no pod.
        let selector = spec.and_then(|spec| Labels::from_selector(spec.selector.as_ref()?).ok());
        let Some(selector) = selector else {
            self.sums.remove(key);
            return;
        };
        if self
            .sums
            .get(key)
            .is_some_and(|there| *there.selector == selector)
        {
            return;
        }
        let mut sums = Sums {
            selector: Arc::new(selector),
            healthy: 0,
            pods: OrdMap::new(),
        };
        let pods = records
            .range(ObjectKey::new(Kind::Pod, key.namespace(), "")..)
            .take_while(|(pod, _)| pod.kind == Kind::Pod && pod.namespace() == key.namespace());
        // Pods of one template are adjacent and usually have the same labels, so the last result is reused.
        let mut last = None;
        for (pod_key, pod) in pods.filter_map(|(key, record)| Some((key, record.pod()?))) {
            let template = Arc::as_ptr(&pod.template);
            let is_meant = match last {
                Some((same, is_meant)) if same == template && !pod.is_one_of_many() => is_meant,
                _ => sums.selector.matches(&pod.labels(pod_key)),
            };
            last = Some((template, is_meant));
            if is_meant {
                sums.count(pod, 1);
            }
        }
        self.sums.insert(key.clone(), sums);
    }

    /// The budgets that select a pod.
    fn of<'a>(&'a self, key: &'a ObjectKey, pod: &'a PodRecord) -> impl Iterator<Item = &'a ObjectKey> {
        let labels = pod.labels(key);
        let near = self
            .sums
            .range(ObjectKey::new(Kind::PodDisruptionBudget, key.namespace(), "")..)
            .take_while(|(budget, _)| budget.namespace() == key.namespace());
        near.filter(move |(_, sums)| sums.selector.matches(&labels))
            .map(|(budget, _)| budget)
    }
}

/// The current counts of a budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// Pods that are ready and not terminating.
    pub healthy: i32,
    /// The minimum number of healthy pods.
    pub desired: i32,
    /// The number of pods that the budget refers to.
    pub expected: i32,
    /// The desired replicas of the pods' controllers.
    pub replicas: i32,
}

impl Standing {
    /// Returns how many ready pods may be evicted now.
    pub fn allowed(self) -> i32 {
        self.healthy.saturating_sub(self.desired).max(0)
    }

    /// Whether the budget allows no eviction even when all pods are ready.
    pub fn is_never_met(self) -> bool {
        self.desired >= self.replicas
    }
}

/// The reason why a pod cannot be evicted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    /// The budget that blocks the eviction.
    pub budget: Key,
    /// The explanation, which names the budget's field.
    pub reason: String,
    /// Waiting cannot help unless the budget or the replicas change.
    pub never: bool,
}

impl std::fmt::Display for Kept {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = Kind::PodDisruptionBudget.singular();
        write!(
            f,
            "{kind}/{} blocks the eviction: {}",
            self.budget.name, self.reason
        )
    }
}

impl State {
    /// Returns the current counts of a stored budget.
    pub fn standing(&self, budget: &PodDisruptionBudget) -> Standing {
        let (Some(meta), Some(spec)) = (&budget.metadata, &budget.spec) else {
            return Standing::default();
        };
        let key = ObjectKey::new(Kind::PodDisruptionBudget, &meta.namespace, &meta.name);
        let Some(sums) = self.indices.budgets.sums.get(&key) else {
            return Standing::default();
        };
        let there = sums
            .pods
            .values()
            .fold(0_i32, |sum, one| sum.saturating_add(*one));
        let replicas = self.replicas_of(&sums.pods);
        let (expected, desired) = match (&spec.max_unavailable, &spec.min_available) {
            (Some(most), _) => (
                replicas,
                replicas.saturating_sub(share(Some(most), replicas, true)),
            ),
            (None, Some(least)) => match least.value {
                Some(Value::Number(least)) => (there, least),
                _ => (replicas, share(Some(least), replicas, true)),
            },
            (None, None) => (there, there), // validation rejects this
        };
        Standing {
            healthy: sums.healthy,
            desired: desired.max(0),
            expected,
            replicas,
        }
    }

    /// Returns the desired replicas of these controllers. A controller without replicas counts with its current pods.
    ///
    /// Kubernetes instead allows no eviction if a percentage refers to the pods of a Job or to pods without a controller.
    fn replicas_of(&self, pods: &OrdMap<Arc<str>, i32>) -> i32 {
        let by_uid = |uid: &str| self.records.get(self.by_uid.get(uid)?);
        // Keyed by uid, because several ReplicaSets belong to one Deployment.
        let mut all: BTreeMap<&str, i32> = BTreeMap::new();
        for (uid, count) in pods {
            let manager = by_uid(uid);
            let above = manager.and_then(|manager| by_uid(&controller(manager.owners())?.uid));
            let mut sized = above.into_iter().chain(manager);
            match sized.find_map(|record| Some((record.uid(), record.replicas()?))) {
                Some((uid, replicas)) => {
                    all.insert(uid, replicas.max(0));
                }
                None => *all.entry(uid.as_ref()).or_default() += count,
            }
        }
        all.into_values().fold(0, i32::saturating_add)
    }

    /// Returns why a pod cannot be evicted now; `None` if it can be or does not exist. A budget that blocks permanently is reported first.
    pub fn kept(&self, pod: &Key) -> Option<Kept> {
        let key = ObjectKey::from_proto(pod)?;
        self.kept_pod(&key, self.records.get(&key)?.pod()?)
    }

    pub(crate) fn kept_pod(&self, key: &ObjectKey, pod: &PodRecord) -> Option<Kept> {
        let budgets = &self.indices.budgets;
        // A terminating, finished or pending pod serves no client.
        let is_idle = pod.deleted.is_some() || pod.status.finished || !pod.bound();
        if budgets.sums.is_empty() || is_idle || pod.status.decoded().phase == "Pending" {
            return None;
        }
        let kept = budgets.of(key, pod).filter_map(|budget| {
            let budget = self.records.get(budget)?.typed::<PodDisruptionBudget>()?;
            self.refusal(budget, pod.status.ready)
        });
        kept.max_by_key(|kept| kept.never)
    }

    /// Returns, for pods that would be evicted together in this order, whether a budget blocks each.
    pub fn kept_of(&self, pods: &[(&ObjectKey, &Arc<PodRecord>)]) -> Vec<bool> {
        let budgets = &self.indices.budgets;
        if budgets.sums.is_empty() {
            return vec![false; pods.len()];
        }
        let mut left: BTreeMap<&ObjectKey, i32> = BTreeMap::new();
        let kept = pods.iter().map(|(key, pod)| {
            if !pod.status.ready {
                return self.kept_pod(key, pod).is_some();
            }
            let meant: Vec<&ObjectKey> = budgets.of(key, pod).collect();
            let allowed = |budget: &ObjectKey| {
                let budget = self.records.get(budget).and_then(|record| record.typed());
                budget.map_or(0, |budget| self.standing(budget).allowed())
            };
            let mut is_kept = false;
            for budget in &meant {
                is_kept |= *left.entry(budget).or_insert_with(|| allowed(budget)) <= 0;
            }
            if is_kept {
                return true;
            }
            for budget in meant {
                *left.entry(budget).or_default() -= 1;
            }
            false
        });
        kept.collect()
    }

    /// Returns why a stored budget allows no eviction of a ready pod now; `None` if it allows one.
    pub fn refuses(&self, budget: &PodDisruptionBudget) -> Option<Kept> {
        self.refusal(budget, true)
    }

    fn refusal(&self, budget: &PodDisruptionBudget, is_ready: bool) -> Option<Kept> {
        let (meta, spec) = (budget.metadata.as_ref()?, budget.spec.as_ref()?);
        let standing = self.standing(budget);
        let goes = match is_ready {
            true => standing.allowed() > 0,
            // Evicting an unready pod does not reduce the healthy count. Unlike here, Kubernetes blocks it if no pod has to be healthy.
            false => {
                standing.healthy >= standing.desired || spec.unhealthy_pod_eviction_policy == ALWAYS_ALLOW
            }
        };
        (!goes).then(|| Kept {
            budget: object::key_of(Kind::PodDisruptionBudget, &meta.namespace, &meta.name),
            reason: reason(spec, standing, is_ready),
            never: standing.is_never_met(),
        })
    }
}

fn reason(spec: &PodDisruptionBudgetSpec, standing: Standing, is_ready: bool) -> String {
    let field = match &spec.max_unavailable {
        Some(most) => format!("maxUnavailable: {}", shown(Some(most))),
        None => format!("minAvailable: {}", shown(spec.min_available.as_ref())),
    };
    let Standing {
        healthy,
        desired,
        replicas,
        ..
    } = standing;
    let mut text = format!("{healthy} of {replicas} pods are ready, and {desired} have to be ({field})");
    if standing.is_never_met() {
        text.push_str(", so it never allows an eviction");
    }
    if !is_ready {
        text.push_str(
            "; the pod is not ready itself: unhealthyPodEvictionPolicy: AlwaysAllow allows evicting such pods",
        );
    }
    text
}

/// Whether budgets read the desired replicas from objects of this kind.
pub fn is_counted_by(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Deployment
            | Kind::ReplicaSet
            | Kind::StatefulSet
            | Kind::DaemonSet
            | Kind::ReplicationController
    )
}
