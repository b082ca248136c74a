//! `ctl cluster apply`: shows the plan of the crate `provision`, asks for confirmation, and prints the progress.

use std::cell::RefCell;
use std::io::{self, BufRead, IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use provision::{
    CheckOptions, ClusterFile, Contexts, Plan, ProvisionError, Provisioner, Sequel, SshOptions, Step,
};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use crate::commands::config::kubeconfig;
use crate::config::Config;
use crate::error::CtlError;
use crate::output::Output;

/// Two plans may only start controllers. A rollback, an upgrade and the file's other changes can follow.
const PLANS_MAX: usize = 5;
/// The length limit of a password or a confirmation.
const LINE_BYTES_MAX: u64 = 4096;

#[derive(clap::Args)]
pub(super) struct ApplyArgs {
    /// Cluster file with the hosts, the release and the settings
    #[arg(short, long, value_name = "FILE")]
    filename: PathBuf,
    /// Check the hosts and print the plan, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Execute the plan without asking for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Let --yes also confirm the removal of controllers, nodes, address pools and ACME issuers
    #[arg(long, requires = "yes")]
    allow_removal: bool,
    /// Upgrade although the pre-upgrade check lists objects whose meaning changes
    #[arg(long)]
    accept_changes: bool,
    /// Join, change and upgrade agents without running a test pod on each node, and without checking its pods and their network
    #[arg(long)]
    skip_pod_checks: bool,
    /// Continue an upgrade although pods in this namespace lose their readiness; can be repeated
    #[arg(long, value_name = "NAMESPACE", value_delimiter = ',')]
    ignore_namespace: Vec<String>,
    /// How long each upgraded service must run without a crash before the upgrade continues
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = crate::age::parse_duration)]
    settle_time: u64,
    /// How long to wait for each health check; an upgrade is rolled back after this time
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = crate::age::parse_duration)]
    health_timeout: u64,
    /// Prompt for the sudo password of the hosts; without a terminal, read it from standard input
    #[arg(long)]
    ask_sudo_password: bool,
    /// Configuration file for ssh [default: ~/.ssh/config]
    #[arg(long, value_name = "FILE")]
    ssh_config: Option<PathBuf>,
}

/// Runs `ctl cluster apply`. `config` is the user's own configuration file.
pub(super) async fn run(args: ApplyArgs, config: &Path, out: &mut Output) -> Result<(), CtlError> {
    let file = ClusterFile::read(&args.filename).map_err(convert_error)?;
    let name = file.name.clone();
    if out.scope.context.as_ref().is_some_and(|context| *context != name) {
        return Err(CtlError::Usage(format!(
            "the file describes the cluster {name}; omit --context"
        )));
    }
    let ssh = SshOptions {
        config: args.ssh_config.clone(),
        sudo_password: match args.ask_sudo_password {
            true => Some(
                read_password(out)
                    .await
                    .map_err(CtlError::io("cannot read the password"))?,
            ),
            false => None,
        },
        has_terminal: io::stdin().is_terminal(),
    };
    out.note("checking the release and the hosts");
    let provisioner = Provisioner::connect(file, find_contexts(config), &ssh)
        .await
        .map_err(convert_error)?;
    let result = converge(&provisioner, &args, out).await;
    provisioner.close().await;
    result?;
    if !args.dry_run && Config::read(config)?.current != name {
        out.advice(format_args!(
            "Your current context is unchanged; `ctl config use-context {name}` selects this cluster."
        ))?;
    }
    Ok(())
}

async fn converge(provisioner: &Provisioner, args: &ApplyArgs, out: &mut Output) -> Result<(), CtlError> {
    let options = CheckOptions {
        health_timeout: Duration::from_secs(args.health_timeout),
        settle_time: Duration::from_secs(args.settle_time),
        accepts_changes: args.accept_changes,
        skips_pods: args.skip_pod_checks,
        ignored_namespaces: args.ignore_namespace.clone(),
    };
    for number in 0..PLANS_MAX {
        let proposal = provisioner.plan().await.map_err(convert_error)?;
        let plan = &proposal.plan;
        for warning in &plan.warnings {
            out.note(format_args!("warning: {warning}"));
        }
        if plan.steps().next().is_none() {
            return out.line(match number {
                0 => "No changes: the cluster matches the file.",
                _ => "The cluster matches the file.",
            });
        }
        out.line("Plan:")?;
        plan.steps()
            .try_for_each(|step| out.line(format_args!("  {step}")))?;
        if plan.sequel == Sequel::Replan {
            out.line("If the file has other changes, another plan follows these steps.")?;
        }
        if args.dry_run {
            return Ok(());
        }
        confirm(plan, args, out).await?;
        let shared = RefCell::new(&mut *out);
        let result = provisioner
            .execute(&proposal, &options, &|line| shared.borrow_mut().note(line))
            .await;
        result.map_err(|error| {
            CtlError::rejected(format!("{error}\nfix the cause, and run the command again"))
        })?;
        if plan.sequel == Sequel::Done {
            return out.line("The cluster matches the file.");
        }
    }
    Err(CtlError::rejected(
        "the controllers keep stopping; see `journalctl -u bulkhead-controller` on their hosts",
    ))
}

async fn confirm(plan: &Plan, args: &ApplyArgs, out: &mut Output) -> Result<(), CtlError> {
    let (question, expected, flags, is_confirmed) = match plan.steps().any(Step::is_removal) {
        true => (
            "This plan removes machines or objects from the cluster.",
            "remove",
            "--yes --allow-removal",
            args.allow_removal,
        ),
        false => ("Execute this plan?", "yes", "--yes", args.yes),
    };
    if is_confirmed {
        return Ok(());
    }
    if args.yes || !io::stdin().is_terminal() {
        return Err(CtlError::Usage(format!(
            "the plan was not executed; confirm it with {flags}"
        )));
    }
    out.note(format_args!("{question} Type `{expected}` to continue:"));
    match read_line()
        .await
        .map_err(CtlError::io("cannot read the confirmation"))?
        .trim()
        == expected
    {
        true => Ok(()),
        false => Err(CtlError::rejected("the plan was not executed")),
    }
}

/// Reads on another thread, so that the sessions keep sending heartbeats.
async fn read_line() -> io::Result<String> {
    let read = || {
        io::stdin()
            .lock()
            .take(LINE_BYTES_MAX)
            .lines()
            .next()
            .unwrap_or(Ok(String::new()))
    };
    tokio::task::spawn_blocking(read).await?
}

async fn read_password(out: &mut Output) -> io::Result<String> {
    let Ok(original) = tcgetattr(io::stdin()) else {
        return read_line().await;
    };
    let mut hidden = original.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    tcsetattr(io::stdin(), OptionalActions::Now, &hidden)?;
    out.note("Password for sudo on the hosts:");
    let password = read_line().await;
    tcsetattr(io::stdin(), OptionalActions::Now, &original)?;
    password
}

fn find_contexts(config: &Path) -> Contexts {
    let mut kubeconfigs = match std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
        Some(list) => std::env::split_paths(&list).collect(),
        None => Vec::from_iter(std::env::home_dir().map(|home| home.join(".kube/config"))),
    };
    kubeconfigs.retain(|path| !path.as_os_str().is_empty() && path != Path::new("/dev/null"));
    let is_valid = |user: &String| {
        !user.is_empty()
            && user
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-._@".contains(c))
    };
    Contexts {
        config: config.to_owned(),
        kubeconfigs,
        user: std::env::var("USER")
            .ok()
            .filter(is_valid)
            .unwrap_or_else(|| "admin".to_owned()),
        to_kubeconfig: kubeconfig::from_context,
    }
}

fn convert_error(error: ProvisionError) -> CtlError {
    CtlError::rejected(error.to_string())
}
