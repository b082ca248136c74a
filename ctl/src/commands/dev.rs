//! The arguments of `ctl dev`, which every platform accepts. The implementation, `crate::dev`, exists only on Linux.

use std::path::PathBuf;

use clap::Subcommand;

/// The default of `--subnet`.
pub(crate) const DEFAULT_SUBNET: &str = "10.89.0.0";

#[derive(clap::Args)]
pub(crate) struct DevArgs {
    #[command(subcommand)]
    pub(crate) verb: DevCommand,
}

#[derive(Subcommand)]
pub(crate) enum DevCommand {
    /// Start a cluster on this machine and make it the current context
    Up(UpArgs),
    /// Stop the cluster and delete its data, logs, network and context
    Down(ClusterName),
    /// List the cluster's controller and agent processes
    Status(StatusArgs),
}

/// Selects one of the development clusters on this machine.
#[derive(clap::Args, Clone)]
pub(crate) struct ClusterName {
    /// Name of the cluster; also names its context, bridge, cgroup and directories
    #[arg(long, default_value = "dev", value_name = "NAME")]
    pub(crate) name: String,
}

#[derive(clap::Args)]
pub(crate) struct UpArgs {
    #[command(flatten)]
    pub(crate) which: ClusterName,
    /// Number of controllers: 1, 3 or 5
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = parse_controllers)]
    pub(crate) controllers: u32,
    /// Number of nodes
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) nodes: u32,
    /// The /24 subnet of controllers and nodes, unique for each cluster on this machine. Controllers use its first address
    #[arg(long, default_value = DEFAULT_SUBNET, value_name = "ADDRESS")]
    pub(crate) subnet: std::net::Ipv4Addr,
    /// Directory of the Bulkhead binaries [default: the directory of ctl]
    #[arg(long, value_name = "DIR")]
    pub(crate) bin_dir: Option<PathBuf>,
    /// Extra argument for each agent; may be repeated
    #[arg(long, value_name = "ARGUMENT", allow_hyphen_values = true)]
    pub(crate) agent_arg: Vec<String>,
    /// Extra argument for each `bulkhead-controller run`; may be repeated
    #[arg(long, value_name = "ARGUMENT", allow_hyphen_values = true)]
    pub(crate) controller_arg: Vec<String>,
    /// Seconds to wait for the cluster to become ready
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    pub(crate) timeout: u64,
}

#[derive(clap::Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) which: ClusterName,
    /// Output format; without it, a table
    #[arg(short, long, value_name = "FORMAT", value_parser = ["json"])]
    pub(crate) output: Option<String>,
}

fn parse_controllers(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(count @ (1 | 3 | 5)) => Ok(count),
        _ => Err("a cluster has 1, 3 or 5 controllers".to_owned()),
    }
}
