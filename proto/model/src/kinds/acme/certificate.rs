//! AcmeCertificate: the state of an automatic certificate. Only the leader writes it.

use proto::v1::{AcmeCertificate, AcmeCertificateStatus};

use super::{API_VERSION, READY};
use crate::display::age;
use crate::name;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell, has_condition, wide_cell,
};
use crate::validate::Errors;

/// The most hosts that a table row lists.
const HOSTS_SHOWN_MAX: usize = 3;

/// The value of `status.phase`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The order waits for the issuer or the nodes.
    Pending,
    /// The first certificate for these hosts is being ordered.
    Ordering,
    /// The Secret holds a valid certificate, and its renewal is not due.
    Ready,
    /// The Secret holds a valid certificate, and its successor is being ordered.
    Renewing,
    /// The last order failed.
    Backoff,
    /// The request cannot be fulfilled as written.
    Refused,
}

impl Phase {
    /// Returns the stored name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "Pending",
            Self::Ordering => "Ordering",
            Self::Ready => "Ready",
            Self::Renewing => "Renewing",
            Self::Backoff => "Backoff",
            Self::Refused => "Refused",
        }
    }

    /// Returns the phase of a certificate. A new certificate is pending.
    pub fn from_certificate(certificate: &AcmeCertificate) -> Self {
        let stored = certificate.status.as_ref().map_or("", |status| &status.phase);
        let all = [
            Self::Ordering,
            Self::Ready,
            Self::Renewing,
            Self::Backoff,
            Self::Refused,
        ];
        let found = all.into_iter().find(|phase| phase.as_str() == stored);
        found.unwrap_or(Self::Pending)
    }
}

impl KindRules for AcmeCertificate {
    const INFO: KindInfo = KindInfo {
        api_version: API_VERSION,
        plural: "acmecertificates",
        short_names: &[],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Cluster { instead: None },
        pruned: false,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Dependent,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {}

    /// The spec repeats what users have requested. A request that cannot be fulfilled is stored too, so that its status can explain that.
    fn validate(&self, _: &mut Errors) {}

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    fn progress(&self, now: i64) -> Progress {
        let Some(status) = self.status.as_ref().filter(|status| !status.phase.is_empty()) else {
            return Progress::Waiting("the certificate is not ordered yet".to_owned());
        };
        let message = status.message.clone();
        match Phase::from_certificate(self) {
            Phase::Ready | Phase::Renewing => Progress::Reached,
            Phase::Pending | Phase::Ordering => Progress::Waiting(message),
            Phase::Backoff => {
                let wait = status.retry_time.as_ref().map_or(0, |time| time.seconds - now);
                let wait = age::format_duration(wait);
                Progress::Waiting(format!("{message}; the next attempt is in {wait}"))
            }
            Phase::Refused => Progress::Failed(message),
        }
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let none = AcmeCertificateStatus::default();
        let status = self.status.as_ref().unwrap_or(&none);
        let spec = self.spec.as_ref();
        let is_ready = has_condition(&status.conditions, READY, "True");
        vec![
            rules::name_cell(self),
            cell("READY", if is_ready { "True" } else { "False" }),
            cell("STATUS", Phase::from_certificate(self).as_str()),
            cell("HOSTS", list_hosts(spec.map_or(&[][..], |spec| &spec.dns_names))),
            cell("ISSUER", spec.map_or("", |spec| &spec.issuer)),
            cell("EXPIRES", time_left(status.not_after.as_ref(), now)),
            cell("RENEWS", time_left(status.renewal_time.as_ref(), now)),
            rules::age_cell(self, now),
            wide_cell("MESSAGE", &status.message),
        ]
    }
}

rules::status_with_conditions!(AcmeCertificateStatus);

fn list_hosts(hosts: &[String]) -> String {
    match hosts.split_at_checked(HOSTS_SHOWN_MAX) {
        Some((shown, more @ [_, ..])) => format!("{} + {} more", shown.join(","), more.len()),
        _ => hosts.join(","),
    }
}

fn time_left(time: Option<&proto::Timestamp>, now: i64) -> String {
    time.map_or_else(|| "-".to_owned(), |time| age::format_duration(time.seconds - now))
}
