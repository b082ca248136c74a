//! ServiceCIDR and IPAddress (Kubernetes, pkg/apis/networking/validation). They are validated and stored, but cluster IPs are allocated
//! from the range in the cluster's settings.

use std::net::IpAddr;

use ipnet::IpNet;
use proto::v1::{IpAddress, ServiceCidr, ServiceCidrStatus};

use crate::name::{self, NameResult};
use crate::rules::{self, Cell, KindInfo, KindRules, cell};
use crate::validate::Errors;

/// The name of the ServiceCIDR that shows the cluster's range.
pub const DEFAULT_NAME: &str = "kubernetes";
const API_VERSION: &str = "networking.k8s.io/v1";

impl KindRules for ServiceCidr {
    const INFO: KindInfo = KindInfo::inactive(
        API_VERSION,
        "servicecidrs",
        "Services get their addresses only from the range with which the cluster was created",
    );

    fn apply_defaults(&mut self) {
        self.spec.get_or_insert_default();
    }

    fn validate(&self, errors: &mut Errors) {
        let cidrs = cidrs(self);
        if cidrs.len() > 2 || matches!(cidrs, [one, other] if one.contains(':') == other.contains(':')) {
            return errors.add("spec.cidrs", "must have at most one CIDR of each IP family");
        }
        for (index, text) in cidrs.iter().enumerate() {
            let is_canonical =
                |net: IpNet| net.trunc().to_string() == *text && net.addr().to_canonical() == net.addr();
            if !text.parse().is_ok_and(is_canonical) {
                let message = "must be a CIDR in canonical form without host bits, such as 10.96.0.0/16";
                errors.add(format!("spec.cidrs[{index}]"), message);
            }
        }
    }

    /// A range of the other IP family can be appended.
    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        for (index, old) in cidrs(before).iter().enumerate() {
            errors.immutable(
                &format!("spec.cidrs[{index}]"),
                cidrs(self).get(index) != Some(old),
            );
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![
            rules::name_cell(self),
            cell("CIDRS", cidrs(self).join(",")),
            rules::age_cell(self, now),
        ]
    }
}

rules::status_with_conditions!(ServiceCidrStatus);

impl KindRules for IpAddress {
    const INFO: KindInfo = KindInfo {
        short_names: &["ip"],
        validate_name: validate_address,
        ..KindInfo::inactive(API_VERSION, "ipaddresses", "a Service can still get this address")
    };

    fn apply_defaults(&mut self) {
        self.spec.get_or_insert_default();
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(parent) = self.spec.as_ref().and_then(|spec| spec.parent_ref.as_ref()) else {
            return;
        };
        if !parent.group.is_empty() {
            errors.check(
                "spec.parentRef.group",
                name::validate_dns1123_subdomain(&parent.group),
            );
        }
        for (field, text) in [
            ("resource", &parent.resource),
            ("namespace", &parent.namespace),
            ("name", &parent.name),
        ] {
            if !text.is_empty() {
                errors.check(
                    format!("spec.parentRef.{field}"),
                    name::validate_path_segment(text),
                );
            }
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        errors.immutable("spec.parentRef", self.spec != before.spec);
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let parent = self
            .spec
            .as_ref()
            .and_then(|spec| spec.parent_ref.clone())
            .unwrap_or_default();
        let mut text = parent.resource.to_lowercase();
        for (separator, part) in [(".", parent.group), ("/", parent.namespace), ("/", parent.name)] {
            if !part.is_empty() {
                text.extend([separator, &part]);
            }
        }
        vec![
            rules::name_cell(self),
            cell("PARENTREF", text),
            rules::age_cell(self, now),
        ]
    }
}

fn cidrs(range: &ServiceCidr) -> &[String] {
    range.spec.as_ref().map_or(&[], |spec| &spec.cidrs)
}

fn validate_address(text: &str) -> NameResult {
    match text
        .parse::<IpAddr>()
        .map(|address| address.to_canonical().to_string())
    {
        Ok(canonical) if canonical == text => Ok(()),
        Ok(canonical) => Err(format!("must be written as {canonical}").into()),
        Err(_) => Err("must be an IP address".into()),
    }
}
