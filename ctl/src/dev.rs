//! `ctl dev up|down|status`: runs a whole cluster on this machine.
//!
//! Each agent is a real node in its own network namespace. A bridge connects the nodes to the controllers, which run in the namespace
//! of `ctl`. The binaries and their flags are those of a real installation; `ctl` links none of their code.
//! `down` inspects the kernel and the file system instead of relying on the record of `up`, so it also cleans up after an
//! interrupted start.

mod addresses;
mod deadline;
mod down;
mod layout;
mod network;
mod process;
mod up;

use std::path::PathBuf;

use clap::Subcommand;

use self::layout::{ClusterRecord, Layout};
use crate::error::CtlError;
use crate::output::{Output, Table};

#[derive(clap::Args)]
pub(crate) struct DevArgs {
    #[command(subcommand)]
    verb: DevCommand,
}

#[derive(Subcommand)]
enum DevCommand {
    /// Start a cluster on this machine and make it the current context
    Up(UpArgs),
    /// Stop the cluster and delete its data, logs, network and context
    Down(ClusterName),
    /// List the cluster's controller and agent processes
    Status(StatusArgs),
}

/// Selects one of the development clusters on this machine.
#[derive(clap::Args, Clone)]
struct ClusterName {
    /// Name of the cluster; also names its context, bridge, cgroup and directories
    #[arg(long, default_value = "dev", value_name = "NAME")]
    name: String,
}

#[derive(clap::Args)]
struct UpArgs {
    #[command(flatten)]
    which: ClusterName,
    /// Number of controllers: 1, 3 or 5
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = parse_controllers)]
    controllers: u32,
    /// Number of nodes
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    nodes: u32,
    /// The /24 subnet of controllers and nodes, unique for each cluster on this machine. Controllers use its first address
    #[arg(long, default_value = addresses::DEFAULT_SUBNET, value_name = "ADDRESS")]
    subnet: std::net::Ipv4Addr,
    /// Directory of the Bulkhead binaries [default: the directory of ctl]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Extra argument for each agent; may be repeated
    #[arg(long, value_name = "ARGUMENT", allow_hyphen_values = true)]
    agent_arg: Vec<String>,
    /// Extra argument for each `bulkhead-controller run`; may be repeated
    #[arg(long, value_name = "ARGUMENT", allow_hyphen_values = true)]
    controller_arg: Vec<String>,
    /// Seconds to wait for the cluster to become ready
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    timeout: u64,
}

#[derive(clap::Args)]
struct StatusArgs {
    #[command(flatten)]
    which: ClusterName,
    /// Output format; without it, a table
    #[arg(short, long, value_name = "FORMAT", value_parser = ["json"])]
    output: Option<String>,
}

fn parse_controllers(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(count @ (1 | 3 | 5)) => Ok(count),
        _ => Err("a cluster has 1, 3 or 5 controllers".to_owned()),
    }
}

/// Runs `ctl dev`.
pub(crate) async fn run(args: DevArgs, config: PathBuf, out: &mut Output) -> Result<(), CtlError> {
    match args.verb {
        DevCommand::Up(args) => {
            let layout = Layout::new(&args.which.name)?;
            up::up(&layout, &args, &config, out).await
        }
        DevCommand::Down(which) => down::down(&Layout::new(&which.name)?, &config, out).await,
        DevCommand::Status(args) => status(&args, out),
    }
}

fn status(args: &StatusArgs, out: &mut Output) -> Result<(), CtlError> {
    let layout = Layout::new(&args.which.name)?;
    let cluster = ClusterRecord::read(&layout)?.ok_or_else(|| {
        CtlError::rejected(format!(
            "no cluster `{}` on this machine; create it with `ctl dev up`",
            layout.name
        ))
    })?;
    if args.output.is_some() {
        let text =
            serde_json::to_string_pretty(&cluster).map_err(|error| CtlError::rejected(error.to_string()))?;
        return out.line(text);
    }
    let mut table = Table::new(["NAME", "ROLE", "PID", "STATUS", "ADDRESS", "LOG"]);
    for process in &cluster.processes {
        let running = if process::is_running(process) {
            "Running"
        } else {
            "Dead"
        };
        table.row(vec![
            process.name.clone(),
            process.role.clone(),
            process.pid.to_string(),
            running.to_owned(),
            process.address.clone(),
            process.log.display().to_string(),
        ]);
    }
    out.table(&table)
}
