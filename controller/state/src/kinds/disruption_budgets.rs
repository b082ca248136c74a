//! PodDisruptionBudgets: whether a pod may be evicted.
//!
//! Each budget's counts are updated as its pods change, so the cost of an eviction does not depend on the number of pods. Raft's apply
//! decides evictions one by one, so concurrent evictions never violate a budget (`apply/evict.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use model::kinds::pod_disruption_budget::format_int_or_percent;
use model::selector::Labels;
use model::{Kind, object};
use proto::Timestamp;
use proto::state::v1::Key;
use proto::v1::int_or_string::Value;
use proto::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};

use crate::fields::int_or_percent::resolve_count;
use crate::key::ObjectKey;
use crate::record::{PodRecord, Record, controller_ref, millis};
use crate::store::State;

/// The policy that always allows evicting unready pods.
const ALWAYS_ALLOW: &str = "AlwaysAllow";
/// How long a pod in `status.disruptedPods` counts as unhealthy (Kubernetes, pkg/controller/disruption, `DeletionTimeout`).
pub const DISRUPTION_TIMEOUT_MS: i64 = 120_000;

/// The pod counts of all budgets. A clone shares all data with the original.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Budgets {
    sums: OrdMap<ObjectKey, BudgetCounts>,
}

/// The counts of the unfinished pods that one budget selects.
#[derive(Clone, Debug, PartialEq)]
struct BudgetCounts {
    selector: Arc<Labels>,
    /// Ready and not terminating.
    healthy: i32,
    /// Pods per controller uid; the empty uid counts pods without a controller.
    pods: OrdMap<Arc<str>, i32>,
}

impl BudgetCounts {
    fn count(&mut self, pod: &PodRecord, one: i32) {
        if pod.status.finished {
            return;
        }
        self.healthy += one * i32::from(pod.status.ready && pod.deleted.is_none());
        let manager = controller_ref(pod.template.owners()).map_or("", |owner| owner.uid.as_str());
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
    pub(crate) fn update(
        &mut self,
        records: &OrdMap<ObjectKey, Record>,
        key: &ObjectKey,
        old: Option<&Record>,
        new: Option<&Record>,
    ) {
        match key.kind {
            Kind::Pod if !self.sums.is_empty() => {
                self.update_pod(key, old.and_then(Record::pod), new.and_then(Record::pod));
            }
            Kind::PodDisruptionBudget => self.update_budget(records, key, new),
            _ => {}
        }
    }

    fn update_pod(&mut self, key: &ObjectKey, old: Option<&Arc<PodRecord>>, new: Option<&Arc<PodRecord>>) {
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
            let selecting_budgets: Vec<ObjectKey> = self.budgets_for_pod(key, pod).cloned().collect();
            for budget in selecting_budgets {
                if let Some(sums) = self.sums.get_mut(&budget) {
                    sums.count(pod, one);
                }
            }
        }
    }

    fn update_budget(&mut self, records: &OrdMap<ObjectKey, Record>, key: &ObjectKey, new: Option<&Record>) {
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
        let mut sums = BudgetCounts {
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
            let is_selected = match last {
                Some((same, is_selected)) if same == template && !pod.has_own_identity() => is_selected,
                _ => sums.selector.matches(&pod.labels(pod_key)),
            };
            last = Some((template, is_selected));
            if is_selected {
                sums.count(pod, 1);
            }
        }
        self.sums.insert(key.clone(), sums);
    }

    /// The budgets that select a pod.
    fn budgets_for_pod<'a>(
        &'a self,
        key: &'a ObjectKey,
        pod: &'a PodRecord,
    ) -> impl Iterator<Item = &'a ObjectKey> {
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
pub struct BudgetStatus {
    /// Pods that are ready and not terminating.
    pub healthy: i32,
    /// The minimum number of healthy pods.
    pub desired: i32,
    /// The number of pods that the budget refers to.
    pub expected: i32,
    /// The desired replicas of the pods' controllers.
    pub replicas: i32,
}

impl BudgetStatus {
    /// Returns how many ready pods may be evicted now.
    pub fn disruptions_allowed(self) -> i32 {
        self.healthy.saturating_sub(self.desired).max(0)
    }

    /// Whether the budget allows no eviction even when all pods are ready.
    pub fn always_blocks(self) -> bool {
        self.desired >= self.replicas
    }
}

/// The reason why a pod cannot be evicted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedEviction {
    /// The budget that blocks the eviction.
    pub budget: Key,
    /// The explanation, which names the budget's field.
    pub message: String,
    /// Waiting cannot help unless the budget or the replicas change.
    pub is_permanent: bool,
}

impl std::fmt::Display for BlockedEviction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = Kind::PodDisruptionBudget.singular();
        write!(
            f,
            "{kind}/{} blocks the eviction: {}",
            self.budget.name, self.message
        )
    }
}

impl State {
    /// Returns the current counts of a stored budget.
    pub fn budget_status(&self, budget: &PodDisruptionBudget) -> BudgetStatus {
        let (Some(meta), Some(spec)) = (&budget.metadata, &budget.spec) else {
            return BudgetStatus::default();
        };
        let key = ObjectKey::new(Kind::PodDisruptionBudget, &meta.namespace, &meta.name);
        let Some(sums) = self.indices.budgets.sums.get(&key) else {
            return BudgetStatus::default();
        };
        let there = sums
            .pods
            .values()
            .fold(0_i32, |sum, one| sum.saturating_add(*one));
        let replicas = self.replicas_of(&sums.pods);
        let (expected, desired) = match (&spec.max_unavailable, &spec.min_available) {
            (Some(most), _) => (
                replicas,
                replicas.saturating_sub(resolve_count(Some(most), replicas, true)),
            ),
            (None, Some(least)) => match least.value {
                Some(Value::Number(least)) => (there, least),
                _ => (replicas, resolve_count(Some(least), replicas, true)),
            },
            // Kubernetes allows no disruption, because it expects no pods (pkg/controller/disruption, `updatePdbStatus`).
            (None, None) => (there, there.max(replicas)),
        };
        let announced = budget
            .status
            .iter()
            .flat_map(|status| status.disrupted_pods.keys());
        let announced = announced
            .filter_map(|name| self.disrupted_pod(budget, name))
            .filter(|(key, pod)| pod.status.ready && sums.selector.matches(&pod.labels(key)));
        BudgetStatus {
            healthy: sums
                .healthy
                .saturating_sub(i32::try_from(announced.count()).unwrap_or(i32::MAX)),
            desired: desired.max(0),
            expected,
            replicas,
        }
    }

    /// Returns the entries of `status.disruptedPods` whose pods are still expected to be deleted. `now`: milliseconds since 1970.
    pub fn pending_disruptions(&self, budget: &PodDisruptionBudget, now: i64) -> BTreeMap<String, Timestamp> {
        let all = budget.status.iter().flat_map(|status| &status.disrupted_pods);
        let pending = all.filter(|(name, time)| {
            let is_recent = millis(Some(*time)).abs_diff(now) < DISRUPTION_TIMEOUT_MS.unsigned_abs();
            is_recent && self.disrupted_pod(budget, name).is_some()
        });
        pending.map(|(name, time)| (name.clone(), *time)).collect()
    }

    /// Returns the active pod of this name in a budget's namespace.
    fn disrupted_pod(&self, budget: &PodDisruptionBudget, name: &str) -> Option<(ObjectKey, &PodRecord)> {
        let key = ObjectKey::new(Kind::Pod, &budget.metadata.as_ref()?.namespace, name);
        let pod = self.records.get(&key)?.pod()?.as_ref();
        pod.is_active().then_some((key, pod))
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
            let above = manager.and_then(|manager| by_uid(&controller_ref(manager.owners())?.uid));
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
    pub fn eviction_blocker(&self, pod: &Key) -> Option<BlockedEviction> {
        let key = ObjectKey::from_proto(pod)?;
        self.pod_eviction_blocker(&key, self.records.get(&key)?.pod()?)
    }

    pub(crate) fn pod_eviction_blocker(&self, key: &ObjectKey, pod: &PodRecord) -> Option<BlockedEviction> {
        let budgets = &self.indices.budgets;
        // A terminating, finished or pending pod serves no client.
        let is_idle = pod.deleted.is_some() || pod.status.finished || !pod.is_bound();
        if budgets.sums.is_empty() || is_idle || pod.status.decoded().phase == "Pending" {
            return None;
        }
        let kept = budgets.budgets_for_pod(key, pod).filter_map(|budget| {
            let budget = self.records.get(budget)?.typed::<PodDisruptionBudget>()?;
            self.check_budget(budget, pod.status.ready)
        });
        kept.max_by_key(|kept| kept.is_permanent)
    }

    /// Returns, for pods that would be evicted together in this order, whether a budget blocks each.
    pub fn blocked_evictions(&self, pods: &[(&ObjectKey, &Arc<PodRecord>)]) -> Vec<bool> {
        let budgets = &self.indices.budgets;
        if budgets.sums.is_empty() {
            return vec![false; pods.len()];
        }
        let mut left: BTreeMap<&ObjectKey, i32> = BTreeMap::new();
        let kept = pods.iter().map(|(key, pod)| {
            if !pod.status.ready {
                return self.pod_eviction_blocker(key, pod).is_some();
            }
            let selecting_budgets: Vec<&ObjectKey> = budgets.budgets_for_pod(key, pod).collect();
            let allowed = |budget: &ObjectKey| {
                let budget = self.records.get(budget).and_then(|record| record.typed());
                budget.map_or(0, |budget| self.budget_status(budget).disruptions_allowed())
            };
            let mut is_kept = false;
            for budget in &selecting_budgets {
                is_kept |= *left.entry(budget).or_insert_with(|| allowed(budget)) <= 0;
            }
            if is_kept {
                return true;
            }
            for budget in selecting_budgets {
                *left.entry(budget).or_default() -= 1;
            }
            false
        });
        kept.collect()
    }

    /// Returns why a stored budget allows no eviction of a ready pod now; `None` if it allows one.
    pub fn budget_blocker(&self, budget: &PodDisruptionBudget) -> Option<BlockedEviction> {
        self.check_budget(budget, true)
    }

    fn check_budget(&self, budget: &PodDisruptionBudget, is_ready: bool) -> Option<BlockedEviction> {
        let (meta, spec) = (budget.metadata.as_ref()?, budget.spec.as_ref()?);
        let standing = self.budget_status(budget);
        let is_allowed = match is_ready {
            true => standing.disruptions_allowed() > 0,
            // Evicting an unready pod does not reduce the healthy count. If no pod has to be healthy, Bulkhead allows the eviction, whereas
            // Kubernetes blocks it.
            false => {
                standing.healthy >= standing.desired || spec.unhealthy_pod_eviction_policy == ALWAYS_ALLOW
            }
        };
        (!is_allowed).then(|| BlockedEviction {
            budget: object::make_key(Kind::PodDisruptionBudget, &meta.namespace, &meta.name),
            message: blocked_message(spec, standing, is_ready),
            is_permanent: standing.always_blocks(),
        })
    }
}

fn blocked_message(spec: &PodDisruptionBudgetSpec, standing: BudgetStatus, is_ready: bool) -> String {
    let field = match (&spec.max_unavailable, &spec.min_available) {
        (Some(most), _) => format!("maxUnavailable: {}", format_int_or_percent(Some(most))),
        (None, Some(least)) => format!("minAvailable: {}", format_int_or_percent(Some(least))),
        (None, None) => "neither minAvailable nor maxUnavailable is set".to_owned(),
    };
    let BudgetStatus {
        healthy,
        desired,
        replicas,
        ..
    } = standing;
    let mut text = format!("{healthy} of {replicas} pods are ready, and {desired} have to be ({field})");
    if standing.always_blocks() {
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
pub fn provides_replicas(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Deployment
            | Kind::ReplicaSet
            | Kind::StatefulSet
            | Kind::DaemonSet
            | Kind::ReplicationController
    )
}
