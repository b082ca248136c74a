//! The kinds of Dynamic Resource Allocation (Kubernetes, pkg/apis/resource/validation). They are validated and stored, but no device is
//! allocated from them. This file has DeviceClass and the rules that the kinds share.

mod claim;
mod slice;

use std::collections::BTreeSet;

use proto::v1::{DeviceClass, DeviceSelector, OpaqueDeviceConfiguration};

pub(crate) use claim::validate_status;
pub use claim::{ADMIN_ACCESS_LABEL, admin_access_path, count_devices};

use crate::csi::validate_driver_name;
use crate::name::{self, NameResult};
use crate::pod_spec::extended_resources;
use crate::pod_spec::resource_claims::UNSUPPORTED_MESSAGE;
use crate::rules::{self, Cell, KindInfo, KindRules};
use crate::validate::{Cause, Errors};

/// Maximum number of requests, selectors, constraints, configurations, attributes or allocated devices in one list, as in Kubernetes.
const ITEMS_MAX: usize = 32;
/// Maximum size of a CEL expression or of a driver's parameters, as in Kubernetes.
const TEXT_BYTES_MAX: usize = 10 * 1024;
/// Maximum length of an attribute's name without its domain, as in Kubernetes.
const IDENTIFIER_BYTES_MAX: usize = 32;

impl KindRules for DeviceClass {
    const INFO: KindInfo = kind_info("deviceclasses");

    fn apply_defaults(&mut self) {
        self.spec.get_or_insert_default();
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        validate_selectors(errors, "spec", &spec.selectors);
        for (path, config) in bounded(errors, "spec.config".to_owned(), &spec.config, ITEMS_MAX) {
            validate_config(errors, &path, config.opaque.as_ref());
        }
        let resource = spec.extended_resource_name.as_deref();
        if resource
            .is_some_and(|it| !extended_resources::is_extended(it) || name::validate_label_key(it).is_err())
        {
            errors.add(
                "spec.extendedResourceName",
                "must be an extended resource, such as example.com/gpu",
            );
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![rules::name_cell(self), rules::age_cell(self, now)]
    }
}

const fn kind_info(plural: &'static str) -> KindInfo {
    KindInfo::inactive("resource.k8s.io/v1", plural, UNSUPPORTED_MESSAGE)
}

/// Reports a list with more than `max` items, and returns the items within that limit with their paths.
fn bounded<'a, T>(
    errors: &mut Errors,
    path: String,
    items: &'a [T],
    max: usize,
) -> impl Iterator<Item = (String, &'a T)> + use<'a, T> {
    if items.len() > max {
        errors.add_as(Cause::TooMany, &path, format!("must have at most {max} items"));
    }
    (0..items.len().min(max)).map(move |index| (format!("{path}[{index}]"), &items[index]))
}

/// Reports a string with more than `max` bytes. Returns true if it is within that limit.
fn validate_length(errors: &mut Errors, path: &str, text: &str, max: usize) -> bool {
    if text.len() > max {
        errors.add_as(Cause::TooLong, path, format!("must have at most {max} bytes"));
    }
    text.len() <= max
}

/// Validates the name of a list item, which must be a DNS label that is not among the `earlier` names.
fn validate_item_name<'a>(errors: &mut Errors, item: &str, name: &'a str, earlier: &mut BTreeSet<&'a str>) {
    errors.check(format!("{item}.name"), name::validate_dns1123_label(name));
    if !earlier.insert(name) {
        errors.add_duplicate(format!("{item}.name"), "an earlier item has this name");
    }
}

fn validate_selectors(errors: &mut Errors, parent: &str, selectors: &[DeviceSelector]) {
    for (path, selector) in bounded(errors, format!("{parent}.selectors"), selectors, ITEMS_MAX) {
        let path = format!("{path}.cel.expression");
        if let Some(selector) = &selector.cel
            && validate_length(errors, &path, &selector.expression, TEXT_BYTES_MAX)
        {
            errors.check(path, cel::parse(&selector.expression, &["device"]).map(drop));
        }
    }
}

fn validate_config(errors: &mut Errors, item: &str, opaque: Option<&OpaqueDeviceConfiguration>) {
    let Some(opaque) = opaque else {
        return errors.missing(format!("{item}.opaque"));
    };
    errors.check_required(
        format!("{item}.opaque.driver"),
        &opaque.driver,
        validate_driver_name,
    );
    let path = format!("{item}.opaque.parameters");
    let text = opaque.parameters.as_ref().map_or("", |json| &json.text);
    if errors.required(path.clone(), text)
        && validate_length(errors, &path, text, TEXT_BYTES_MAX)
        && !serde_json::from_str(text).is_ok_and(|value: serde_json::Value| value.is_object())
    {
        errors.add(path, "must be an object");
    }
}

fn validate_pool_name(text: &str) -> NameResult {
    cel::name::validate_length(text, name::SUBDOMAIN_MAX)?;
    text.split('/').try_for_each(name::validate_dns1123_subdomain)
}

/// Validates the name of an attribute or a capacity: a C identifier with an optional domain.
fn validate_attribute_name(text: &str) -> NameResult {
    let identifier = match text.split_once('/') {
        Some((domain, identifier)) => validate_driver_name(domain).map(|()| identifier)?,
        None => text,
    };
    cel::name::validate_length(identifier, IDENTIFIER_BYTES_MAX)?;
    let is_word = identifier
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    match is_word && !identifier.starts_with(|first: char| first.is_ascii_digit()) {
        true => Ok(()),
        false => Err("must consist of letters, digits and `_`, and must not start with a digit".into()),
    }
}
