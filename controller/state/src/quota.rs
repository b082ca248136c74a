//! ResourceQuota: how much the objects of a namespace take together, kept as they change. So what a write would take too much of is
//! found by a look at a few sums, and `status.used` is right with the write itself (`apply/quota.rs`). A namespace without quotas pays
//! for none of it.

mod usage;

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use model::kinds::resource_quota::{Measure, scopes};
use model::quantity::{self, Amount};
use model::{Kind, object};
use proto::v1::{
    ObjectMeta, PodSpec, PodTemplateSpec, Quantity, ResourceQuota, ResourceQuotaSpec, ResourceQuotaStatus,
    ScopedResourceSelectorRequirement,
};

use crate::key::ObjectKey;
use crate::record::Record;
use crate::store::State;

/// What the quotas of all namespaces have counted. A clone shares everything with the original.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Quotas {
    sums: OrdMap<ObjectKey, Sums>,
    /// Keys of all LimitRanges: where there is none, nobody looks for one.
    pub(crate) ranges: OrdSet<ObjectKey>,
}

/// What one quota has counted.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Sums {
    rule: Arc<Rule>,
    /// In thousandths, one for each line of the rule.
    used: Arc<Vec<i128>>,
}

/// What a quota counts.
#[derive(Debug, PartialEq)]
struct Rule {
    lines: Vec<Line>,
    scopes: Vec<ScopedResourceSelectorRequirement>,
}

/// One name of `hard`.
#[derive(Debug, PartialEq)]
struct Line {
    name: String,
    measure: Measure,
    /// In thousandths.
    hard: i128,
}

impl Rule {
    /// Validated before it was stored: a line that makes no sense counts nothing.
    fn of(spec: &ResourceQuotaSpec) -> Rule {
        let lines = spec.hard.iter().filter_map(|(name, hard)| {
            Some(Line {
                name: name.clone(),
                measure: Measure::of(name).ok()?,
                hard: thousandths(hard),
            })
        });
        Rule {
            lines: lines.collect(),
            scopes: scopes(spec),
        }
    }

    /// What an object takes, in the order of the lines.
    fn take(&self, key: &ObjectKey, record: &Record) -> Vec<i128> {
        let is_meant = match record {
            Record::Pod(pod) => pod
                .template
                .spec()
                .is_some_and(|spec| usage::is_meant(&self.scopes, spec)),
            Record::Whole(_) => self.scopes.is_empty(),
        };
        let takes = |line: &Line| {
            if is_meant {
                usage::of(&line.measure, key, record)
            } else {
                0
            }
        };
        self.lines.iter().map(takes).collect()
    }

    /// The same of a pod that is to be made.
    fn take_new(&self, spec: &PodSpec) -> Vec<i128> {
        let is_meant = usage::is_meant(&self.scopes, spec);
        let takes = |line: &Line| {
            if is_meant {
                usage::of_new_pod(&line.measure, spec)
            } else {
                0
            }
        };
        self.lines.iter().map(takes).collect()
    }
}

/// A line of which there is more than there may be.
pub(crate) struct Excess<'a> {
    line: &'a Line,
    /// Before the write.
    used: i128,
    wanted: i128,
}

impl Excess<'_> {
    /// In the words by which programs know it from Kubernetes, with what is left.
    fn tell(excesses: &[Excess], quota: &str) -> String {
        format!(
            "{}, used: {}, left: {}",
            Excess::name(excesses, quota),
            Excess::list(excesses, |one| one.used),
            Excess::list(excesses, |one| (one.line.hard - one.used).max(0)),
        )
    }

    /// The same without what changes with each pod: so it is written once, however long it holds.
    fn name(excesses: &[Excess], quota: &str) -> String {
        format!(
            "exceeded quota: {quota}, requested: {}, limited: {}",
            Excess::list(excesses, |one| one.wanted),
            Excess::list(excesses, |one| one.line.hard),
        )
    }

    fn list(excesses: &[Excess], amount: fn(&Excess) -> i128) -> String {
        let each = excesses.iter().map(|one| {
            let shown = show(&one.line.measure, amount(one));
            format!("{}={}", one.line.name, shown.text)
        });
        each.collect::<Vec<_>>().join(",")
    }
}

impl Quotas {
    /// An object came, went or is another one. `records` have it as it is now.
    pub(crate) fn exchange(
        &mut self,
        records: &OrdMap<ObjectKey, Record>,
        key: &ObjectKey,
        old: Option<&Record>,
        new: Option<&Record>,
    ) {
        if key.kind == Kind::LimitRange {
            match new {
                Some(_) => drop(self.ranges.insert(key.clone())),
                None => drop(self.ranges.remove(key)),
            }
        }
        if self.has_any(key.namespace()) && !usage::is_same(key.kind, old, new) {
            self.count(key, old, new);
        }
        if key.kind == Kind::ResourceQuota {
            self.quota(records, key, new);
        }
    }

    /// Whether a namespace has quotas.
    pub(crate) fn has_any(&self, namespace: &str) -> bool {
        !self.sums.is_empty() && !namespace.is_empty() && self.of(namespace).next().is_some()
    }

    fn of<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = (&'a ObjectKey, &'a Sums)> {
        let near = self
            .sums
            .range(ObjectKey::new(Kind::ResourceQuota, namespace, "")..);
        near.take_while(move |(key, _)| key.namespace() == namespace)
    }

    fn count(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        let quotas: Vec<ObjectKey> = self.of(key.namespace()).map(|(quota, _)| quota.clone()).collect();
        for quota in quotas {
            let Some(sums) = self.sums.get(&quota) else {
                continue;
            };
            let rule = sums.rule.clone();
            let taken = |record: Option<&Record>| record.map(|record| rule.take(key, record));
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

    /// A quota is new, another one or gone.
    fn quota(&mut self, records: &OrdMap<ObjectKey, Record>, key: &ObjectKey, new: Option<&Record>) {
        let spec = new.and_then(|record| record.typed::<ResourceQuota>()?.spec.as_ref());
        let Some(rule) = spec.map(Rule::of) else {
            self.sums.remove(key);
            return;
        };
        if self.sums.get(key).is_some_and(|there| *there.rule == rule) {
            return;
        }
        let mut used = vec![0; rule.lines.len()];
        for kind in Kind::ALL.into_iter().filter(|kind| kind.namespaced()) {
            let objects = records
                .range(ObjectKey::new(kind, key.namespace(), "")..)
                .take_while(|(other, _)| other.kind == kind && other.namespace() == key.namespace());
            for (other, record) in objects {
                for (sum, taken) in used.iter_mut().zip(rule.take(other, record)) {
                    *sum += taken;
                }
            }
        }
        let (rule, used) = (Arc::new(rule), Arc::new(used));
        self.sums.insert(key.clone(), Sums { rule, used });
    }
}

impl Sums {
    /// As the object has it.
    fn status(&self) -> ResourceQuotaStatus {
        let lines = || self.rule.lines.iter().zip(self.used.iter());
        let shown = |line: &Line, amount| (line.name.clone(), show(&line.measure, amount));
        ResourceQuotaStatus {
            hard: lines().map(|(line, _)| shown(line, line.hard)).collect(),
            used: lines().map(|(line, used)| shown(line, *used)).collect(),
        }
    }

    /// What there is too much of, and more than there was.
    fn excesses(&self, before: &[i128]) -> Vec<Excess<'_>> {
        let lines = self.rule.lines.iter().zip(self.used.iter().zip(before));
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

/// How many pods of a template can be made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Allowance {
    pub(crate) pods: usize,
    /// Why not as many as were asked for.
    pub(crate) why: Option<String>,
    /// The same, with what is taken now.
    now: Option<String>,
}

impl State {
    /// Whether there is any.
    pub(crate) fn has_quotas(&self) -> bool {
        !self.indices.quotas.sums.is_empty()
    }

    /// Quotas whose objects do not say yet what is taken, each with its status as it is to be; of some namespaces, or of all.
    pub(crate) fn quotas_behind(&self, namespaces: Option<&[&str]>) -> Vec<(ObjectKey, ResourceQuotaStatus)> {
        let quotas = &self.indices.quotas;
        let keys: Vec<(&ObjectKey, &Sums)> = match namespaces {
            None => quotas.sums.iter().collect(),
            Some(namespaces) => namespaces
                .iter()
                .flat_map(|namespace| quotas.of(namespace))
                .collect(),
        };
        let behind = keys.into_iter().filter_map(|(key, sums)| {
            let status = sums.status();
            let there = self.records.get(key)?.typed::<ResourceQuota>()?;
            (there.status.as_ref() != Some(&status)).then(|| (key.clone(), status))
        });
        behind.collect()
    }

    /// Why a quota is exceeded by what was written since its object said what is taken.
    pub(crate) fn exceeded(&self, key: &ObjectKey) -> Option<String> {
        let sums = self.indices.quotas.sums.get(key)?;
        let said = self.records.get(key)?.typed::<ResourceQuota>()?.status.as_ref();
        let said = |line: &Line| {
            said.and_then(|status| status.used.get(&line.name))
                .map(thousandths)
        };
        // A line that is new has nobody to refuse.
        let lines = sums.rule.lines.iter().zip(sums.used.iter());
        let before: Vec<i128> = lines.map(|(line, used)| said(line).unwrap_or(*used)).collect();
        let excesses = sums.excesses(&before);
        (!excesses.is_empty()).then(|| Excess::tell(&excesses, key.name()))
    }

    /// Whether an object takes more than before, of that of which a quota has too much now.
    pub(crate) fn adds_to(
        &self,
        quota: &ObjectKey,
        key: &ObjectKey,
        old: Option<&Record>,
        new: Option<&Record>,
    ) -> bool {
        let Some(sums) = self.indices.quotas.sums.get(quota) else {
            return false;
        };
        let taken = |record: Option<&Record>| record.map(|record| sums.rule.take(key, record));
        let (old, new) = (taken(old), taken(new));
        sums.rule
            .lines
            .iter()
            .zip(sums.used.iter())
            .enumerate()
            .any(|(index, (line, used))| {
                let amount = |taken: &Option<Vec<i128>>| taken.as_ref().map_or(0, |taken| taken[index]);
                *used > line.hard && amount(&new) > amount(&old)
            })
    }

    /// What a quota asks each container to say, where a pod does not: Kubernetes' rule for cpu and memory (pkg/quota/v1/evaluator/core,
    /// `Constraints`).
    pub(crate) fn unsaid(&self, namespace: &str, spec: &PodSpec) -> Result<(), String> {
        for (key, sums) in self.indices.quotas.of(namespace) {
            if !usage::is_meant(&sums.rule.scopes, spec) {
                continue;
            }
            let lines = sums.rule.lines.iter();
            let missing = lines.filter_map(|line| usage::missing(&line.name, &line.measure, spec));
            let missing: Vec<String> = missing.collect();
            if !missing.is_empty() {
                return Err(format!(
                    "failed quota: {}: must specify {} (or a LimitRange gives them defaults)",
                    key.name(),
                    missing.join("; ")
                ));
            }
        }
        Ok(())
    }

    /// A new pod as its namespace has it: with the number of its class, and what LimitRanges give it. Err: why there can't be such a pod.
    pub(crate) fn admitted(
        &self,
        namespace: &str,
        meta: &mut ObjectMeta,
        spec: &mut PodSpec,
    ) -> Result<(), String> {
        self.prioritize(spec)?;
        self.limit(namespace, meta, spec)?;
        match self.indices.quotas.has_any(namespace) {
            true => self.unsaid(namespace, spec),
            false => Ok(()),
        }
    }

    /// How many pods of a template quotas let a controller make.
    pub(crate) fn allowance(&self, namespace: &str, template: &PodTemplateSpec, wanted: usize) -> Allowance {
        let all = Allowance {
            pods: wanted,
            why: None,
            now: None,
        };
        let quotas = &self.indices.quotas;
        if wanted == 0 || (quotas.ranges.is_empty() && !quotas.has_any(namespace)) {
            return all;
        }
        let mut meta = template.metadata.clone().unwrap_or_default();
        let mut spec = template.spec.clone().unwrap_or_default();
        if let Err(why) = self.admitted(namespace, &mut meta, &mut spec) {
            return Allowance {
                pods: 0,
                now: Some(why.clone()),
                why: Some(why),
            };
        }
        let mut least = all;
        for (key, sums) in quotas.of(namespace) {
            let takes = sums.rule.take_new(&spec);
            let lines = || sums.rule.lines.iter().zip(sums.used.iter().zip(&takes));
            let room = lines()
                .filter(|(_, (_, one))| **one > 0)
                .map(|(line, (used, one))| {
                    usize::try_from((line.hard - used).max(0) / one).unwrap_or(usize::MAX)
                });
            let room = room.min().unwrap_or(usize::MAX);
            if room >= least.pods {
                continue;
            }
            let count = i128::try_from(room + 1).unwrap_or(i128::MAX);
            let excesses =
                lines().filter(|(line, (used, one))| **one > 0 && *used + *one * count > line.hard);
            let excesses = excesses.map(|(line, (used, one))| Excess {
                line,
                used: *used,
                wanted: *one,
            });
            let excesses: Vec<Excess> = excesses.collect();
            least = Allowance {
                pods: room,
                why: Some(Excess::name(&excesses, key.name())),
                now: Some(Excess::tell(&excesses, key.name())),
            };
        }
        least
    }

    /// The reason why Pod Security, a LimitRange or a quota rejects the next pod of a workload.
    pub fn keeps_from(&self, maker: &proto::v1::Object) -> Option<String> {
        let mut maker = maker.clone();
        let namespace = object::meta(&maker).namespace.clone();
        let template = object::pods(&mut maker)?.template.clone()?;
        let violation = self.pod_security_error(&namespace, &object::meta(&maker).name, &template);
        violation.or_else(|| self.allowance(&namespace, &template, 1).now)
    }
}

/// An amount as sums have it.
fn thousandths(amount: &Quantity) -> i128 {
    quantity::of(amount).map_or(0, |amount| i128::from(amount.cpu_millis()))
}

/// And back, as people write it.
fn show(measure: &Measure, amount: i128) -> Quantity {
    let amount = Amount::from_millis(i64::try_from(amount).unwrap_or(i64::MAX));
    match measure.is_bytes() {
        true => amount.to_binary(),
        false => amount.to_decimal(),
    }
}
