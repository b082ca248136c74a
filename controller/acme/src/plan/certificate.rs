//! The plan for an AcmeCertificate: its phase, and whether to order or to query renewal information.

use model::kinds::acme::Phase;
use proto::v1::{AcmeCertificateStatus, Condition};

use super::{schedule, seconds, set_ready, timestamp};
use crate::client::Error;
use crate::digest;
use crate::requests::Request;
use crate::secret::{Content, Issued};

/// The interval at which an order that waits for an upgrade of agents is planned again.
const UPGRADE_CHECK_SECONDS: i64 = 10;

/// The facts that decide a certificate's next step.
pub(crate) struct Facts<'a> {
    pub(crate) request: &'a Request,
    pub(crate) content: &'a Content,
    /// The registered account, or the reason why there is none.
    pub(crate) account: Result<AccountFacts<'a>, String>,
    /// A node that receives ingress traffic and cannot answer challenges.
    pub(crate) outdated_node: Option<&'a str>,
}

/// The identity of a registered account.
#[derive(Clone, Copy)]
pub(crate) struct AccountFacts<'a> {
    pub(crate) directory: &'a str,
    /// Changes with the account's URL, settings and keys.
    pub(crate) id: &'a str,
}

/// The next step for a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Start an order, or continue the one in the status.
    Order,
    QueryRenewalInfo,
    /// Plan again at this time, or else after a change.
    Wait(Option<i64>),
}

/// Returns the status that the certificate should have, and the next step.
pub(crate) fn plan(
    facts: &Facts<'_>,
    stored: &AcmeCertificateStatus,
    now: i64,
) -> (AcmeCertificateStatus, Step) {
    let mut status = stored.clone();
    let issued = facts.content.issued();
    track_chain(&mut status, issued);
    let valid =
        issued.filter(|issued| issued.not_after > now && issued.covers(&facts.request.spec.dns_names));
    let (phase, message, mut step) = decide(facts, valid, &mut status, now);
    if !matches!(phase, Phase::Ordering | Phase::Renewing | Phase::Backoff) {
        status.order = None;
    }
    // The condition changes when the certificate expires.
    if let (Step::Wait(time), Some(valid)) = (&mut step, valid) {
        *time = Some(time.map_or(valid.not_after, |time| time.min(valid.not_after)));
    }
    (status.phase, status.message) = (phase.as_str().to_owned(), message);
    let ready = Condition {
        reason: if valid.is_some() { "Issued" } else { phase.as_str() }.to_owned(),
        ..Condition::default()
    };
    set_ready(&mut status.conditions, valid.is_some(), ready, now);
    (status, step)
}

/// Records a failed order. The next attempt continues the order if the failure was transient.
pub(crate) fn record_failure(status: &mut AcmeCertificateStatus, error: &Error, now: i64) {
    status.failures = status.failures.saturating_add(1);
    let expiry = status.not_after.map(|time| time.seconds);
    let retry = schedule::retry(error, status.failures, expiry, &status.inputs, now);
    (status.retry_time, status.rate_limited) = (timestamp(retry.time), retry.is_dictated);
    status.last_error = error.to_string();
    if !error.is_transient() {
        status.order = None;
    }
}

/// Forgets the order and the failures.
pub(crate) fn clear_attempts(status: &mut AcmeCertificateStatus) {
    (status.order, status.retry_time) = (None, None);
    (status.failures, status.rate_limited) = (0, false);
    status.last_error.clear();
}

fn decide(
    facts: &Facts<'_>,
    valid: Option<&Issued>,
    status: &mut AcmeCertificateStatus,
    now: i64,
) -> (Phase, String, Step) {
    let account = match (&facts.request.refusal, facts.content, &facts.account) {
        (Some(refusal), ..) | (None, Content::Foreign(refusal), _) => {
            return (Phase::Refused, refusal.clone(), Step::Wait(None));
        }
        (None, _, Err(cause)) => return (Phase::Pending, cause.clone(), Step::Wait(None)),
        (None, _, Ok(account)) => account,
    };
    track_inputs(status, account.id, &facts.request.spec.dns_names);
    let current = valid.filter(|valid| valid.is_from(account.directory) && !valid.is_replacement_requested);
    let (renewal_time, retry_time) = (seconds(status.renewal_time), seconds(status.retry_time));
    if current.is_some() && now < renewal_time {
        if retry_time <= now {
            clear_attempts(status);
        }
        let step = match seconds(status.renewal_info_time) {
            due if due <= now => Step::QueryRenewalInfo,
            due => Step::Wait(Some(due.min(renewal_time))),
        };
        return (Phase::Ready, "the certificate is valid".to_owned(), step);
    }
    if now < retry_time {
        let message = format!("attempt {} failed: {}", status.failures, status.last_error);
        return (Phase::Backoff, message, Step::Wait(Some(retry_time)));
    }
    if let Some(node) = facts.outdated_node {
        let message = format!("the agent of node {node} is too old to answer challenges: upgrade it");
        return (
            Phase::Pending,
            message,
            Step::Wait(Some(now + UPGRADE_CHECK_SECONDS)),
        );
    }
    match valid {
        Some(_) => (
            Phase::Renewing,
            "the certificate is being renewed".to_owned(),
            Step::Order,
        ),
        None => (
            Phase::Ordering,
            "the certificate is being ordered".to_owned(),
            Step::Order,
        ),
    }
}

/// Schedules the renewal when the Secret has a new chain.
fn track_chain(status: &mut AcmeCertificateStatus, issued: Option<&Issued>) {
    let chain_digest = issued.map_or("", |issued| &issued.chain_digest);
    if status.chain_digest != chain_digest {
        chain_digest.clone_into(&mut status.chain_digest);
        status.not_after = issued.and_then(|issued| timestamp(issued.not_after));
        status.renewal_time = issued.and_then(|issued| timestamp(schedule::renewal_time(issued, None)));
        status.renewal_info_time = None;
    }
}

/// Abandons the order when the account or the hosts change. A rate limit applies to the account, so other hosts do not lift it.
fn track_inputs(status: &mut AcmeCertificateStatus, account: &str, hosts: &[String]) {
    let inputs = format!("{account}/{}", digest(hosts.join(",").as_bytes()));
    if status.inputs == inputs {
        return;
    }
    match status.rate_limited && status.inputs.starts_with(account) {
        true => status.order = None,
        false => clear_attempts(status),
    }
    status.inputs = inputs;
}
