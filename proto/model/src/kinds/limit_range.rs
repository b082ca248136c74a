//! LimitRange: resource limits and defaults for each container, pod and PersistentVolumeClaim in a namespace (Kubernetes,
//! pkg/apis/core/validation, ValidateLimitRange; pkg/apis/core/v1/defaults.go, SetDefaults_LimitRangeItem).

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::{LimitRange, LimitRangeItem, Quantity};

use super::persistent_volume_claim::STORAGE;
use crate::default::STANDARD_RESOURCES;
use crate::pod_spec::huge_pages::{PageSize, SIZES};
use crate::quantity::{self, Amount};
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope};
use crate::validate::Errors;
use crate::{name, schema};

/// The type of limits that apply to each container.
pub const CONTAINER: &str = "Container";
/// The type of limits that apply to the sum of a pod's containers.
pub const POD: &str = "Pod";
/// The type of limits that apply to PersistentVolumeClaims.
pub const CLAIM: &str = "PersistentVolumeClaim";

impl KindRules for LimitRange {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "limitranges",
        short_names: &["limits"],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        // As in Kubernetes, the users of a namespace cannot change their own limits.
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        let items = self.spec.iter_mut().flat_map(|spec| &mut spec.limits);
        for item in items.filter(|item| item.r#type == CONTAINER) {
            fill_missing(&mut item.default, &item.max);
            fill_missing(&mut item.default_request, &item.default);
            fill_missing(&mut item.default_request, &item.min);
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let mut types = BTreeSet::new();
        for (index, item) in self.spec.iter().flat_map(|spec| &spec.limits).enumerate() {
            let path = format!("spec.limits[{index}]");
            if !types.insert(item.r#type.as_str()) {
                errors.add_duplicate(format!("{path}.type"), format!("{} appears twice", item.r#type));
            }
            validate_item(errors, &path, item);
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![rules::name_cell(self), rules::age_cell(self, now)]
    }
}

fn fill_missing(wanted: &mut BTreeMap<String, Quantity>, from: &BTreeMap<String, Quantity>) {
    for (name, amount) in from {
        wanted.entry(name.clone()).or_insert_with(|| amount.clone());
    }
}

fn validate_item(errors: &mut Errors, path: &str, item: &LimitRangeItem) {
    let named: Vec<&str> = match item.r#type.as_str() {
        CONTAINER | POD => STANDARD_RESOURCES
            .into_iter()
            .chain(SIZES.map(|size| size.resource))
            .collect(),
        CLAIM => vec![STORAGE],
        _ => return, // the schema validates the type
    };
    let fields = [
        ("max", &item.max),
        ("min", &item.min),
        ("default", &item.default),
        ("defaultRequest", &item.default_request),
        ("maxLimitRequestRatio", &item.max_limit_request_ratio),
    ];
    for (field, amounts) in fields {
        let path = format!("{path}.{field}");
        let is_default = field.starts_with("default");
        if !amounts.is_empty() && (is_default && item.r#type != CONTAINER) {
            errors.add_forbidden(&path, format!("is allowed only with type {CONTAINER}"));
            continue;
        }
        if !amounts.is_empty() && field == "maxLimitRequestRatio" && item.r#type == CLAIM {
            errors.add(&path, "a claim has no limits");
            continue;
        }
        for (name, written) in amounts {
            let path = format!("{path}[{name}]");
            errors.check(&path, schema::one_of(name, &named));
            match quantity::from_proto(written) {
                Err(error) => errors.add(path, error.to_string()),
                Ok(amount) if amount.is_negative() => errors.add(path, "must not be negative"),
                Ok(amount) if field == "maxLimitRequestRatio" && amount < Amount::from_units(1) => {
                    errors.add(path, "must be at least 1: no limit is below its request");
                }
                // Defaults are copied into containers, so they must be valid there.
                Ok(amount) if is_default => {
                    errors.check(
                        &path,
                        PageSize::from_resource(name).map_or(Ok(()), |size| size.validate_amount(amount)),
                    );
                }
                Ok(_) => {}
            }
        }
    }
    if item.r#type == CLAIM && item.min.is_empty() && item.max.is_empty() {
        errors.add(path, "must set min or max for storage");
    }
    validate_ordering(errors, path, item);
    validate_huge_page_defaults(errors, path, item);
}

/// Huge pages cannot be overcommitted, so the default request must equal the default limit.
fn validate_huge_page_defaults(errors: &mut Errors, path: &str, item: &LimitRangeItem) {
    for name in SIZES.map(|size| size.resource) {
        if let (Some(request), Some(limit)) = (item.default_request.get(name), item.default.get(name))
            && let (Ok(requested), Ok(limited)) = (quantity::from_proto(request), quantity::from_proto(limit))
            && requested < limited
        {
            let message = format!("cannot be overcommitted: must be default, {}", limit.text);
            errors.add(format!("{path}.defaultRequest[{name}]"), message);
        }
    }
}

/// Validates that `min <= defaultRequest <= default <= max`.
fn validate_ordering(errors: &mut Errors, path: &str, item: &LimitRangeItem) {
    let pairs = [
        ("min", &item.min, "max", &item.max),
        ("min", &item.min, "defaultRequest", &item.default_request),
        ("defaultRequest", &item.default_request, "default", &item.default),
        ("default", &item.default, "max", &item.max),
    ];
    for (low, lows, high, highs) in pairs {
        for (name, less) in lows {
            let Some(more) = highs.get(name) else { continue };
            if let (Ok(least), Ok(most)) = (quantity::from_proto(less), quantity::from_proto(more))
                && least > most
            {
                let message = format!("{} is more than {high}, {}", less.text, more.text);
                errors.add(format!("{path}.{low}[{name}]"), message);
            }
        }
    }
}
