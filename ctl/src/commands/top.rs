//! `ctl top pods` and `ctl top nodes`: shows CPU and memory usage.

use std::cmp::Reverse;
use std::collections::HashMap;

use clap::{Subcommand, ValueEnum};
use model::{Kind, quantity};
use proto::v1::{Node, Quantity};
use rpc::v1::{ContainerUsage, Measured, TopRequest};

use crate::cluster::{Cluster, Query};
use crate::error::CtlError;
use crate::output::{Output, Table};

const CPU: &str = "CPU(cores)";
const MEMORY: &str = "MEMORY(bytes)";

#[derive(clap::Args)]
pub(crate) struct TopArgs {
    #[command(subcommand)]
    verb: TopCommand,
}

#[derive(Subcommand)]
enum TopCommand {
    /// Show the CPU and memory usage of pods
    #[command(visible_aliases = ["pod", "po"])]
    Pods(TopPodsArgs),
    /// Show the CPU and memory usage of nodes, also as a percentage of allocatable
    #[command(visible_aliases = ["node", "no"])]
    Nodes(CommonTopArgs),
}

#[derive(clap::Args)]
struct TopPodsArgs {
    #[command(flatten)]
    shown: CommonTopArgs,
    /// List the pods of all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Show one row for each container
    #[arg(long)]
    containers: bool,
}

#[derive(clap::Args)]
struct CommonTopArgs {
    /// Show only the object with this name
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Filter by label, such as app=web,tier!=db
    #[arg(
        short = 'l',
        long,
        value_name = "SELECTOR",
        default_value = "",
        hide_default_value = true
    )]
    selector: String,
    /// Sort by this resource, the highest usage first
    #[arg(long, value_name = "RESOURCE")]
    sort_by: Option<SortKey>,
    /// Omit the column headings
    #[arg(long)]
    no_headers: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum SortKey {
    Cpu,
    Memory,
}

/// Fetches the usage and prints it in kubectl's table format.
pub(crate) async fn run(args: TopArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    match args.verb {
        TopCommand::Pods(args) => {
            let namespace = match args.all_namespaces {
                true => "",
                false => cluster.namespace.as_str(),
            };
            let items = args.shown.fetch_usage(Kind::Pod, namespace, cluster).await?;
            let mut heading = Vec::new();
            heading.extend(args.all_namespaces.then_some("NAMESPACE"));
            heading.extend(args.containers.then_some("POD"));
            heading.extend(["NAME", CPU, MEMORY]);
            let rows = items.iter().flat_map(|pod| args.rows(pod)).collect();
            args.shown.print(&heading, rows, out)
        }
        TopCommand::Nodes(shown) => {
            let items = shown.fetch_usage(Kind::Node, "", cluster).await?;
            let query = Query {
                kind: Kind::Node.as_str().to_owned(),
                namespace: String::new(),
                labels: shown.selector.clone(),
                fields: String::new(),
            };
            let nodes = cluster.list(&query).await?.items.into_iter();
            let nodes = nodes.filter_map(model::object::into::<Node>);
            let capacity: HashMap<String, Allocatable> = nodes.filter_map(Allocatable::from_node).collect();
            let heading = ["NAME", CPU, "CPU(%)", MEMORY, "MEMORY(%)"];
            let rows = items.iter().map(|node| node_row(node, &capacity)).collect();
            shown.print(&heading, rows, out)
        }
    }
}

impl CommonTopArgs {
    async fn fetch_usage(
        &self,
        kind: Kind,
        namespace: &str,
        cluster: &Cluster,
    ) -> Result<Vec<Measured>, CtlError> {
        let request = TopRequest {
            kind: kind.as_str().to_owned(),
            namespace: namespace.to_owned(),
            label_selector: self.selector.clone(),
            name: self.name.clone().unwrap_or_default(),
        };
        let response = cluster
            .call(request, async |mut api, request| api.top(request).await)
            .await
            .map_err(|status| cluster.convert_status(status))?;
        let mut items = response.items;
        if items.is_empty() {
            let message = match &self.name {
                Some(name) => format!("no metrics are available for {} {name} yet", kind.singular()),
                None => format!(
                    "no matching {0} exist, or they have no metrics yet: nodes report the usage of {0} every 15 s",
                    kind.plural()
                ),
            };
            return Err(CtlError::rejected(message));
        }
        match self.sort_by {
            Some(SortKey::Cpu) => items.sort_by_key(|item| Reverse(total_usage(&item.containers).0)),
            Some(SortKey::Memory) => items.sort_by_key(|item| Reverse(total_usage(&item.containers).1)),
            None => {}
        }
        Ok(items)
    }

    fn print(&self, heading: &[&str], rows: Vec<Vec<String>>, out: &mut Output) -> Result<(), CtlError> {
        if self.no_headers {
            return rows.into_iter().try_for_each(|row| out.row(row));
        }
        let mut table = Table::new(heading.iter().copied());
        rows.into_iter().for_each(|row| table.row(row));
        out.table(&table)
    }
}

impl TopPodsArgs {
    fn rows(&self, pod: &Measured) -> Vec<Vec<String>> {
        let row = |names: &[&str], used: (u64, u64)| {
            let namespace = self.all_namespaces.then(|| pod.namespace.clone());
            let names = names.iter().map(|name| (*name).to_owned());
            let used = [format_millicores(used.0), format_mebibytes(used.1)];
            namespace.into_iter().chain(names).chain(used).collect()
        };
        if !self.containers {
            return vec![row(&[&pod.name], total_usage(&pod.containers))];
        }
        let each = pod.containers.iter();
        each.map(|it| row(&[&pod.name, &it.name], (it.cpu, it.memory)))
            .collect()
    }
}

/// A node's allocatable resources: CPU in microseconds per second, and memory in bytes.
struct Allocatable {
    cpu: u64,
    memory: u64,
}

impl Allocatable {
    fn from_node(node: Node) -> Option<(String, Allocatable)> {
        let allocatable = node.status?.allocatable;
        let amount =
            |name: &str| quantity::from_proto(allocatable.get(name).unwrap_or(&Quantity::default())).ok();
        let capacity = Allocatable {
            cpu: u64::try_from(amount("cpu")?.cpu_millis())
                .ok()?
                .saturating_mul(1000),
            memory: u64::try_from(amount("memory")?.bytes()).ok()?,
        };
        Some((node.metadata?.name, capacity))
    }
}

fn node_row(node: &Measured, capacity: &HashMap<String, Allocatable>) -> Vec<String> {
    let (cpu, memory) = total_usage(&node.containers);
    let capacity = capacity.get(&node.name);
    let share = |used: u64, of: Option<u64>| match of {
        Some(of) if of > 0 => format!("{}%", u128::from(used) * 100 / u128::from(of)),
        _ => "<unknown>".to_owned(),
    };
    vec![
        node.name.clone(),
        format_millicores(cpu),
        share(cpu, capacity.map(|capacity| capacity.cpu)),
        format_mebibytes(memory),
        share(memory, capacity.map(|capacity| capacity.memory)),
    ]
}

fn total_usage(containers: &[ContainerUsage]) -> (u64, u64) {
    let add = |(cpu, memory): (u64, u64), it: &ContainerUsage| {
        (cpu.saturating_add(it.cpu), memory.saturating_add(it.memory))
    };
    containers.iter().fold((0, 0), add)
}

/// Formats CPU usage in millicores, rounded up.
fn format_millicores(micros: u64) -> String {
    format!("{}m", micros.div_ceil(1000))
}

fn format_mebibytes(bytes: u64) -> String {
    format!("{}Mi", bytes >> 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured(name: &str, containers: &[(&str, u64, u64)]) -> Measured {
        let containers = containers.iter().map(|(name, cpu, memory)| ContainerUsage {
            name: (*name).to_owned(),
            cpu: *cpu,
            memory: *memory,
        });
        Measured {
            namespace: "shop".to_owned(),
            name: name.to_owned(),
            containers: containers.collect(),
        }
    }

    #[test]
    fn a_pod_is_the_sum_of_its_containers() {
        let pod = measured("web", &[("a", 1500, 3 << 20), ("b", 250_000, 1 << 20)]);
        let pods = |all_namespaces, containers| TopPodsArgs {
            shown: CommonTopArgs {
                name: None,
                selector: String::new(),
                sort_by: None,
                no_headers: false,
            },
            all_namespaces,
            containers,
        };
        assert_eq!(pods(false, false).rows(&pod), [["web", "252m", "4Mi"]]);
        assert_eq!(
            pods(true, true).rows(&pod),
            [
                ["shop", "web", "a", "2m", "3Mi"],
                ["shop", "web", "b", "250m", "1Mi"]
            ]
        );
    }

    #[test]
    fn node_usage_is_a_percentage_of_allocatable() {
        let node = measured("n1", &[("", 500_000, 1 << 30)]);
        let capacity = Allocatable {
            cpu: 2_000_000,
            memory: 4 << 30,
        };
        let known = HashMap::from([("n1".to_owned(), capacity)]);
        assert_eq!(node_row(&node, &known), ["n1", "500m", "25%", "1024Mi", "25%"]);
        assert_eq!(node_row(&node, &HashMap::new())[2], "<unknown>");
    }
}
