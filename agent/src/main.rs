//! `bulkhead-agent`: makes this machine a node of a cluster, and runs its pods.

mod command_line;

use std::io::ErrorKind;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use agent::auth::join::{JoinOptions, join};
use agent::checks::{Finding, Severity, check_host};
use agent::run::run;
use agent_plugin::KubeletDir;
use anyhow::Context;
use clap::{CommandFactory, Parser};
use daemon::log::LogReloader;
use tokio::signal::unix::{SignalKind, signal};

use crate::command_line::{
    AgentCommand, CONFIG_DIR, Cli, DATA_DIR, Directories, DoctorArgs, Format, RunArgs, run_options,
    service_options,
};

/// Threads for blocking disk work: pulls, imports and the ledger. Further work is queued.
const BLOCKING_THREADS_MAX: usize = 32;
/// How long an idle blocking thread is kept. An idle agent has none.
const BLOCKING_THREAD_IDLE: Duration = Duration::from_secs(2);
const UNIT: &str = "bulkhead-agent.service";

fn main() -> ExitCode {
    use AgentCommand::{Backup, Dns, Ingress, Metrics};
    let cli = Cli::parse();
    // A descriptor that the agent's parent has leaked would bypass a helper's confinement. This process has not opened any yet.
    if matches!(cli.verb, Backup | Dns { .. } | Ingress { .. } | Metrics { .. })
        && let Err(cause) = sys::fd::close_from(3)
    {
        eprintln!("error: failed to close inherited file descriptors: {cause}");
        return ExitCode::FAILURE;
    }
    let log = daemon::log::init("info");
    if let Err(cause) = sys::memory::tune_allocator() {
        tracing::warn!(%cause, "failed to tune the allocator; the agent may use more memory");
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_keep_alive(BLOCKING_THREAD_IDLE)
        .enable_all()
        .build();
    let done = runtime
        .context("failed to start the runtime")
        .and_then(|runtime| {
            let done = runtime.block_on(execute(cli.verb, log));
            // Do not wait for a pull that is blocked on the disk. The next start removes its partial files.
            runtime.shutdown_background();
            done
        });
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(cause) => {
            eprintln!("error: {cause:#}");
            ExitCode::FAILURE
        }
    }
}

async fn execute(subcommand: AgentCommand, log: LogReloader) -> anyhow::Result<()> {
    match subcommand {
        AgentCommand::Join(args) => {
            let name = match args.name {
                Some(name) => name,
                None => daemon::machine::hostname()
                    .context("failed to read the machine's host name; give --name")?,
            };
            // A fault does not prevent the join: it can be fixed later, and the node reports it until then.
            for mut finding in check_for_service(&args.directories).await {
                if finding.severity == Severity::Error {
                    finding.severity = Severity::Warning;
                }
                eprintln!("{finding}");
            }
            let request = JoinOptions {
                servers: args
                    .server
                    .into_iter()
                    .filter(|server| !server.is_empty())
                    .collect(),
                token: args.token,
                name,
                labels: args.label.into_iter().collect(),
                data_dir: args.directories.data_dir,
                config_dir: args.directories.config_dir,
            };
            let identity = join(&request).await?;
            println!("joined as node {}", identity.name);
            // The systemd unit uses the default directories, so it cannot run an agent that joined with other ones.
            let installed =
                request.data_dir == Path::new(DATA_DIR) && request.config_dir == Path::new(CONFIG_DIR);
            if installed && daemon::systemd::enable_and_restart(UNIT)? {
                println!("{UNIT} runs, and starts at each boot");
            } else {
                println!("now run it: bulkhead-agent run");
            }
            Ok(())
        }
        AgentCommand::Run(args) => {
            daemon::settings::warn_about_unknown(&Cli::command());
            run_agent(*args, log).await
        }
        AgentCommand::Doctor(args) => doctor(args).await,
        AgentCommand::Ingress { .. } => agent_ingress::serve().await.context("failed to serve Ingresses"),
        AgentCommand::Dns { directory } => agent::network::dns::serve(&directory)
            .await
            .context("the DNS process failed"),
        AgentCommand::Metrics { .. } => agent_metrics::server::serve()
            .await
            .context("failed to serve the kubelet's port"),
        AgentCommand::Backup => Ok(agent_backup::worker::serve()?),
        AgentCommand::Share {
            target,
            server,
            path,
            options,
        } => Ok(agent::nfs::mount_in_process(&target, &server, &path, &options)?),
        AgentCommand::Reference => {
            print!("{}", daemon::markdown::render(Cli::command()));
            Ok(())
        }
        AgentCommand::Manual { directory } => daemon::man_pages::write(Cli::command(), &directory)
            .with_context(|| format!("failed to write to {}", directory.display())),
    }
}

async fn doctor(args: DoctorArgs) -> anyhow::Result<()> {
    let findings = check_for_service(&args.directories).await;
    match args.output {
        Format::Json => println!("{}", serde_json::to_string(&findings)?),
        Format::Text if findings.is_empty() => println!("this host passed all checks"),
        Format::Text => findings.iter().for_each(|finding| println!("{finding}")),
    }
    let has_error = findings.iter().any(|finding| finding.severity == Severity::Error);
    anyhow::ensure!(!has_error, "this host did not pass the checks");
    Ok(())
}

/// Checks the host with the settings that the systemd service would use.
async fn check_for_service(directories: &Directories) -> Vec<Finding> {
    let path = directories.config_dir.join("agent.env");
    let options = match std::fs::read_to_string(&path) {
        Ok(text) => service_options(directories, &text),
        // `check_host` reports that it needs root.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
            service_options(directories, "")
        }
        Err(error) => Err(anyhow::Error::new(error).context("failed to read the settings")),
    };
    match options {
        Ok(options) => check_host(options.settings, options.kubelet_port).await,
        Err(cause) => {
            let fix = format!(
                "correct {}; `bulkhead-agent run --help` lists the settings",
                path.display()
            );
            vec![Finding::new(
                Severity::Error,
                "InvalidSetting",
                format!("{cause:#}"),
                fix,
            )]
        }
    }
}

async fn run_agent(args: RunArgs, log: LogReloader) -> anyhow::Result<()> {
    let is_default = args.kubelet_dir.is_none();
    let options = run_options(args)?;
    let directory = options.settings.kubelet_dir.path();
    if is_default && directory != Path::new(KubeletDir::STANDARD) {
        tracing::warn!(
            ?directory,
            "a kubelet has used /var/lib/kubelet, so plugins get another directory; --kubelet-dir overrides this"
        );
    }
    let mut terminate = signal(SignalKind::terminate()).context("failed to listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("failed to listen for SIGINT")?;
    let stop = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    tokio::select! {
        done = run(options, stop) => Ok(done?),
        failed = log.reload_on_sighup() => failed.map(|never| match never {}).context("failed to listen for SIGHUP"),
    }
}
