//! ResourceClaim and ResourceClaimTemplate.

use std::collections::BTreeSet;

use proto::v1::object::Object as Any;
use proto::v1::{
    AllocationResult, DeviceRequest, Object, ObjectMeta, ResourceClaim, ResourceClaimSpec,
    ResourceClaimStatus, ResourceClaimTemplate,
};

use super::{
    ITEMS_MAX, bounded, kind_info, validate_attribute_name, validate_config, validate_item_name,
    validate_pool_name, validate_selectors,
};
use crate::csi::validate_driver_name;
use crate::rules::{self, BuiltinRole, Cell, KindInfo, KindRules, Scope, cell};
use crate::validate::scheduling::validate_node_selector;
use crate::validate::{Errors, validate_template_metadata};
use crate::{Kind, name};

/// The label with which a namespace permits requests with `adminAccess`.
pub const ADMIN_ACCESS_LABEL: &str = "resource.kubernetes.io/admin-access";
/// Maximum number of alternatives of a request, as in Kubernetes.
const ALTERNATIVES_MAX: usize = 8;
/// Maximum number of consumers of a claim, as in Kubernetes.
const CONSUMERS_MAX: usize = 256;
const ALL: &str = "All";
const EXACT_COUNT: &str = "ExactCount";

/// Returns the most devices of a class that a claim could receive (Kubernetes, pkg/quota/v1/evaluator/core/resource_claims.go).
pub fn count_devices(claim: &ResourceClaim, class: &str) -> i128 {
    let count = |own_class: &str, mode: &str, count: i64| match (own_class == class, mode) {
        (false, _) => 0,
        (true, ALL) => ITEMS_MAX as i128,
        (true, _) => i128::from(count),
    };
    let counts = requests(claim.spec.as_ref())
        .iter()
        .filter_map(|request| match &request.exactly {
            Some(exact) => Some(count(
                &exact.device_class_name,
                &exact.allocation_mode,
                exact.count,
            )),
            None => {
                let alternatives = request.first_available.iter();
                alternatives
                    .map(|one| count(&one.device_class_name, &one.allocation_mode, one.count))
                    .max()
            }
        });
    counts.sum()
}

/// Returns the path of the first `adminAccess: true` in a claim or a template.
pub fn admin_access_path(object: &Object) -> Option<String> {
    let (path, spec) = match object.object.as_ref()? {
        Any::ResourceClaim(claim) => ("spec", &claim.spec),
        Any::ResourceClaimTemplate(template) => ("spec.spec", &template.spec.as_ref()?.spec),
        _ => return None,
    };
    let is_admin = |request: &DeviceRequest| request.exactly.as_ref().is_some_and(|it| it.admin_access());
    let index = requests(spec.as_ref()).iter().position(is_admin)?;
    Some(format!("{path}.devices.requests[{index}].exactly.adminAccess"))
}

/// Validates the status that a client writes to the claim `live`.
pub(crate) fn validate_status(errors: &mut Errors, new: &mut ResourceClaimStatus, live: &ResourceClaim) {
    let old = live.status.clone().unwrap_or_default();
    let is_terminating = is_terminating(live);
    let mut uids = BTreeSet::new();
    for (path, consumer) in bounded(
        errors,
        "status.reservedFor".to_owned(),
        &new.reserved_for,
        CONSUMERS_MAX,
    ) {
        for (field, text) in [
            ("resource", &consumer.resource),
            ("name", &consumer.name),
            ("uid", &consumer.uid),
        ] {
            errors.required(format!("{path}.{field}"), text);
        }
        if !uids.insert(consumer.uid.as_str()) {
            errors.add_duplicate(format!("{path}.uid"), "an earlier consumer has this uid");
        }
        if is_terminating && !old.reserved_for.contains(consumer) {
            errors.add_forbidden(
                "status.reservedFor",
                "a terminating claim cannot get new consumers",
            );
        }
    }
    let Some(allocation) = &mut new.allocation else {
        if !new.reserved_for.is_empty() {
            errors.add_forbidden("status.reservedFor", "requires an allocation");
        }
        return;
    };
    allocation.devices.get_or_insert_default();
    match old.allocation {
        Some(before) => errors.immutable("status.allocation", before != *allocation),
        None => validate_allocation(errors, allocation, requests(live.spec.as_ref())),
    }
}

impl KindRules for ResourceClaim {
    const INFO: KindInfo = namespaced_info("resourceclaims");

    fn apply_defaults(&mut self) {
        apply_spec_defaults(self.spec.get_or_insert_default());
    }

    fn validate(&self, errors: &mut Errors) {
        validate_spec(errors, "spec.devices", self.spec.as_ref());
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        errors.immutable("spec", self.spec != before.spec);
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let allocated = self.status.as_ref().filter(|status| status.allocation.is_some());
        let states = [
            is_terminating(self).then_some("deleted"),
            allocated.map(|_| "allocated"),
            allocated
                .and_then(|status| status.reserved_for.first())
                .map(|_| "reserved"),
        ];
        let state = Vec::from_iter(states.into_iter().flatten()).join(",");
        let state = if state.is_empty() { "pending" } else { &state };
        vec![
            rules::name_cell(self),
            cell("STATE", state),
            rules::age_cell(self, now),
        ]
    }
}

rules::status_without_conditions!(ResourceClaimStatus);

impl KindRules for ResourceClaimTemplate {
    const INFO: KindInfo = namespaced_info("resourceclaimtemplates");

    fn apply_defaults(&mut self) {
        let template = self.spec.get_or_insert_default();
        template.metadata.get_or_insert_default();
        apply_spec_defaults(template.spec.get_or_insert_default());
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(template) = &self.spec else { return };
        validate_spec(errors, "spec.spec.devices", template.spec.as_ref());
        let mut meta = template.metadata.clone().unwrap_or_default();
        validate_template_metadata(errors, "spec.metadata", Kind::ResourceClaim, &meta);
        meta.labels.clear();
        meta.annotations.clear();
        if meta != ObjectMeta::default() {
            errors.add_forbidden("spec.metadata", "may have only labels and annotations");
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        errors.immutable("spec", self.spec != before.spec);
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![rules::name_cell(self), rules::age_cell(self, now)]
    }
}

const fn namespaced_info(plural: &'static str) -> KindInfo {
    KindInfo {
        scope: Scope::Namespaced,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        ..kind_info(plural)
    }
}

fn is_terminating(claim: &ResourceClaim) -> bool {
    claim
        .metadata
        .as_ref()
        .is_some_and(|meta| meta.deletion_timestamp.is_some())
}

fn requests(spec: Option<&ResourceClaimSpec>) -> &[DeviceRequest] {
    spec.and_then(|spec| spec.devices.as_ref())
        .map_or(&[], |devices| &devices.requests)
}

fn apply_spec_defaults(spec: &mut ResourceClaimSpec) {
    let apply = |mode: &mut String, count: &mut i64| {
        if mode.is_empty() {
            EXACT_COUNT.clone_into(mode);
        }
        if mode == EXACT_COUNT && *count == 0 {
            *count = 1;
        }
    };
    for request in &mut spec.devices.get_or_insert_default().requests {
        if let Some(exact) = &mut request.exactly {
            apply(&mut exact.allocation_mode, &mut exact.count);
        }
        for alternative in &mut request.first_available {
            apply(&mut alternative.allocation_mode, &mut alternative.count);
        }
    }
}

fn validate_spec(errors: &mut Errors, path: &str, spec: Option<&ResourceClaimSpec>) {
    let Some(devices) = spec.and_then(|spec| spec.devices.as_ref()) else {
        return;
    };
    let mut names = BTreeSet::new();
    for (path, request) in bounded(errors, format!("{path}.requests"), &devices.requests, ITEMS_MAX) {
        validate_item_name(errors, &path, &request.name, &mut names);
        validate_request(errors, &path, request);
    }
    for (path, constraint) in bounded(
        errors,
        format!("{path}.constraints"),
        &devices.constraints,
        ITEMS_MAX,
    ) {
        validate_references(errors, &path, &constraint.requests, &devices.requests);
        errors.check_required(
            format!("{path}.matchAttribute"),
            constraint.match_attribute(),
            |text| match text.contains('/') {
                true => validate_attribute_name(text),
                false => Err("must have a domain, as in example.com/model".into()),
            },
        );
    }
    for (path, config) in bounded(errors, format!("{path}.config"), &devices.config, ITEMS_MAX) {
        validate_references(errors, &path, &config.requests, &devices.requests);
        validate_config(errors, &path, config.opaque.as_ref());
    }
}

fn validate_request(errors: &mut Errors, path: &str, request: &DeviceRequest) {
    let set = [request.exactly.is_some(), !request.first_available.is_empty()];
    errors.exactly_one(path, &set, "exactly and firstAvailable");
    if let Some(exact) = &request.exactly {
        let path = format!("{path}.exactly");
        validate_amount(
            errors,
            &path,
            &exact.device_class_name,
            &exact.allocation_mode,
            exact.count,
        );
        validate_selectors(errors, &path, &exact.selectors);
    }
    let mut names = BTreeSet::new();
    for (path, one) in bounded(
        errors,
        format!("{path}.firstAvailable"),
        &request.first_available,
        ALTERNATIVES_MAX,
    ) {
        validate_item_name(errors, &path, &one.name, &mut names);
        validate_amount(
            errors,
            &path,
            &one.device_class_name,
            &one.allocation_mode,
            one.count,
        );
        validate_selectors(errors, &path, &one.selectors);
    }
}

fn validate_amount(errors: &mut Errors, path: &str, class: &str, mode: &str, count: i64) {
    errors.check_required(
        format!("{path}.deviceClassName"),
        class,
        name::validate_dns1123_subdomain,
    );
    if mode == ALL && count != 0 {
        errors.add(
            format!("{path}.count"),
            "cannot be combined with the allocationMode All",
        );
    } else if count < 0 {
        errors.add(format!("{path}.count"), "must be at least 1");
    }
}

fn validate_references(errors: &mut Errors, item: &str, references: &[String], requests: &[DeviceRequest]) {
    let mut earlier = BTreeSet::new();
    for (path, reference) in bounded(errors, format!("{item}.requests"), references, ITEMS_MAX) {
        match earlier.insert(reference.as_str()) {
            true => validate_reference(errors, path, reference, requests),
            false => errors.add_duplicate(path, "an earlier item names this request"),
        }
    }
}

fn validate_reference(errors: &mut Errors, path: String, reference: &str, requests: &[DeviceRequest]) {
    let is_named = |request: &DeviceRequest| match reference.split_once('/') {
        Some((name, alternative)) => {
            let mut alternatives = request.first_available.iter().take(ALTERNATIVES_MAX);
            request.name == name && alternatives.any(|one| one.name == alternative)
        }
        None => request.name == reference,
    };
    if !requests.iter().take(ITEMS_MAX).any(is_named) {
        errors.add(
            path,
            "must name a request of the claim, as REQUEST or REQUEST/ALTERNATIVE",
        );
    }
}

fn validate_allocation(errors: &mut Errors, allocation: &AllocationResult, requests: &[DeviceRequest]) {
    if let Some(selector) = &allocation.node_selector {
        validate_node_selector(errors, "status.allocation.nodeSelector", selector);
    }
    let Some(devices) = &allocation.devices else {
        return;
    };
    let path = "status.allocation.devices";
    for (path, result) in bounded(errors, format!("{path}.results"), &devices.results, ITEMS_MAX) {
        validate_reference(errors, format!("{path}.request"), &result.request, requests);
        errors.check_required(format!("{path}.driver"), &result.driver, validate_driver_name);
        errors.check_required(format!("{path}.pool"), &result.pool, validate_pool_name);
        errors.check(
            format!("{path}.device"),
            name::validate_dns1123_label(&result.device),
        );
    }
    // Both the claim and its classes contribute configurations.
    for (path, config) in bounded(errors, format!("{path}.config"), &devices.config, 2 * ITEMS_MAX) {
        errors.one_of(
            format!("{path}.source"),
            &config.source,
            &["FromClaim", "FromClass"],
        );
        validate_references(errors, &path, &config.requests, requests);
        validate_config(errors, &path, config.opaque.as_ref());
    }
}
