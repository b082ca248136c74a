//! `ctl drain NODE...`: cordons nodes, then evicts their pods as far as PodDisruptionBudgets allow. The pods' controllers create
//! replacements on other nodes.

use client::drain::{self, Event, Options};

use crate::cluster::Cluster;
use crate::commands::cordon;
use crate::commands::volume::follow::{self, WaitArgs};
use crate::error::CtlError;
use crate::output::Output;
use crate::progress::{Meter, Status};
use crate::target;

#[derive(clap::Args)]
pub(crate) struct DrainArgs {
    /// Nodes to drain
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    /// Also evict pods that have no controller to recreate them
    #[arg(long)]
    force: bool,
    /// Also evict pods with emptyDir volumes, whose data is lost
    #[arg(long)]
    delete_emptydir_data: bool,
    /// Leave DaemonSet pods running instead of failing on them
    #[arg(long)]
    ignore_daemonsets: bool,
    /// Seconds that each pod gets to terminate [default: the pod's own grace period]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(i32).range(0..))]
    grace_period: Option<i32>,
    /// Delete pods instead of evicting them, which bypasses PodDisruptionBudgets
    #[arg(long)]
    disable_eviction: bool,
    /// First move the pods that have PersistentVolumeClaims on the nodes, together with their data
    #[arg(long)]
    move_volumes: bool,
    /// How long to wait for PodDisruptionBudgets, and for each pod to terminate; 0 waits forever
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = crate::age::parse_timeout)]
    timeout: u64,
}

/// Cordons the nodes, evicts their pods, and waits until the pods are deleted.
pub(crate) async fn run(args: DrainArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    cordon::set_unschedulable(cluster, &args.nodes, true, out).await?;
    let nodes = cordon::node_names(&args.nodes);
    let options = Options {
        force: args.force,
        delete_emptydir_data: args.delete_emptydir_data,
        ignore_daemonsets: args.ignore_daemonsets,
        grace_period: args.grace_period,
        disable_eviction: args.disable_eviction,
        timeout: args.timeout,
    };
    if args.move_volumes {
        move_volumes(cluster, &nodes, &options, out).await?;
    }
    let meter = Meter::start();
    let (mut evicted, mut pods) = (0, 0);
    let mut print = |event: Event<'_>| {
        match event {
            Event::Note(line) => out.note(line),
            Event::Started { total } => pods = total as u64,
            Event::Evicted(key) => {
                evicted += 1;
                out.line(format_args!("{} evicted", target::display_key(key)))?;
            }
        }
        meter.set((pods > 0).then(|| Status {
            action: format!("draining {}", nodes.join(", ")),
            amount: format!("{evicted} of {pods} pods evicted"),
            ratio: Some((evicted, pods)),
        }));
        Ok(())
    };
    drain::run(cluster, &nodes, &options, &mut print).await?;
    drop(meter);
    for node in &nodes {
        out.line(format_args!("node/{node} drained"))?;
    }
    Ok(())
}

/// Moves the volumes that pods use away from the nodes. If a move fails, the drain stops before it evicts the other pods.
async fn move_volumes(
    cluster: &Cluster,
    nodes: &[String],
    options: &Options,
    out: &mut Output,
) -> Result<(), CtlError> {
    let plan = drain::volumes::plan(cluster, nodes, options).await?;
    for note in plan.notes {
        out.note(note);
    }
    match plan.moves.is_empty() {
        true => Ok(()),
        false => follow::submit(cluster, plan.moves, &WaitArgs::default(), out).await,
    }
}
