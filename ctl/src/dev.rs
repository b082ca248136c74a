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

use self::layout::{ClusterRecord, Layout};
use crate::commands::dev::{DevArgs, DevCommand, StatusArgs, UpArgs};
use crate::error::CtlError;
use crate::output::{Output, Table};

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
