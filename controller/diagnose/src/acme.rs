//! Diagnoses automatic certificates, also on behalf of the Ingresses and Gateways that request them.

use model::kinds::acme::{Phase, READY, requested_issuer};
use model::rules::Progress;
use model::{Kind, crd, object};
use proto::v1::{AcmeCertificate, Object};
use state::record::millis;

use crate::{Cause, Diagnoser, Severity, cause, format_duration, is_condition_true};

impl Diagnoser<'_> {
    /// Reports the state of an AcmeCertificate, or of each certificate that an Ingress or a Gateway requests.
    pub(crate) fn automatic_certificates(&self, object: &Object) -> Vec<Cause> {
        let meta = object::meta(object);
        let requester = match object::kind(object) {
            Kind::Ingress => format!("Ingress/{}", meta.name),
            Kind::CustomObject => format!("Gateway/{}", crd::split_name(&meta.name).1),
            _ => return Vec::new(),
        };
        let namespace = requested_issuer(meta).map(|_| meta.namespace.as_str());
        let records = namespace
            .into_iter()
            .flat_map(|it| self.state.entries(Kind::AcmeCertificate, Some(it), None));
        let certificates = records.filter_map(|(_, record)| record.typed::<AcmeCertificate>());
        let own = certificates.filter(|it| {
            it.spec
                .as_ref()
                .is_some_and(|spec| spec.requested_by.contains(&requester))
        });
        own.map(|certificate| self.diagnose_automatic_certificate(certificate))
            .collect()
    }

    pub(crate) fn diagnose_automatic_certificate(&self, certificate: &AcmeCertificate) -> Cause {
        let status = certificate.status.clone().unwrap_or_default();
        let whole = object::from(certificate.clone());
        let (subject, phase) = (object::display(&whole), Phase::from_certificate(certificate));
        let mut message = match object::progress(&whole, self.now_ms / 1000) {
            Progress::Reached => status.message,
            Progress::Waiting(message) | Progress::Failed(message) => message,
        };
        let left = |time: Option<_>| format_duration(millis(time.as_ref()) - self.now_ms);
        if phase == Phase::Ready {
            message += &format!("; its renewal starts in {}", left(status.renewal_time));
        }
        if is_condition_true(&status.conditions, READY) {
            message += &format!("; it expires in {}", left(status.not_after));
        }
        let (severity, hint) = match phase {
            Phase::Ready | Phase::Renewing => (Severity::Info, String::new()),
            Phase::Pending | Phase::Ordering => (Severity::Waiting, String::new()),
            Phase::Refused => (Severity::Error, String::new()),
            Phase::Backoff => {
                let namespace = &object::meta(&whole).namespace;
                let hint = format!(
                    "the CA must reach the nodes at port 80 or 443 of each host; after a fix, `ctl delete {subject} -n {namespace}` \
                     retries at once"
                );
                (Severity::Error, hint)
            }
        };
        cause(
            severity,
            &subject,
            &format!("Certificate{}", phase.as_str()),
            message,
        )
        .hint(hint)
    }
}
