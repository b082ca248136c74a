//! Explains pods that an admission webhook keeps from being created, and webhooks that cannot be reached.

use model::admission::review::Phase;
use model::{Kind, object};
use proto::v1::{Object, Service, ServiceReference};
use state::admission::webhooks::ConfiguredWebhook;
use state::record::millis;

use crate::{Cause, Diagnoser, Severity, cause};

/// The leader retries at least every 10 s, and a call takes up to 30 s. An older FailedCreate event describes a failure that is over.
const EVENT_AGE_MS_MAX: i64 = 60_000;

impl Diagnoser<'_> {
    /// Adds the causes and hints that concern admission webhooks.
    pub(crate) fn explain_webhooks(&self, object: &Object, causes: &mut Vec<Cause>) {
        let kind = object::kind(object);
        let has = |reason: &str| causes.iter().any(|cause| cause.reason == reason);
        let is_waiting = ["Unavailable", "RollingOut", "NotObserved"].into_iter().any(has);
        if matches!(kind, Kind::StatefulSet | Kind::Deployment)
            && is_waiting
            && !has("FailedCreate")
            && let Some(failure) = self.failed_creation(object)
        {
            // The hint of that cause suspects a missing leader.
            causes.retain(|cause| cause.reason != "NotObserved");
            causes.push(failure);
        }
        for (phase, configured) in self.all_webhooks() {
            let service = configured
                .webhook
                .client_config
                .and_then(|config| config.service.as_ref());
            if kind == configuration_kind(phase) && configured.configuration == object::meta(object).name {
                causes
                    .extend(service.map_or_else(Vec::new, |service| self.unreachable(&configured, service)));
            }
            let name = format!("webhook {:?}", configured.webhook.name);
            let is_about_it =
                |cause: &&mut Cause| cause.reason == "FailedCreate" && cause.message.contains(&name);
            for cause in causes.iter_mut().filter(is_about_it) {
                let target = format!(
                    "{}/{}",
                    configuration_kind(phase).singular(),
                    configured.configuration
                );
                cause.hint = match cause.message.contains("failed calling webhook") {
                    true if service.is_some_and(|service| self.is_backend(object, service)) => format!(
                        "the webhook blocks its own pods: exclude them with the namespaceSelector or objectSelector of {target}, or delete \
                         that configuration until they run"
                    ),
                    true => {
                        format!("`ctl why {target}` checks the webhook; `ctl delete {target}` removes it")
                    }
                    false => format!("the webhook belongs to {target}"),
                };
            }
        }
    }

    fn all_webhooks(&self) -> impl Iterator<Item = (Phase, ConfiguredWebhook<'_>)> {
        let phases = [Phase::Mutating, Phase::Validating].into_iter();
        phases.flat_map(|phase| self.state.webhooks(phase).map(move |webhook| (phase, webhook)))
    }

    /// No condition reports a StatefulSet's denied pod or a Deployment's denied ReplicaSet, so the latest event about them is used.
    fn failed_creation(&self, set: &Object) -> Option<Cause> {
        let events = (self.events)(&object::meta(set).uid).into_iter();
        let events = events.filter(|event| {
            matches!(
                event.reason.as_str(),
                "FailedCreate" | "SuccessfulCreate" | "ScalingReplicaSet"
            )
        });
        let time = |event: &proto::v1::Event| millis(event.last_timestamp.as_ref());
        let latest = events.max_by_key(time)?;
        let is_current = latest.reason == "FailedCreate" && self.now_ms - time(&latest) < EVENT_AGE_MS_MAX;
        let message = latest.message.trim_start_matches("Error creating: ");
        (is_current && self.state.has_dynamic_admission())
            .then(|| cause(Severity::Error, &object::display(set), "FailedCreate", message))
    }

    /// Reports a missing Service, or one without endpoints.
    fn unreachable(&self, configured: &ConfiguredWebhook<'_>, reference: &ServiceReference) -> Vec<Cause> {
        let ServiceReference { namespace, name, .. } = reference;
        let problem = match self.find_service(reference) {
            None => "does not exist",
            Some(service)
                if self
                    .diagnose_endpoints(&service)
                    .iter()
                    .any(|it| it.reason == "NoEndpoint") =>
            {
                "has no ready endpoint"
            }
            Some(_) => return Vec::new(),
        };
        let effect = match configured.webhook.ignores_failure {
            true => "skip it",
            false => "are rejected",
        };
        let subject = format!("webhook/{}", configured.webhook.name);
        let message = format!("its Service {namespace}/{name} {problem}, so matching requests {effect}");
        let finding = cause(Severity::Error, &subject, "WebhookUnavailable", message);
        vec![finding.hint(format!("`ctl why -n {namespace} service/{name}`; if its operator was uninstalled, delete this configuration"))]
    }

    /// Whether a Service selects the pods of a workload.
    fn is_backend(&self, workload: &Object, reference: &ServiceReference) -> bool {
        let mut copy = workload.clone();
        let template = object::workload_mut(&mut copy).and_then(|pods| pods.template.take());
        let labels = template
            .and_then(|it| it.metadata.clone())
            .unwrap_or_default()
            .labels;
        let selector = self
            .find_service(reference)
            .and_then(|it| it.spec)
            .unwrap_or_default()
            .selector;
        object::meta(workload).namespace == reference.namespace
            && !selector.is_empty()
            && selector.iter().all(|(key, value)| labels.get(key) == Some(value))
    }

    fn find_service(&self, reference: &ServiceReference) -> Option<Service> {
        let key = object::make_key(Kind::Service, &reference.namespace, &reference.name);
        self.state.get(&key).and_then(object::into)
    }
}

fn configuration_kind(phase: Phase) -> Kind {
    match phase {
        Phase::Mutating => Kind::MutatingWebhookConfiguration,
        Phase::Validating => Kind::ValidatingWebhookConfiguration,
    }
}
