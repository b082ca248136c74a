//! Diagnoses GatewayClasses, Gateways and routes: their conditions, the pods of their backends, and their certificates.

use model::kinds::acme::requested_issuer;
use model::kinds::ingress::SHARE_HOSTS;
use model::{Kind, object};
use proto::Feature;
use proto::v1::{IngressServiceBackend, Object, ServiceBackendPort};
use state::HostOwners;
use state::kinds::gateways::diagnosis::{self, RouteReferences};
use state::kinds::gateways::{CONTROLLER_NAME, Id, Resource};

use crate::{Cause, Diagnoser, Severity, cause};

impl Diagnoser<'_> {
    /// Returns `None` for other kinds, and for objects of other controllers.
    pub(crate) fn diagnose_gateway_api(&self, object: &Object) -> Option<Vec<Cause>> {
        let id = Id::from_object(object)?;
        let subject = subject(&id);
        let mut causes = match id.resource {
            Resource::GatewayClass => {
                diagnosis::is_built_in_class(object).then(|| conditions(&id, object))?
            }
            Resource::Gateway => self.diagnose_gateway(&id, object)?,
            Resource::ReferenceGrant | Resource::BackendTlsPolicy => return None,
            Resource::HttpRoute | Resource::GrpcRoute | Resource::TlsRoute => {
                self.diagnose_route(&id, object)?
            }
        };
        if !self.state.supports(Feature::GatewayApi) {
            let message = format!(
                "the Gateway API needs schema level {}",
                Feature::GatewayApi.level()
            );
            let hint = "upgrade all controllers; `ctl cluster members` shows their levels";
            causes.push(cause(Severity::Error, &subject, "NotServed", message).hint(hint));
        }
        Some(causes)
    }

    /// Reports the hosts of an Ingress, Gateway or route that several namespaces use without the owner's consent.
    pub(crate) fn contested_hosts(&self, object: &Object) -> Vec<Cause> {
        let owners = HostOwners::new(self.state);
        let report = |reason, message: String| {
            let subject = Id::from_object(object).map_or_else(
                || format!("ingress/{}", object::meta(object).name),
                |id| subject(&id),
            );
            cause(Severity::Info, &subject, reason, message)
        };
        let as_guest = owners
            .unshared_host(object)
            .map(|error| report("HostNotShared", error.message));
        let as_owner = owners.uninvited_guest(object).map(|(guest, host)| {
            let host = if host.is_empty() {
                "all unnamed hosts"
            } else {
                &host
            };
            report(
                "HostContested",
                format!("namespace {guest} also has rules for {host}, and can receive those requests"),
            )
            .hint(format!(
                "have those rules removed, or allow them with the annotation {SHARE_HOSTS}={guest}"
            ))
        });
        as_guest.into_iter().chain(as_owner).collect()
    }

    fn diagnose_gateway(&self, id: &Id, gateway: &Object) -> Option<Vec<Cause>> {
        let (name, subject) = (diagnosis::class_name(gateway), subject(id));
        let Some(class) = self
            .state
            .gateway_api_object(&Id::new(Resource::GatewayClass, "", &name))
        else {
            let message = format!("there is no GatewayClass {name}");
            let hint = format!("create a GatewayClass of that name with controllerName: {CONTROLLER_NAME}");
            return Some(vec![
                cause(Severity::Error, &subject, "NotServed", message).hint(hint),
            ]);
        };
        let mut causes = diagnosis::is_built_in_class(class).then(|| conditions(id, gateway))?;
        let (namespace, has_issuer) = (
            &id.name.namespace,
            requested_issuer(object::meta(gateway)).is_some(),
        );
        for (secret, hostname) in diagnosis::local_certificates(gateway) {
            if has_issuer && self.state.has_record(Kind::AcmeCertificate, namespace, &secret) {
                // The state of the order explains a missing or expiring certificate.
                let missing = format!("Secret {namespace}/{secret} does not exist");
                causes.retain(|cause| !cause.message.ends_with(&missing));
            } else if self.state.has_record(Kind::Secret, namespace, &secret) {
                let hosts = Vec::from_iter(Some(hostname.as_str()).filter(|host| !host.is_empty()));
                causes.extend(self.diagnose_certificate(&subject, namespace, &secret, &hosts));
            }
        }
        Some(causes)
    }

    fn diagnose_route(&self, id: &Id, route: &Object) -> Option<Vec<Cause>> {
        let (references, subject) = (RouteReferences::from_route(id, route), subject(id));
        let (mut causes, mut is_built_in) = (conditions(id, route), false);
        for parent in &references.gateways {
            let Some(gateway) = self.state.gateway_api_object(parent) else {
                let message = format!("there is no Gateway {}", parent.name);
                causes.push(cause(Severity::Error, &subject, "NoGateway", message));
                continue;
            };
            is_built_in |= self.state.is_built_in_gateway(gateway);
            let parent_causes = self.diagnose_gateway(parent, gateway).unwrap_or_default();
            // The reader may lack access to another namespace, so only the existence of its problems is reported.
            if parent.name.namespace == id.name.namespace {
                causes.extend(parent_causes);
            } else if parent_causes.iter().any(|cause| cause.severity != Severity::Info) {
                let message = format!(
                    "Gateway {} has a problem, which may affect this route",
                    parent.name
                );
                let hint = format!(
                    "`ctl why gateway/{} -n {}` explains it",
                    parent.name.name, parent.name.namespace
                );
                causes.push(cause(Severity::Waiting, &subject, "GatewayNotReady", message).hint(hint));
            }
        }
        if is_built_in && !causes.iter().any(|cause| cause.reason == "BackendNotFound") {
            causes.extend(self.diagnose_route_backends(route, &subject, references));
        }
        (is_built_in || !causes.is_empty()).then_some(causes)
    }

    /// Checks the pods of the backends in the route's own namespace.
    fn diagnose_route_backends(
        &self,
        route: &Object,
        subject: &str,
        references: RouteReferences,
    ) -> Vec<Cause> {
        let namespace = &object::meta(route).namespace;
        let backends = references.backends.into_iter();
        let local = backends.filter(|(service, _)| service.namespace == *namespace);
        let causes = local.flat_map(|(service, port)| {
            let backend = IngressServiceBackend {
                name: service.name,
                port: Some(ServiceBackendPort {
                    name: String::new(),
                    number: port.cast_signed(),
                }),
            };
            self.diagnose_backend(subject, namespace, &backend)
        });
        causes.collect()
    }
}

fn subject(id: &Id) -> String {
    format!("{}/{}", id.resource.kind().to_ascii_lowercase(), id.name.name)
}

fn conditions(id: &Id, object: &Object) -> Vec<Cause> {
    let findings = diagnosis::findings(object).into_iter();
    let causes = findings.map(|finding| {
        let severity = match finding.reason.as_str() {
            "AddressNotAssigned" | "Pending" => Severity::Waiting,
            _ => Severity::Error,
        };
        cause(severity, &subject(id), &finding.reason, finding.message)
    });
    causes.collect()
}
