//! One view of mutating and validating webhooks, whose messages differ only in `reinvocationPolicy`.

use std::time::Duration;

use proto::v1::{
    LabelSelector, MatchCondition, MutatingWebhook, RuleWithOperations, ValidatingWebhook,
    WebhookClientConfig,
};

use super::Attributes;
use super::matching::{self, Rule};

/// The default `timeoutSeconds`.
pub(crate) const TIMEOUT_SECONDS: i32 = 10;
/// The AdmissionReview versions that Bulkhead can send.
pub const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];

/// The settings of one webhook.
#[derive(Clone, Copy, Debug)]
pub struct Webhook<'a> {
    /// The name of the webhook.
    pub name: &'a str,
    /// Its address and CA.
    pub client_config: Option<&'a WebhookClientConfig>,
    /// Its rules.
    pub rules: &'a [RuleWithOperations],
    /// `Equivalent` or `Exact`.
    pub match_policy: &'a str,
    /// Its `namespaceSelector`.
    pub namespace_selector: Option<&'a LabelSelector>,
    /// Its `objectSelector`.
    pub object_selector: Option<&'a LabelSelector>,
    /// Its `matchConditions`.
    pub match_conditions: &'a [MatchCondition],
    /// Its `admissionReviewVersions`.
    pub review_versions: &'a [String],
    /// Its `timeoutSeconds`.
    pub timeout_seconds: i32,
    /// The `failurePolicy` is `Ignore`.
    pub ignores_failure: bool,
    /// The `reinvocationPolicy` is `IfNeeded`.
    pub is_reinvocable: bool,
}

macro_rules! view {
    ($webhook:ident, $is_reinvocable:expr) => {
        Webhook {
            name: &$webhook.name,
            client_config: $webhook.client_config.as_ref(),
            rules: &$webhook.rules,
            match_policy: &$webhook.match_policy,
            namespace_selector: $webhook.namespace_selector.as_ref(),
            object_selector: $webhook.object_selector.as_ref(),
            match_conditions: &$webhook.match_conditions,
            review_versions: &$webhook.admission_review_versions,
            timeout_seconds: $webhook.timeout_seconds.unwrap_or(TIMEOUT_SECONDS),
            ignores_failure: $webhook.failure_policy == "Ignore",
            is_reinvocable: $is_reinvocable,
        }
    };
}

impl<'a> From<&'a MutatingWebhook> for Webhook<'a> {
    fn from(webhook: &'a MutatingWebhook) -> Self {
        view!(webhook, webhook.reinvocation_policy == "IfNeeded")
    }
}

impl<'a> From<&'a ValidatingWebhook> for Webhook<'a> {
    fn from(webhook: &'a ValidatingWebhook) -> Self {
        view!(webhook, false)
    }
}

impl<'a> Webhook<'a> {
    /// Returns the version of the resource that the webhook's rules match.
    pub fn matched_version<'r>(&self, request: &'r Attributes) -> Option<&'r str> {
        let rules = self.rules.iter().map(Rule::from);
        matching::matched_version(rules, self.match_policy, request).filter(|_| !request.is_exempt())
    }

    /// Returns the first AdmissionReview version that both sides support.
    pub fn review_version(&self) -> Option<&'a str> {
        let mut versions = self.review_versions.iter().map(String::as_str);
        versions.find(|version| REVIEW_VERSIONS.contains(version))
    }

    /// Returns the time limit of one call.
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout_seconds.unsigned_abs().into())
    }
}

/// Applies the defaults that both kinds of webhook share (Kubernetes, pkg/apis/admissionregistration/v1/defaults.go).
macro_rules! apply_defaults {
    ($webhook:ident) => {{
        use $crate::admission::{matching, validation, webhook};
        $crate::default::set_if_empty(&mut $webhook.failure_policy, "Fail");
        $crate::default::set_if_empty(&mut $webhook.match_policy, matching::EQUIVALENT);
        $webhook.namespace_selector.get_or_insert_default();
        $webhook.object_selector.get_or_insert_default();
        $webhook.timeout_seconds.get_or_insert(webhook::TIMEOUT_SECONDS);
        for rule in &mut $webhook.rules {
            $crate::default::set_if_empty(&mut rule.scope, matching::WILDCARD);
        }
        if let Some(config) = &mut $webhook.client_config {
            validation::default_client_config(config);
        }
    }};
}
pub(crate) use apply_defaults;
