//! Prints the result of a simulation as tables.

use client::key::display_key;
use rpc::v1::{NodeLossPrediction, PodPrediction, ServicePrediction, SimulateResponse, SimulationReport};

use crate::error::CtlError;
use crate::output::{Output, Table};

/// More pods of one workload than this share a row, if they have the same fate.
const SEPARATE_PODS_MAX: usize = 5;

pub(super) fn print(
    response: &SimulateResponse,
    is_each_node: bool,
    out: &mut Output,
) -> Result<(), CtlError> {
    let reports = response.report.iter();
    let mut tables = Vec::from_iter(reports.flat_map(report_tables));
    tables.push(node_table(&response.nodes));
    // The first line is the heading.
    tables.retain(|table| table.lines().len() > 1);
    for table in &tables {
        out.table(table)?;
        out.line("")?;
    }
    let (problems, omitted) = response
        .report
        .as_ref()
        .map_or((0, 0), |it| (it.problems, it.omitted));
    for note in response.report.iter().flat_map(|report| &report.notes) {
        out.line(format_args!("note: {note}"))?;
    }
    if omitted > 0 {
        out.line(format_args!("note: {omitted} more entries are not shown"))?;
    }
    match problems {
        0 if is_each_node => {}
        0 if tables.is_empty() => out.line("No pod is affected.")?,
        0 => out.line("No problems.")?,
        1 => out.line("1 problem.")?,
        _ => out.line(format_args!("{problems} problems."))?,
    }
    if is_each_node {
        let reports = response.nodes.iter().flat_map(|node| &node.report);
        let (critical, all) = (
            reports.filter(|report| report.problems > 0).count(),
            response.nodes.len(),
        );
        out.line(format_args!(
            "Single points of failure: {critical} of {all} nodes."
        ))?;
    }
    Ok(())
}

fn report_tables(report: &SimulationReport) -> [Table; 3] {
    let mut workloads = Table::new(["NAMESPACE", "WORKLOAD", "READY NOW", "LOWEST", "AFTER", "REASON"]);
    for it in &report.workloads {
        let key = it.workload.clone().unwrap_or_default();
        let counts = [it.ready_before, it.ready_lowest, it.ready_after].map(|count| count.to_string());
        let cells = [key.namespace.clone(), display_key(&key)]
            .into_iter()
            .chain(counts);
        workloads.row(cells.chain([it.reason.clone()]).collect());
    }
    let mut others = Table::new(["NAMESPACE", "OBJECT", "PROBLEM"]);
    other_problems(report).for_each(|cells| others.row(cells.into()));
    [pod_table(&report.pods), workloads, others]
}

fn pod_table(pods: &[PodPrediction]) -> Table {
    let mut table = Table::new([
        "NAMESPACE",
        "POD",
        "WORKLOAD",
        "CAUSE",
        "OUTCOME",
        "FROM",
        "TO",
        "REASON",
    ]);
    for group in pods.chunk_by(have_same_fate) {
        for pods in group.chunks(if group.len() > SEPARATE_PODS_MAX {
            group.len()
        } else {
            1
        }) {
            let pod = &pods[0];
            let node =
                |name: fn(&PodPrediction) -> &String| match pods.iter().all(|other| name(other) == name(pod))
                {
                    true => name(pod).clone(),
                    false => "(several)".to_owned(),
                };
            let name = match pods.len() {
                1 if pod.name.is_empty() => "(new)".to_owned(),
                1 => pod.name.clone(),
                count => format!("({count} pods)"),
            };
            table.row(vec![
                pod.namespace.clone(),
                name,
                pod.workload.as_ref().map(display_key).unwrap_or_default(),
                pod.cause.clone(),
                pod.outcome.clone(),
                node(|pod| &pod.from_node),
                match pod.outcome == "Running" {
                    true => node(|pod| &pod.to_node),
                    false => String::new(),
                },
                pod.reason.clone(),
            ]);
        }
    }
    table
}

fn have_same_fate(one: &PodPrediction, other: &PodPrediction) -> bool {
    one.workload.is_some()
        && (&one.workload, &one.cause, &one.outcome, &one.reason)
            == (&other.workload, &other.cause, &other.outcome, &other.reason)
}

/// Returns the namespace, name and problem of each Service, PodDisruptionBudget and volume.
fn other_problems(report: &SimulationReport) -> impl Iterator<Item = [String; 3]> {
    let services = report.services.iter();
    let services = services.map(|it| {
        [
            it.namespace.clone(),
            format!("service/{}", it.name),
            describe_outage(it),
        ]
    });
    let budgets = report.budgets.iter().map(|it| {
        let problem = format!("blocks the drain: {}", it.reason);
        [it.namespace.clone(), format!("pdb/{}", it.name), problem]
    });
    let volumes = report.volumes.iter().map(|it| {
        let problem = format!("is unreachable: its data is on {}", it.node);
        [it.namespace.clone(), format!("pvc/{}", it.claim), problem]
    });
    services.chain(budgets).chain(volumes)
}

fn describe_outage(service: &ServicePrediction) -> String {
    match service.endpoints_after {
        0 => "loses all endpoints".to_owned(),
        _ => "has no endpoint until a replacement is ready".to_owned(),
    }
}

/// Returns one row for each problem that the loss of a node causes.
fn node_table(nodes: &[NodeLossPrediction]) -> Table {
    let mut table = Table::new(["LOST NODE", "NAMESPACE", "OBJECT", "PROBLEM"]);
    for (node, report) in nodes
        .iter()
        .filter_map(|it| Some((&it.node, it.report.as_ref()?)))
    {
        let pods = report.pods.iter().map(|it| {
            let name = match &it.workload {
                Some(workload) if it.name.is_empty() => display_key(workload),
                _ => format!("pod/{}", it.name),
            };
            [
                it.namespace.clone(),
                name,
                format!("{}: {}", it.outcome, it.reason),
            ]
        });
        let workloads = report.workloads.iter().map(|it| {
            let key = it.workload.clone().unwrap_or_default();
            [key.namespace.clone(), display_key(&key), it.reason.clone()]
        });
        let omitted = (report.omitted > 0).then(|| {
            [
                String::new(),
                String::new(),
                format!("and {} more", report.omitted),
            ]
        });
        for cells in other_problems(report).chain(pods).chain(workloads).chain(omitted) {
            table.row([node.clone()].into_iter().chain(cells).collect());
        }
    }
    table
}
