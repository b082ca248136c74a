//! Explains why a Service with a pool address is not reachable from outside.

use model::annotations::load_balancer::POOL;
use model::kinds::service::ANNOUNCED;
use proto::v1::Service;

use crate::{Cause, Severity, cause, condition};

/// Reports the condition `Announced`, unless it is true.
pub(crate) fn unannounced_address(service: &Service) -> Option<Cause> {
    let announced = condition(&service.status.as_ref()?.conditions, ANNOUNCED)?;
    let (severity, hint) = match announced.reason.as_str() {
        _ if announced.status == "True" => return None,
        "Probing" => (Severity::Waiting, String::new()),
        "AddressPoolExhausted" => (
            Severity::Error,
            "add addresses to the pool, or delete a Service that has one; `ctl get addresspools` shows the usage".to_owned(),
        ),
        "NoAddressPool" => (
            Severity::Error,
            format!("create an AddressPool, or name an existing one in the annotation {POOL}"),
        ),
        "AddressNotInPool" | "AddressTaken" => (
            Severity::Error,
            "request a free address of a pool, or remove the request; `ctl get addresspools` lists the pools".to_owned(),
        ),
        "AddressPoolReserved" => (
            Severity::Error,
            "request another pool, or add this namespace to spec.namespaces of the AddressPool".to_owned(),
        ),
        "AddressInUse" => (
            Severity::Error,
            "free the address on that machine, or set another one in spec.loadBalancerIP".to_owned(),
        ),
        _ => (
            Severity::Error,
            "check `ctl get nodes --show-labels` and the nodeSelector of the AddressPool".to_owned(),
        ),
    };
    let subject = format!("service/{}", service.metadata.as_ref()?.name);
    Some(cause(severity, &subject, &announced.reason, announced.message.as_str()).hint(hint))
}
