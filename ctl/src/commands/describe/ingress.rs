//! Describes an Ingress: its addresses, rules and backends.

use model::kinds::ingress::{certificates, class_name, format_addresses};
use proto::v1::{Ingress, IngressBackend};

use super::{print_conditions, print_field};
use crate::error::CtlError;
use crate::output::{Output, Table};

pub(super) fn print_ingress(ingress: &Ingress, out: &mut Output) -> Result<(), CtlError> {
    let Some(spec) = &ingress.spec else { return Ok(()) };
    print_field(out, "Class", class_name(ingress))?;
    print_field(out, "Address", &format_addresses(ingress))?;
    if let Some(backend) = &spec.default_backend {
        print_field(out, "Default backend", &format_backend(backend))?;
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
                    path.backend.as_ref().map(format_backend).unwrap_or_default(),
                ]);
            }
        }
        out.table(&table)?;
    }
    let status_conditions = ingress
        .status
        .as_ref()
        .map_or(&[][..], |status| &status.conditions);
    print_conditions(out, status_conditions)
}

/// Formats a backend as `web:80`.
fn format_backend(backend: &IngressBackend) -> String {
    let service = backend.service.clone().unwrap_or_default();
    let port = service.port.unwrap_or_default();
    match port.name.as_str() {
        "" => format!("{}:{}", service.name, port.number),
        name => format!("{}:{name}", service.name),
    }
}
