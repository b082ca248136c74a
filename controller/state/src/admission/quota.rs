//! ResourceQuota: the total usage of a namespace, updated with each change. Checking a write reads only a few sums, and `status.used`
//! changes in the same command (`apply/quota.rs`). A namespace without quotas has no overhead.

mod usage;

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use model::kinds::resource_quota::{QuotaResource, scopes};
use model::quantity::{self, Amount};
use model::{Kind, object};
use proto::v1::{
    ObjectMeta, PodSpec, PodTemplateSpec, Quantity, ResourceQuota, ResourceQuotaSpec, ResourceQuotaStatus,
    ScopedResourceSelectorRequirement,
};

use crate::key::ObjectKey;
use crate::record::Record;
use crate::store::State;

/// The usage of all quotas. A clone shares all data with the original.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Quotas {
    sums: OrdMap<ObjectKey, QuotaUsage>,
    /// The keys of all LimitRanges, so that a cluster without any skips the lookup.
    pub(crate) limit_ranges: OrdSet<ObjectKey>,
}

/// The usage of one quota.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct QuotaUsage {
    rule: Arc<ParsedQuota>,
    /// The usage in thousandths, one value for each entry of `spec.hard`.
    used: Arc<Vec<i128>>,
}

/// The parsed spec of a quota.
#[derive(Debug, PartialEq)]
struct ParsedQuota {
    limits: Vec<HardLimit>,
    scopes: Vec<ScopedResourceSelectorRequirement>,
}

/// One entry of `spec.hard`.
#[derive(Debug, PartialEq)]
struct HardLimit {
    name: String,
    measure: QuotaResource,
    /// In thousandths.
    hard: i128,
}

impl ParsedQuota {
    /// Parses a quota's spec. Validation has accepted it; an unparsable entry is skipped.
    fn parse(spec: &ResourceQuotaSpec) -> ParsedQuota {
        let lines = spec.hard.iter().filter_map(|(name, hard)| {
            Some(HardLimit {
                name: name.clone(),
                measure: QuotaResource::parse(name).ok()?,
                hard: to_thousandths(hard),
            })
        });
        ParsedQuota {
            limits: lines.collect(),
            scopes: scopes(spec),
        }
    }

    /// Returns an object's usage, one value for each hard limit.
    fn usage_of(&self, key: &ObjectKey, record: &Record) -> Vec<i128> {
        let is_in_scope = match record {
            Record::Pod(pod) => pod
                .template
                .spec()
                .is_some_and(|spec| usage::matches_scopes(&self.scopes, spec)),
            Record::Whole(_) => self
                .scopes
                .iter()
                .all(|scope| usage::matches_claim_scope(scope, record)),
        };
        let takes = |line: &HardLimit| {
            if is_in_scope {
                usage::for_record(&line.measure, key, record)
            } else {
                0
            }
        };
        self.limits.iter().map(takes).collect()
    }

    /// Returns the usage of a pod that is about to be created.
    fn usage_of_new_pod(&self, spec: &PodSpec) -> Vec<i128> {
        let is_in_scope = usage::matches_scopes(&self.scopes, spec);
        let takes = |line: &HardLimit| {
            if is_in_scope {
                usage::for_new_pod(&line.measure, spec)
            } else {
                0
            }
        };
        self.limits.iter().map(takes).collect()
    }
}

/// A hard limit that is exceeded.
pub(crate) struct Excess<'a> {
    line: &'a HardLimit,
    /// The usage before the write.
    used: i128,
    wanted: i128,
}

impl Excess<'_> {
    /// Returns the message in Kubernetes' wording, which clients match, plus the remaining amounts.
    fn message_with_usage(excesses: &[Excess], quota: &str) -> String {
        format!(
            "{}, used: {}, left: {}",
            Excess::message(excesses, quota),
            Excess::format_amounts(excesses, |one| one.used),
            Excess::format_amounts(excesses, |one| (one.line.hard - one.used).max(0)),
        )
    }

    /// Returns the message without the current usage, so that a condition with it is written only once.
    fn message(excesses: &[Excess], quota: &str) -> String {
        format!(
            "exceeded quota: {quota}, requested: {}, limited: {}",
            Excess::format_amounts(excesses, |one| one.wanted),
            Excess::format_amounts(excesses, |one| one.line.hard),
        )
    }

    fn format_amounts(excesses: &[Excess], amount: fn(&Excess) -> i128) -> String {
        let each = excesses.iter().map(|one| {
            let shown = to_quantity(&one.line.measure, amount(one));
            format!("{}={}", one.line.name, shown.text)
        });
        each.collect::<Vec<_>>().join(",")
    }
}

impl Quotas {
    /// Updates the usage after an object was created, changed or removed. `records` already has the change.
    pub(crate) fn update(
        &mut self,
        records: &OrdMap<ObjectKey, Record>,
        key: &ObjectKey,
        old: Option<&Record>,
        new: Option<&Record>,
    ) {
        if key.kind == Kind::LimitRange {
            match new {
                Some(_) => drop(self.limit_ranges.insert(key.clone())),
                None => drop(self.limit_ranges.remove(key)),
            }
        }
        if self.has_any(key.namespace()) && !usage::is_unchanged(key.kind, old, new) {
            self.update_usage(key, old, new);
        }
        if key.kind == Kind::ResourceQuota {
            self.update_quota(records, key, new);
        }
    }

    /// Whether a namespace has quotas.
    pub(crate) fn has_any(&self, namespace: &str) -> bool {
        !self.sums.is_empty() && !namespace.is_empty() && self.in_namespace(namespace).next().is_some()
    }

    fn in_namespace<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a QuotaUsage)> {
        let near = self
            .sums
            .range(ObjectKey::new(Kind::ResourceQuota, namespace, "")..);
        near.take_while(move |(key, _)| key.namespace() == namespace)
    }

    fn update_usage(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        let quotas: Vec<ObjectKey> = self
            .in_namespace(key.namespace())
            .map(|(quota, _)| quota.clone())
            .collect();
        for quota in quotas {
            let Some(sums) = self.sums.get(&quota) else {
                continue;
            };
            let rule = sums.rule.clone();
            let taken = |record: Option<&Record>| record.map(|record| rule.usage_of(key, record));
            let (old, new) = (taken(old), taken(new));
            if old == new || old.iter().chain(&new).flatten().all(|one| *one == 0) {
                continue;
            }
            let Some(sums) = self.sums.get_mut(&quota) else {
                continue;
            };
            for (index, used) in Arc::make_mut(&mut sums.used).iter_mut().enumerate() {
                let amount = |taken: &Option<Vec<i128>>| taken.as_ref().map_or(0, |taken| taken[index]);
                *used += amount(&new) - amount(&old);
            }
        }
    }

    /// Updates the index after a quota was created, changed or removed.
    fn update_quota(&mut self, records: &OrdMap<ObjectKey, Record>, key: &ObjectKey, new: Option<&Record>) {
        let spec = new.and_then(|record| record.typed::<ResourceQuota>()?.spec.as_ref());
        let Some(rule) = spec.map(ParsedQuota::parse) else {
            self.sums.remove(key);
            return;
        };
        if self.sums.get(key).is_some_and(|there| *there.rule == rule) {
            return;
        }
        let mut used = vec![0; rule.limits.len()];
        for kind in Kind::ALL.into_iter().filter(|kind| kind.namespaced()) {
            let objects = records
                .range(ObjectKey::new(kind, key.namespace(), "")..)
                .take_while(|(other, _)| other.kind == kind && other.namespace() == key.namespace());
            for (other, record) in objects {
                for (sum, taken) in used.iter_mut().zip(rule.usage_of(other, record)) {
                    *sum += taken;
                }
            }
        }
        let (rule, used) = (Arc::new(rule), Arc::new(used));
        self.sums.insert(key.clone(), QuotaUsage { rule, used });
    }
}

impl QuotaUsage {
    /// Returns the quota's status.
    fn status(&self) -> ResourceQuotaStatus {
        let lines = || self.rule.limits.iter().zip(self.used.iter());
        let shown = |line: &HardLimit, amount| (line.name.clone(), to_quantity(&line.measure, amount));
        ResourceQuotaStatus {
            hard: lines().map(|(line, _)| shown(line, line.hard)).collect(),
            used: lines().map(|(line, used)| shown(line, *used)).collect(),
        }
    }

    /// Returns the hard limits whose usage exceeds them and has grown since `before`.
    fn excesses(&self, before: &[i128]) -> Vec<Excess<'_>> {
        let lines = self.rule.limits.iter().zip(self.used.iter().zip(before));
        let grown = lines.filter(|(line, (used, before))| **used > line.hard && used > before);
        grown
            .map(|(line, (used, before))| Excess {
                line,
                used: *before,
                wanted: used - before,
            })
            .collect()
    }
}

/// How many pods of a template may be created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// The number of allowed pods.
    pub pods: usize,
    /// The reason why fewer than requested are allowed.
    pub reason: Option<String>,
    /// The same reason, with the current usage.
    reason_with_usage: Option<String>,
}

impl State {
    /// Whether the cluster has any quota.
    pub(crate) fn has_quotas(&self) -> bool {
        !self.indices.quotas.sums.is_empty()
    }

    /// Returns the quotas whose stored status is outdated, each with its new status; for some namespaces or for all.
    pub(crate) fn outdated_quota_statuses(
        &self,
        namespaces: Option<&[&str]>,
    ) -> Vec<(ObjectKey, ResourceQuotaStatus)> {
        let quotas = &self.indices.quotas;
        let keys: Vec<(&ObjectKey, &QuotaUsage)> = match namespaces {
            None => quotas.sums.iter().collect(),
            Some(namespaces) => namespaces
                .iter()
                .flat_map(|namespace| quotas.in_namespace(namespace))
                .collect(),
        };
        let behind = keys.into_iter().filter_map(|(key, sums)| {
            let status = sums.status();
            let there = self.records.get(key)?.typed::<ResourceQuota>()?;
            (there.status.as_ref() != Some(&status)).then(|| (key.clone(), status))
        });
        behind.collect()
    }

    /// Returns the error if writes since the last status update exceed a quota.
    pub(crate) fn quota_exceeded_error(&self, key: &ObjectKey) -> Option<String> {
        let sums = self.indices.quotas.sums.get(key)?;
        let stored_usage = self.records.get(key)?.typed::<ResourceQuota>()?.status.as_ref();
        let stored_usage = |line: &HardLimit| {
            stored_usage
                .and_then(|status| status.used.get(&line.name))
                .map(to_thousandths)
        };
        // A hard limit without a stored usage was just added, and rejects nothing.
        let lines = sums.rule.limits.iter().zip(sums.used.iter());
        let before: Vec<i128> = lines
            .map(|(line, used)| stored_usage(line).unwrap_or(*used))
            .collect();
        let excesses = sums.excesses(&before);
        (!excesses.is_empty()).then(|| Excess::message_with_usage(&excesses, key.name()))
    }

    /// Whether a change of an object increases a usage that exceeds the quota.
    pub(crate) fn increases_exceeded_usage(
        &self,
        quota: &ObjectKey,
        key: &ObjectKey,
        old: Option<&Record>,
        new: Option<&Record>,
    ) -> bool {
        let Some(sums) = self.indices.quotas.sums.get(quota) else {
            return false;
        };
        let taken = |record: Option<&Record>| record.map(|record| sums.rule.usage_of(key, record));
        let (old, new) = (taken(old), taken(new));
        sums.rule
            .limits
            .iter()
            .zip(sums.used.iter())
            .enumerate()
            .any(|(index, (line, used))| {
                let amount = |taken: &Option<Vec<i128>>| taken.as_ref().map_or(0, |taken| taken[index]);
                *used > line.hard && amount(&new) > amount(&old)
            })
    }

    /// Returns the error if a container omits the CPU or memory that a quota counts (Kubernetes, pkg/quota/v1/evaluator/core, `Constraints`).
    pub fn missing_resources_error(&self, namespace: &str, spec: &PodSpec) -> Option<String> {
        for (key, sums) in self.indices.quotas.in_namespace(namespace) {
            if !usage::matches_scopes(&sums.rule.scopes, spec) {
                continue;
            }
            let lines = sums.rule.limits.iter();
            let missing = lines.filter_map(|line| usage::missing_resources(&line.name, &line.measure, spec));
            let missing: Vec<String> = missing.collect();
            if !missing.is_empty() {
                return Some(format!(
                    "failed quota: {}: must specify {} (or set defaults with a LimitRange)",
                    key.name(),
                    missing.join("; ")
                ));
            }
        }
        None
    }

    /// Applies the priority, the RuntimeClass, the token volume and the LimitRange defaults to a new pod. Returns the reason if the pod is
    /// not allowed.
    pub(crate) fn admit_pod(
        &self,
        namespace: &str,
        meta: &mut ObjectMeta,
        spec: &mut PodSpec,
    ) -> Result<(), String> {
        self.set_priority(spec)?;
        self.apply_runtime_class(spec)?;
        self.add_token_volume(namespace, spec);
        self.apply_limit_ranges(namespace, meta, spec)?;
        match self.indices.quotas.has_any(namespace) {
            true => self.missing_resources_error(namespace, spec).map_or(Ok(()), Err),
            false => Ok(()),
        }
    }

    /// Returns how many pods of a template the quotas allow.
    pub fn pod_allowance(&self, namespace: &str, template: &PodTemplateSpec, wanted: usize) -> Allowance {
        let all = Allowance {
            pods: wanted,
            reason: None,
            reason_with_usage: None,
        };
        let quotas = &self.indices.quotas;
        if wanted == 0 || (quotas.limit_ranges.is_empty() && !quotas.has_any(namespace)) {
            return all;
        }
        let mut meta = template.metadata.clone().unwrap_or_default();
        let mut spec = template.spec.clone().unwrap_or_default();
        if let Err(why) = self.admit_pod(namespace, &mut meta, &mut spec) {
            return Allowance {
                pods: 0,
                reason_with_usage: Some(why.clone()),
                reason: Some(why),
            };
        }
        let mut least = all;
        for (key, sums) in quotas.in_namespace(namespace) {
            let takes = sums.rule.usage_of_new_pod(&spec);
            let lines = || sums.rule.limits.iter().zip(sums.used.iter().zip(&takes));
            let remaining = lines()
                .filter(|(_, (_, one))| **one > 0)
                .map(|(line, (used, one))| {
                    usize::try_from((line.hard - used).max(0) / one).unwrap_or(usize::MAX)
                });
            let remaining = remaining.min().unwrap_or(usize::MAX);
            if remaining >= least.pods {
                continue;
            }
            let count = i128::try_from(remaining + 1).unwrap_or(i128::MAX);
            let excesses =
                lines().filter(|(line, (used, one))| **one > 0 && *used + *one * count > line.hard);
            let excesses = excesses.map(|(line, (used, one))| Excess {
                line,
                used: *used,
                wanted: *one,
            });
            let excesses: Vec<Excess> = excesses.collect();
            least = Allowance {
                pods: remaining,
                reason: Some(Excess::message(&excesses, key.name())),
                reason_with_usage: Some(Excess::message_with_usage(&excesses, key.name())),
            };
        }
        least
    }

    /// The reason why Pod Security, a LimitRange or a quota rejects the next pod of a workload.
    pub fn pod_creation_blocker(&self, workload: &proto::v1::Object) -> Option<String> {
        let mut workload = workload.clone();
        let namespace = object::meta(&workload).namespace.clone();
        let template = object::workload_mut(&mut workload)?.template.clone()?;
        let violation = self.pod_security_error(&namespace, &object::meta(&workload).name, &template);
        violation.or_else(|| self.pod_allowance(&namespace, &template, 1).reason_with_usage)
    }
}

/// Converts a quantity to thousandths.
fn to_thousandths(amount: &Quantity) -> i128 {
    quantity::from_proto(amount).map_or(0, |amount| i128::from(amount.cpu_millis()))
}

/// Converts thousandths to a quantity.
fn to_quantity(measure: &QuotaResource, amount: i128) -> Quantity {
    let amount = Amount::from_millis(i64::try_from(amount).unwrap_or(i64::MAX));
    match measure.is_bytes() {
        true => amount.to_binary(),
        false => amount.to_decimal(),
    }
}
