//! Describes a Service: its addresses and endpoints.

use model::kinds::endpoint_slice::SERVICE_NAME_LABEL;
use model::kinds::service::{EXTERNAL_NAME, format_external_ips, format_selector, pod_port};
use model::object;
use proto::v1::int_or_string::Value;
use proto::v1::{EndpointSlice, ObjectMeta, Pod, Service, ServicePort, ServiceSpec};

use super::print_field;
use crate::cluster::{Cluster, Query};
use crate::error::CtlError;
use crate::output::{Output, Table};

pub(super) async fn print_service(
    service: &Service,
    cluster: &Cluster,
    out: &mut Output,
) -> Result<(), CtlError> {
    let Some(spec) = &service.spec else { return Ok(()) };
    print_field(out, "Type", &spec.r#type)?;
    if spec.r#type == EXTERNAL_NAME {
        return print_field(out, "Stands for", &spec.external_name);
    }
    print_field(out, "Address", &spec.cluster_ip)?;
    print_field(out, "Outside", &format_external_ips(service))?;
    print_field(out, "Selector", &format_selector(spec))?;
    if spec.session_affinity == "ClientIP" {
        print_field(out, "Affinity", "a client stays with its pod")?;
    }
    print_ports(spec, out)?;
    let meta = service.metadata.clone().unwrap_or_default();
    if spec.selector.is_empty() {
        return print_manual_endpoints(&meta, cluster, out).await;
    }
    let query = Query {
        kind: "Pod".to_owned(),
        namespace: meta.namespace,
        labels: format_selector(spec),
        ..Query::default()
    };
    let pods = match cluster.list(&query).await {
        Ok(list) => list.items,
        // The user may lack permission to list pods.
        Err(CtlError::Rejected(lines)) => {
            return print_field(out, "Endpoints", &format!("unavailable: {}", lines.join("; ")));
        }
        Err(failed) => return Err(failed),
    };
    let pods: Vec<Pod> = pods.into_iter().filter_map(object::into).collect();
    if pods.is_empty() {
        return print_field(out, "Endpoints", "none: no pod has these labels");
    }
    out.line("Endpoints:")?;
    let mut table = Table::new(["  POD", "READY", "ADDRESS", "NODE"]);
    for pod in &pods {
        table.row(endpoint_row(spec, pod));
    }
    out.table(&table)
}

/// Prints the endpoints of a Service without a selector.
async fn print_manual_endpoints(
    meta: &ObjectMeta,
    cluster: &Cluster,
    out: &mut Output,
) -> Result<(), CtlError> {
    let query = Query {
        kind: "EndpointSlice".to_owned(),
        namespace: meta.namespace.clone(),
        labels: format!("{SERVICE_NAME_LABEL}={}", meta.name),
        ..Query::default()
    };
    let slices = match cluster.list(&query).await {
        Ok(list) => list.items,
        Err(CtlError::Rejected(lines)) => {
            return print_field(out, "Endpoints", &format!("unavailable: {}", lines.join("; ")));
        }
        Err(failed) => return Err(failed),
    };
    let slices = slices.into_iter().filter_map(object::into::<EndpointSlice>);
    let places = slices.flat_map(|slice| {
        let ports: Vec<String> = slice.ports.iter().map(|port| port.port.to_string()).collect();
        let addresses = slice
            .endpoints
            .into_iter()
            .flat_map(|endpoint| endpoint.addresses);
        let places = addresses.map(|address| format!("{address}:{}", ports.join(",")));
        places.collect::<Vec<_>>()
    });
    match places.collect::<Vec<_>>().join(" ").as_str() {
        "" => print_field(
            out,
            "Endpoints",
            "none: it selects no pods, and no EndpointSlice names it",
        ),
        places => print_field(out, "Endpoints", places),
    }
}

fn print_ports(spec: &ServiceSpec, out: &mut Output) -> Result<(), CtlError> {
    if spec.ports.is_empty() {
        return Ok(());
    }
    out.line("Ports:")?;
    let mut table = Table::new(["  PORT", "NAME", "TARGET", "NODE PORT"]);
    for port in &spec.ports {
        let node_port = match port.node_port {
            0 => String::new(),
            port => port.to_string(),
        };
        table.row(vec![
            format!("  {}/{}", port.port, port.protocol),
            port.name.clone(),
            format_target_port(port),
            node_port,
        ]);
    }
    out.table(&table)
}

fn format_target_port(port: &ServicePort) -> String {
    match port.target_port.as_ref().and_then(|target| target.value.as_ref()) {
        Some(Value::Number(number)) => number.to_string(),
        Some(Value::Text(name)) => name.clone(),
        None => String::new(),
    }
}

fn endpoint_row(spec: &ServiceSpec, pod: &Pod) -> Vec<String> {
    let meta = pod.metadata.clone().unwrap_or_default();
    let status = pod.status.clone().unwrap_or_default();
    let pod_spec = pod.spec.clone().unwrap_or_default();
    let ready = status
        .conditions
        .iter()
        .any(|it| it.r#type == "Ready" && it.status == "True");
    let ready = match (ready, &meta.deletion_timestamp) {
        (false, _) => "no",
        (true, None) => "yes",
        (true, Some(_)) => "ending",
    };
    let ports = spec.ports.iter().map(|port| match pod_port(port, &pod_spec) {
        0 => "-".to_owned(),
        port => port.to_string(),
    });
    let address = match (status.pod_ip.as_str(), ports.collect::<Vec<_>>().join(",")) {
        ("", _) => String::new(),
        (address, ports) if ports.is_empty() => address.to_owned(),
        (address, ports) => format!("{address}:{ports}"),
    };
    vec![
        format!("  {}", meta.name),
        ready.to_owned(),
        address,
        pod_spec.node_name,
    ]
}
