//! Describes an Ingress: its addresses, rules and backends.

use model::kinds::ingress::{addresses, certificates, class};
use proto::v1::{Ingress, IngressBackend};

use super::{conditions, field};
use crate::error::CtlError;
use crate::output::{Output, Table};

pub(super) fn ingress(ingress: &Ingress, out: &mut Output) -> Result<(), CtlError> {
    let Some(spec) = &ingress.spec else { return Ok(()) };
    field(out, "Class", class(ingress))?;
    field(out, "Address", &addresses(ingress))?;
    if let Some(backend) = &spec.default_backend {
        field(out, "Default backend", &place(backend))?;
    }
    if !spec.tls.is_empty() {
        out.line("TLS:")?;
        let mut table = Table::new(["  SECRET", "HOSTS"]);
        for (secret, hosts) in certificates(spec) {
            let hosts = match hosts.is_empty() {
                true => "*".to_owned(),
                false => hosts.join(", "),
            };
            table.row(vec![format!("  {secret}"), hosts]);
        }
        out.table(&table)?;
    }
    if !spec.rules.is_empty() {
        out.line("Rules:")?;
        let mut table = Table::new(["  HOST", "PATH", "TYPE", "BACKEND"]);
        for rule in &spec.rules {
            let host = if rule.host.is_empty() { "*" } else { &rule.host };
            for path in rule.http.iter().flat_map(|http| &http.paths) {
                table.row(vec![
                    format!("  {host}"),
                    path.path.clone(),
                    path.path_type.clone(),
                    path.backend.as_ref().map(place).unwrap_or_default(),
                ]);
            }
        }
        out.table(&table)?;
    }
    let said = ingress
        .status
        .as_ref()
        .map_or(&[][..], |status| &status.conditions);
    conditions(out, said)
}

/// Formats a backend as `web:80`.
fn place(backend: &IngressBackend) -> String {
    let service = backend.service.clone().unwrap_or_default();
    let port = service.port.unwrap_or_default();
    match port.name.as_str() {
        "" => format!("{}:{}", service.name, port.number),
        name => format!("{}:{name}", service.name),
    }
}
