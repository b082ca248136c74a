//! ResourceQuota: what the objects of a namespace may take together (Kubernetes, pkg/apis/core/validation, ValidateResourceQuota;
//! pkg/quota/v1/evaluator).

use proto::v1::{
    Condition, ResourceQuota, ResourceQuotaSpec, ResourceQuotaStatus, ScopedResourceSelectorRequirement,
};

use crate::default::REQUESTED;
use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, Status, cell};
use crate::validate::Errors;
use crate::{Kind, name, quantity, schema};

/// The scope of pods that end after a time.
pub const TERMINATING: &str = "Terminating";
/// The scope of those that do not.
pub const NOT_TERMINATING: &str = "NotTerminating";
/// The scope of pods that ask for nothing.
pub const BEST_EFFORT: &str = "BestEffort";
/// The scope of those that ask for something.
pub const NOT_BEST_EFFORT: &str = "NotBestEffort";
/// The scope of pods by their priority class.
pub const PRIORITY_CLASS: &str = "PriorityClass";
/// The scope of pods that look at those of other namespaces when they are placed.
pub const CROSS_NAMESPACE: &str = "CrossNamespacePodAffinity";
/// Behind the name of a storage class, of what its claims take.
const OF_CLASS: &str = ".storageclass.storage.k8s.io/";
/// Kinds that can be counted by their plural alone.
const SHORT: [Kind; 6] = [
    Kind::ConfigMap,
    Kind::PersistentVolumeClaim,
    Kind::ReplicationController,
    Kind::ResourceQuota,
    Kind::Secret,
    Kind::Service,
];

/// What one name among those of `hard` counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Measure {
    /// All objects of a kind; of pods also those that have ended.
    Objects(Kind),
    /// Pods that have not ended.
    Pods,
    /// What they request of a resource.
    Requests(String),
    /// The sum of their limits.
    Limits(String),
    /// Bytes that claims ask for; of a storage class, or of all.
    Storage(Option<String>),
    /// Claims of a storage class.
    Claims(String),
    /// Services that are reached at an address of their own.
    LoadBalancers,
    /// Ports of the nodes that Services have.
    NodePorts,
}

impl Measure {
    /// What a name counts. Err: why it is none.
    pub fn of(text: &str) -> Result<Measure, String> {
        if let Some(counted) = text.strip_prefix("count/") {
            let found = Kind::ALL.into_iter().find(|kind| {
                let group = kind.group();
                let rest = counted.strip_prefix(kind.plural());
                let is_same = match rest.and_then(|rest| rest.strip_prefix('.')) {
                    Some(said) => said == group,
                    None => rest == Some("") && group.is_empty(),
                };
                is_same && kind.namespaced() && kind.about().stored
            });
            let found = found.map(Measure::Objects);
            return found.ok_or_else(|| {
                "counts no kind of a namespace: write its plural and group, as count/deployments.apps"
                    .to_owned()
            });
        }
        if let Some(kind) = SHORT.into_iter().find(|kind| kind.plural() == text) {
            return Ok(Measure::Objects(kind));
        }
        if let Some((class, what)) = text.split_once(OF_CLASS) {
            return match what {
                "requests.storage" => Ok(Measure::Storage(Some(class.to_owned()))),
                "persistentvolumeclaims" => Ok(Measure::Claims(class.to_owned())),
                _ => Err(format!(
                    "of a storage class requests.storage and persistentvolumeclaims can be counted, not {what}"
                )),
            };
        }
        let is_requested = |name: &&str| REQUESTED.contains(name);
        // What nodes have besides can't be taken twice, so that its requests are its limits.
        let is_extended = |name: &&str| name.starts_with(crate::huge_pages::PREFIX) || name.contains('/');
        match text {
            "pods" => return Ok(Measure::Pods),
            "services.loadbalancers" => return Ok(Measure::LoadBalancers),
            "services.nodeports" => return Ok(Measure::NodePorts),
            "requests.storage" => return Ok(Measure::Storage(None)),
            _ => {}
        }
        let requested = text
            .strip_prefix("requests.")
            .filter(|name| is_requested(name) || is_extended(name));
        let requested = requested
            .or(Some(text).filter(|name| is_requested(name) || name.starts_with(crate::huge_pages::PREFIX)));
        let limited = text.strip_prefix("limits.").filter(is_requested);
        match (requested, limited) {
            (Some(name), _) => Ok(Measure::Requests(name.to_owned())),
            (None, Some(name)) => Ok(Measure::Limits(name.to_owned())),
            (None, None) => Err(format!("is nothing that can be counted{}", hint(text))),
        }
    }

    /// Whether it is about pods as long as they have not ended: scopes choose among those.
    pub fn is_of_pods(&self) -> bool {
        matches!(self, Measure::Pods | Measure::Requests(_) | Measure::Limits(_))
    }

    /// Whether amounts are bytes, which people write in powers of two.
    pub fn is_bytes(&self) -> bool {
        match self {
            Measure::Storage(_) => true,
            Measure::Requests(name) | Measure::Limits(name) => name != "cpu" && !name.contains('/'),
            _ => false,
        }
    }

    /// Whether there are parts of one.
    fn is_divisible(&self) -> bool {
        matches!(self, Measure::Requests(name) | Measure::Limits(name) if name == "cpu")
    }
}

/// What was probably meant.
fn hint(text: &str) -> String {
    let fixed = [
        "pods",
        "services.loadbalancers",
        "services.nodeports",
        "requests.storage",
    ];
    let kinds = SHORT.map(Kind::plural);
    let amounts = REQUESTED
        .iter()
        .flat_map(|name| ["requests", "limits"].map(|what| format!("{what}.{name}")));
    let amounts: Vec<String> = amounts.collect();
    let all = fixed.into_iter().chain(kinds).chain(REQUESTED);
    if let Some(near) = schema::nearest(text, all.chain(amounts.iter().map(String::as_str))) {
        return format!("; did you mean `{near}`?");
    }
    let counted = Kind::ALL
        .into_iter()
        .find(|kind| kind.plural() == text && kind.namespaced());
    counted.map_or_else(String::new, |kind| {
        let group = kind.group();
        let dot = if group.is_empty() { "" } else { "." };
        format!("; did you mean `count/{text}{dot}{group}`?")
    })
}

impl Rules for ResourceQuota {
    const ABOUT: About = About {
        api_version: "v1",
        plural: "resourcequotas",
        short: &["quota"],
        categories: &[],
        scope: Scope::Namespaced,
        name: name::dns1123_subdomain,
        made_by: MadeBy::People,
        pruned: true,
        read_by: Least::View,
        written_by: Least::ClusterAdmin,
        stored: true,
        rank: Rank::Named,
        idle: None,
    };

    fn complete(&mut self) {}

    fn check(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        let scopes = scopes(spec);
        for (name, written) in &spec.hard {
            let path = format!("spec.hard[{name}]");
            let measure = match Measure::of(name) {
                Ok(measure) => measure,
                Err(message) => {
                    errors.add(path, message);
                    continue;
                }
            };
            match quantity::of(written) {
                Err(error) => errors.add(&path, error.to_string()),
                Ok(amount) if amount.is_negative() => errors.add(&path, "must not be negative"),
                Ok(amount) if !amount.is_whole() && !measure.is_divisible() => {
                    errors.add(&path, "must be a whole number");
                }
                Ok(_) => {}
            }
            let is_idle = scopes.iter().any(|one| one.scope_name == BEST_EFFORT);
            if !scopes.is_empty() && !measure.is_of_pods() {
                errors.add(path, "cannot stand beside scopes, which choose among pods");
            } else if is_idle && measure != Measure::Pods {
                errors.add(path, "is always 0 of pods with the scope BestEffort");
            }
        }
        for (one, other) in [(TERMINATING, NOT_TERMINATING), (BEST_EFFORT, NOT_BEST_EFFORT)] {
            let is_there = |name: &str| scopes.iter().any(|scope| scope.scope_name == name);
            if is_there(one) && is_there(other) {
                errors.add("spec.scopes", format!("no pod has both {one} and {other}"));
            }
        }
        let expressions = spec.scope_selector.iter().flat_map(|it| &it.match_expressions);
        for (index, scope) in expressions.enumerate() {
            expression(
                errors,
                &format!("spec.scopeSelector.matchExpressions[{index}]"),
                scope,
            );
        }
    }

    fn check_change(&self, before: &Self, errors: &mut Errors) {
        let (Some(new), Some(old)) = (&self.spec, &before.spec) else {
            return;
        };
        let message = "cannot change: delete the quota and create it again";
        if new.scopes != old.scopes {
            errors.add("spec.scopes", message);
        }
        if new.scope_selector != old.scope_selector {
            errors.add("spec.scopeSelector", message);
        }
    }

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    /// As kubectl has it: what is about limits in a column of its own.
    fn row(&self, now: i64) -> Vec<Cell> {
        let [mut requests, mut limits] = [Vec::new(), Vec::new()];
        for line in lines(self) {
            let column = if line.name.starts_with("limits.") {
                &mut limits
            } else {
                &mut requests
            };
            column.push(format!("{}: {}/{}", line.name, line.used, line.hard));
        }
        vec![
            rules::name(self),
            cell("REQUEST", requests.join(", ")),
            cell("LIMIT", limits.join(", ")),
            rules::age(self, now),
        ]
    }
}

/// What is wrong with one expression of a selector.
fn expression(errors: &mut Errors, path: &str, scope: &ScopedResourceSelectorRequirement) {
    let has_values = matches!(scope.operator.as_str(), "In" | "NotIn");
    if has_values && scope.values.is_empty() {
        errors.add(
            format!("{path}.values"),
            format!("is required with {}", scope.operator),
        );
    }
    if !has_values && !scope.values.is_empty() {
        errors.add(format!("{path}.values"), "goes with In and NotIn alone");
    }
    if scope.scope_name != PRIORITY_CLASS && scope.operator != "Exists" {
        let message = format!("must be Exists for {}", scope.scope_name);
        errors.add(format!("{path}.operator"), message);
    }
}

/// All scopes of a quota in one form.
pub fn scopes(spec: &ResourceQuotaSpec) -> Vec<ScopedResourceSelectorRequirement> {
    let named = spec.scopes.iter().map(|name| ScopedResourceSelectorRequirement {
        scope_name: name.clone(),
        operator: "Exists".to_owned(),
        values: Vec::new(),
    });
    let selected = spec.scope_selector.iter().flat_map(|it| &it.match_expressions);
    named.chain(selected.cloned()).collect()
}

/// One thing that a quota counts, as people read it.
pub struct Line<'a> {
    /// As in `hard`.
    pub name: &'a str,
    /// How much is taken.
    pub used: &'a str,
    /// How much there may be.
    pub hard: &'a str,
}

/// What a quota counts, by name.
pub fn lines(quota: &ResourceQuota) -> impl Iterator<Item = Line<'_>> {
    let used = quota.status.as_ref().map(|status| &status.used);
    let hard = quota.spec.iter().flat_map(|spec| &spec.hard);
    hard.map(move |(name, amount)| Line {
        name,
        used: used
            .and_then(|used| used.get(name))
            .map_or("0", |used| &used.text),
        hard: &amount.text,
    })
}

impl Status for ResourceQuotaStatus {
    fn first() -> Self {
        Self::default()
    }

    fn conditions(&self) -> Option<&Vec<Condition>> {
        None
    }

    fn conditions_mut(&mut self) -> Option<&mut Vec<Condition>> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_kubernetes_count_what_they_say() {
        for (text, measure) in [
            ("pods", Measure::Pods),
            ("count/pods", Measure::Objects(Kind::Pod)),
            ("count/deployments.apps", Measure::Objects(Kind::Deployment)),
            ("services", Measure::Objects(Kind::Service)),
            ("cpu", Measure::Requests("cpu".to_owned())),
            ("requests.memory", Measure::Requests("memory".to_owned())),
            (
                "limits.ephemeral-storage",
                Measure::Limits("ephemeral-storage".to_owned()),
            ),
            (
                "requests.example.com/gpu",
                Measure::Requests("example.com/gpu".to_owned()),
            ),
            ("requests.storage", Measure::Storage(None)),
            (
                "fast.storageclass.storage.k8s.io/requests.storage",
                Measure::Storage(Some("fast".to_owned())),
            ),
        ] {
            assert_eq!(Measure::of(text), Ok(measure), "{text}");
        }
        for (text, part) in [
            ("count/deployments", "count/deployments.apps"),
            ("count/nodes", "no kind of a namespace"),
            ("deployments", "count/deployments.apps"),
            ("request.cpu", "requests.cpu"),
            ("requests.pods", "nothing that can be counted"),
        ] {
            let message = Measure::of(text).unwrap_err();
            assert!(message.contains(part), "{text}: {message}");
        }
    }

    #[test]
    fn a_quota_shows_limits_apart() {
        let mut quota = ResourceQuota::default();
        let spec = quota.spec.get_or_insert_default();
        for (name, text) in [("limits.cpu", "4"), ("pods", "10")] {
            let text = text.to_owned();
            spec.hard.insert(name.to_owned(), proto::v1::Quantity { text });
        }
        let row = quota.row(0);
        assert_eq!((&*row[1].text, &*row[2].text), ("pods: 0/10", "limits.cpu: 0/4"));
    }
}
