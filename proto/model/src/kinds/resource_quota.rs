//! ResourceQuota: limits the total resource usage of a namespace (Kubernetes, pkg/apis/core/validation, ValidateResourceQuota;
//! pkg/quota/v1/evaluator).

use proto::v1::{ResourceQuota, ResourceQuotaSpec, ResourceQuotaStatus, ScopedResourceSelectorRequirement};

use crate::default::STANDARD_RESOURCES;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::Errors;
use crate::{InvalidValue, Kind, crd, name, quantity, schema};

/// The scope of pods with `activeDeadlineSeconds`.
pub const TERMINATING: &str = "Terminating";
/// The scope of pods without `activeDeadlineSeconds`.
pub const NOT_TERMINATING: &str = "NotTerminating";
/// The scope of pods in the BestEffort QoS class.
pub const BEST_EFFORT: &str = "BestEffort";
/// The scope of pods in any other QoS class.
pub const NOT_BEST_EFFORT: &str = "NotBestEffort";
/// The scope that selects pods by PriorityClass.
pub const PRIORITY_CLASS: &str = "PriorityClass";
/// The scope of pods with inter-pod affinity terms that refer to other namespaces.
pub const CROSS_NAMESPACE: &str = "CrossNamespacePodAffinity";
/// The scope that selects PersistentVolumeClaims by VolumeAttributesClass. All other scopes select pods.
pub const VOLUME_ATTRIBUTES_CLASS: &str = "VolumeAttributesClass";
/// The string that follows the class name in a per-StorageClass resource name.
const STORAGE_CLASS_INFIX: &str = ".storageclass.storage.k8s.io/";
/// The string that follows the class name in a per-DeviceClass resource name.
const DEVICE_CLASS_SUFFIX: &str = ".deviceclass.resource.k8s.io/devices";
/// The kinds whose object count can be named by the plural, without `count/`.
const LEGACY_COUNTED_KINDS: [Kind; 6] = [
    Kind::ConfigMap,
    Kind::PersistentVolumeClaim,
    Kind::ReplicationController,
    Kind::ResourceQuota,
    Kind::Secret,
    Kind::Service,
];

/// The quantity that a resource name in `hard` measures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuotaResource {
    /// All objects of a kind, including terminated pods.
    Objects(Kind),
    /// All objects of the CRD with this name, which need not be installed.
    CustomObjects(String),
    /// Pods that have not terminated.
    Pods,
    /// The sum of the pods' requests for a resource.
    Requests(String),
    /// The sum of the pods' limits for a resource.
    Limits(String),
    /// The bytes that PersistentVolumeClaims request, for one StorageClass or for all.
    Storage(Option<String>),
    /// The PersistentVolumeClaims of a StorageClass.
    Claims(String),
    /// The devices of a DeviceClass that ResourceClaims request.
    Devices(String),
    /// Services of type LoadBalancer.
    LoadBalancers,
    /// The node ports of Services.
    NodePorts,
}

impl QuotaResource {
    /// Parses a resource name from `hard`.
    pub fn parse(text: &str) -> Result<QuotaResource, InvalidValue> {
        if let Some(counted) = text.strip_prefix("count/") {
            let found = Kind::ALL.into_iter().find(|kind| {
                let group = kind.group();
                let rest = counted.strip_prefix(kind.plural());
                let is_same = match rest.and_then(|rest| rest.strip_prefix('.')) {
                    Some(suffix) => suffix == group,
                    None => rest == Some("") && group.is_empty(),
                };
                is_same && kind.namespaced() && kind.about().stored
            });
            let custom = || is_crd_name(counted).then(|| QuotaResource::CustomObjects(counted.to_owned()));
            let found = found.map(QuotaResource::Objects).or_else(custom);
            return found
                .ok_or_else(|| {
                    "does not name a namespaced kind: use its plural and group, as in count/deployments.apps"
                        .to_owned()
                })
                .map_err(InvalidValue);
        }
        if let Some(kind) = LEGACY_COUNTED_KINDS
            .into_iter()
            .find(|kind| kind.plural() == text)
        {
            return Ok(QuotaResource::Objects(kind));
        }
        if let Some((class, what)) = text.split_once(STORAGE_CLASS_INFIX) {
            return match what {
                "requests.storage" => Ok(QuotaResource::Storage(Some(class.to_owned()))),
                "persistentvolumeclaims" => Ok(QuotaResource::Claims(class.to_owned())),
                _ => Err(InvalidValue(format!(
                    "a StorageClass quota supports requests.storage and persistentvolumeclaims, not {what}"
                ))),
            };
        }
        let is_requested = |name: &&str| STANDARD_RESOURCES.contains(name);
        // Extended resources cannot be overcommitted, so their requests equal their limits.
        let is_extended =
            |name: &&str| name.starts_with(crate::pod_spec::huge_pages::PREFIX) || name.contains('/');
        match text {
            "pods" => return Ok(QuotaResource::Pods),
            "services.loadbalancers" => return Ok(QuotaResource::LoadBalancers),
            "services.nodeports" => return Ok(QuotaResource::NodePorts),
            "requests.storage" => return Ok(QuotaResource::Storage(None)),
            _ => {}
        }
        let requested = text
            .strip_prefix("requests.")
            .filter(|name| is_requested(name) || is_extended(name));
        let requested = requested.or(Some(text)
            .filter(|name| is_requested(name) || name.starts_with(crate::pod_spec::huge_pages::PREFIX)));
        let limited = text.strip_prefix("limits.").filter(is_requested);
        match (requested, limited) {
            (Some(name), _) => Ok(QuotaResource::Requests(name.to_owned())),
            (None, Some(name)) => Ok(QuotaResource::Limits(name.to_owned())),
            (None, None) if let Some(class) = text.strip_suffix(DEVICE_CLASS_SUFFIX) => {
                Ok(QuotaResource::Devices(class.to_owned()))
            }
            (None, None) => Err(InvalidValue(format!(
                "is not a quota resource{}",
                suggest_name(text)
            ))),
        }
    }

    /// Whether the resource is counted over non-terminated pods.
    pub fn is_pod_resource(&self) -> bool {
        matches!(
            self,
            QuotaResource::Pods | QuotaResource::Requests(_) | QuotaResource::Limits(_)
        )
    }

    fn supports_scope(&self, scope: &str) -> bool {
        match scope {
            VOLUME_ATTRIBUTES_CLASS => matches!(
                self,
                Self::Objects(Kind::PersistentVolumeClaim) | Self::Storage(_) | Self::Claims(_)
            ),
            _ => self.is_pod_resource(),
        }
    }

    /// Whether the amounts are bytes, which are conventionally written with binary suffixes.
    pub fn is_bytes(&self) -> bool {
        match self {
            QuotaResource::Storage(_) => true,
            QuotaResource::Requests(name) | QuotaResource::Limits(name) => {
                name != "cpu" && !name.contains('/')
            }
            _ => false,
        }
    }

    /// Whether fractional amounts are allowed.
    fn is_divisible(&self) -> bool {
        matches!(self, QuotaResource::Requests(name) | QuotaResource::Limits(name) if name == "cpu")
    }
}

/// Returns the names of the CRDs whose objects a quota counts.
pub fn counted_crds(quota: &ResourceQuota) -> impl Iterator<Item = String> {
    let names = quota.spec.iter().flat_map(|spec| spec.hard.keys());
    names.filter_map(|name| match QuotaResource::parse(name) {
        Ok(QuotaResource::CustomObjects(definition)) => Some(definition),
        _ => None,
    })
}

/// Whether a CRD can have this name. Its group must contain a dot.
fn is_crd_name(text: &str) -> bool {
    crd::split_plural_and_group(text).1.contains('.') && name::validate_dns1123_subdomain(text).is_ok()
}

/// Suggests a similar valid name.
fn suggest_name(text: &str) -> String {
    let fixed = [
        "pods",
        "services.loadbalancers",
        "services.nodeports",
        "requests.storage",
    ];
    let kinds = LEGACY_COUNTED_KINDS.map(Kind::plural);
    let amounts = STANDARD_RESOURCES
        .iter()
        .flat_map(|name| ["requests", "limits"].map(|what| format!("{what}.{name}")));
    let amounts: Vec<String> = amounts.collect();
    let all = fixed.into_iter().chain(kinds).chain(STANDARD_RESOURCES);
    if let Some(near) = schema::closest_name(text, all.chain(amounts.iter().map(String::as_str))) {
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

impl KindRules for ResourceQuota {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "resourcequotas",
        short_names: &["quota"],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {}

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        let scopes = scopes(spec);
        for (name, written) in &spec.hard {
            let path = format!("spec.hard[{name}]");
            let measure = match QuotaResource::parse(name) {
                Ok(measure) => measure,
                Err(message) => {
                    errors.add(path, message);
                    continue;
                }
            };
            match quantity::from_proto(written) {
                Err(error) => errors.add(&path, error.to_string()),
                Ok(amount) if amount.is_negative() => errors.add(&path, "must not be negative"),
                Ok(amount) if !amount.is_integer() && !measure.is_divisible() => {
                    errors.add(&path, "must be a whole number");
                }
                Ok(_) => {}
            }
            let is_best_effort = scopes.iter().any(|one| one.scope_name == BEST_EFFORT);
            if let Some(scope) = scopes
                .iter()
                .find(|scope| !measure.supports_scope(&scope.scope_name))
            {
                let message = match scope.scope_name.as_str() {
                    VOLUME_ATTRIBUTES_CLASS => {
                        "cannot be combined with a scope that applies only to PersistentVolumeClaims"
                    }
                    _ => "cannot be combined with scopes, which apply only to pods",
                };
                errors.add_forbidden(path, message);
            } else if is_best_effort && measure != QuotaResource::Pods {
                errors.add(path, "is always 0 for pods with the scope BestEffort");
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
            validate_scope_expression(
                errors,
                &format!("spec.scopeSelector.matchExpressions[{index}]"),
                scope,
            );
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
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

    rules::passive_kind!();

    /// As in kubectl, limits have their own column.
    fn table_row(&self, now: i64) -> Vec<Cell> {
        let [mut requests, mut limits] = [Vec::new(), Vec::new()];
        for line in usage_lines(self) {
            let column = if line.name.starts_with("limits.") {
                &mut limits
            } else {
                &mut requests
            };
            column.push(format!("{}: {}/{}", line.name, line.used, line.hard));
        }
        vec![
            rules::name_cell(self),
            cell("REQUEST", requests.join(", ")),
            cell("LIMIT", limits.join(", ")),
            rules::age_cell(self, now),
        ]
    }
}

/// Validates one expression of a scope selector.
fn validate_scope_expression(errors: &mut Errors, path: &str, scope: &ScopedResourceSelectorRequirement) {
    let has_values = matches!(scope.operator.as_str(), "In" | "NotIn");
    if has_values && scope.values.is_empty() {
        errors.add_required(
            format!("{path}.values"),
            format!("is required with {}", scope.operator),
        );
    }
    if !has_values && !scope.values.is_empty() {
        errors.add_forbidden(format!("{path}.values"), "is allowed only with In and NotIn");
    }
    if ![PRIORITY_CLASS, VOLUME_ATTRIBUTES_CLASS].contains(&scope.scope_name.as_str())
        && scope.operator != "Exists"
    {
        let message = format!("must be Exists for {}", scope.scope_name);
        errors.add(format!("{path}.operator"), message);
    }
}

/// Returns `scopes` and `scopeSelector` as one list of requirements.
pub fn scopes(spec: &ResourceQuotaSpec) -> Vec<ScopedResourceSelectorRequirement> {
    let named = spec.scopes.iter().map(|name| ScopedResourceSelectorRequirement {
        scope_name: name.clone(),
        operator: "Exists".to_owned(),
        values: Vec::new(),
    });
    let selected = spec.scope_selector.iter().flat_map(|it| &it.match_expressions);
    named.chain(selected.cloned()).collect()
}

/// One resource of a quota, formatted for display.
pub struct UsageLine<'a> {
    /// The resource name in `hard`.
    pub name: &'a str,
    /// The current usage.
    pub used: &'a str,
    /// The limit.
    pub hard: &'a str,
}

/// Returns the resources of a quota, sorted by name.
pub fn usage_lines(quota: &ResourceQuota) -> impl Iterator<Item = UsageLine<'_>> {
    let used = quota.status.as_ref().map(|status| &status.used);
    let hard = quota.spec.iter().flat_map(|spec| &spec.hard);
    hard.map(move |(name, amount)| UsageLine {
        name,
        used: used
            .and_then(|used| used.get(name))
            .map_or("0", |used| &used.text),
        hard: &amount.text,
    })
}

rules::status_without_conditions!(ResourceQuotaStatus);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubernetes_resource_names_parse() {
        for (text, measure) in [
            ("pods", QuotaResource::Pods),
            ("count/pods", QuotaResource::Objects(Kind::Pod)),
            ("count/deployments.apps", QuotaResource::Objects(Kind::Deployment)),
            ("services", QuotaResource::Objects(Kind::Service)),
            ("cpu", QuotaResource::Requests("cpu".to_owned())),
            ("requests.memory", QuotaResource::Requests("memory".to_owned())),
            (
                "limits.ephemeral-storage",
                QuotaResource::Limits("ephemeral-storage".to_owned()),
            ),
            (
                "requests.example.com/gpu",
                QuotaResource::Requests("example.com/gpu".to_owned()),
            ),
            ("requests.storage", QuotaResource::Storage(None)),
            (
                "fast.storageclass.storage.k8s.io/requests.storage",
                QuotaResource::Storage(Some("fast".to_owned())),
            ),
        ] {
            assert_eq!(QuotaResource::parse(text), Ok(measure), "{text}");
        }
        for (text, part) in [
            ("count/deployments", "count/deployments.apps"),
            ("count/nodes", "not name a namespaced kind"),
            ("deployments", "count/deployments.apps"),
            ("request.cpu", "requests.cpu"),
            ("requests.pods", "not a quota resource"),
        ] {
            let message = QuotaResource::parse(text).unwrap_err().to_string();
            assert!(message.contains(part), "{text}: {message}");
        }
    }

    #[test]
    fn table_shows_limits_in_their_own_column() {
        let mut quota = ResourceQuota::default();
        let spec = quota.spec.get_or_insert_default();
        for (name, text) in [("limits.cpu", "4"), ("pods", "10")] {
            let text = text.to_owned();
            spec.hard.insert(name.to_owned(), proto::v1::Quantity { text });
        }
        let row = quota.table_row(0);
        assert_eq!((&*row[1].text, &*row[2].text), ("pods: 0/10", "limits.cpu: 0/4"));
    }
}
