//! `ctl`, the command-line client.
//!
//! Each subcommand has one file, which parses arguments, calls the API and prints the result. Only `main` maps errors to exit codes:
//! 0 success, 1 rejected or failed, 2 usage error, 3 cluster unreachable, 4 timeout.

mod archive;
mod backup;
mod command_line;
mod commands;
mod create_options;
mod custom_resources;
mod defaults;
#[cfg(target_os = "linux")]
mod dev;
mod help;
mod manifest_files;
mod open_files;
mod output;
mod pods;
mod progress;
mod prune;
mod rows;
mod selection;
mod settings;
mod target;
mod update;
mod watch_until;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use client::{age, bearer, cluster, config, error, volume_claims};
use model::suggestion::CommandScope;

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;

/// Command-line client for Bulkhead clusters
#[derive(Parser)]
#[command(name = "ctl", version, disable_help_subcommand = true)]
struct Cli {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    verb: CtlCommand,
}

#[derive(clap::Args)]
struct GlobalArgs {
    /// Namespace for this command (`default` if omitted)
    #[arg(short, long, global = true, value_name = "NAMESPACE")]
    namespace: Option<String>,
    /// Context of the configuration file to use instead of the current context
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// Path of the configuration file [default: ~/.config/bulkhead/config.yaml]
    #[arg(long, global = true, env = "BULKHEAD_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
}

impl GlobalArgs {
    /// Returns the flags that another command in the same shell needs in order to reach the same cluster and namespace.
    fn scope(&self) -> CommandScope {
        let inherited = std::env::var_os("BULKHEAD_CONFIG").map(PathBuf::from);
        let config = self.config.as_ref().filter(|_| self.config != inherited);
        CommandScope {
            namespace: self.namespace.clone(),
            context: self.context.clone(),
            config: config.map(|path| path.display().to_string()),
        }
    }
}

/// Defines the `CtlCommand` enum and the `SUBCOMMANDS` table from one list. With the table, start-up builds only the subcommands that the command line
/// names.
macro_rules! commands {
    ($($(#[$($attribute:tt)*])* $name:ident($($arguments:tt)*),)*) => {
        #[derive(Subcommand)]
        enum CtlCommand {
            $($(#[$($attribute)*])* $name($($arguments)*),)*
        }

        /// The name of each variant, and the function that adds its arguments to a command.
        const SUBCOMMANDS: &[(&str, fn(clap::Command) -> clap::Command)] =
            &[$((stringify!($name), <$($arguments)* as clap::Args>::augment_args),)*];
    };
}

commands! {
    /// Create or update objects from manifests, in one transaction
    Apply(commands::apply::ApplyArgs),
    /// Show the differences between manifests and the live objects
    Diff(commands::diff::DiffArgs),
    /// Report how manifests or an existing Kubernetes cluster would behave on Bulkhead
    Check(commands::check::CheckArgs),
    /// Predict the effect of manifests, a drain, or lost or added nodes, without changing anything
    Simulate(commands::simulate::SimulateArgs),
    /// List objects, or print them as YAML or JSON
    Get(commands::get::GetArgs),
    /// Show the details and recent events of objects
    Describe(commands::describe::DescribeArgs),
    /// Delete objects by name, label selector or manifest
    Delete(commands::delete::DeleteArgs),
    /// Print the logs of a container
    Logs(commands::logs::LogsArgs),
    /// Run a command in a container
    Exec(commands::exec::ExecArgs),
    /// Add an ephemeral debug container to a running pod
    Debug(commands::debug::DebugArgs),
    /// Copy files and directories to and from containers
    Cp(commands::cp::CopyArgs),
    /// Forward local ports to a pod
    PortForward(commands::port_forward::PortForwardArgs),
    /// Attach to the main process of a running container
    Attach(commands::attach::AttachArgs),
    /// Run an image in a new pod
    Run(commands::run::RunArgs),
    /// Create a Service for a Deployment, ReplicaSet, Pod or Service
    Expose(commands::expose::ExposeArgs),
    /// Set or remove labels of objects
    Label(commands::label::MetadataArgs),
    /// Set or remove annotations of objects
    Annotate(commands::label::MetadataArgs),
    /// Edit an object in a text editor
    Edit(commands::edit::EditArgs),
    /// Update fields of an object with a patch
    Patch(commands::patch::PatchArgs),
    /// Set the images or the resource requests and limits of containers
    Set(commands::set::SetArgs),
    /// Set the number of replicas of a workload
    Scale(commands::scale::ScaleArgs),
    /// Create a HorizontalPodAutoscaler for a workload
    Autoscale(commands::autoscale::AutoscaleArgs),
    /// Show the CPU and memory usage of pods or nodes
    Top(commands::top::TopArgs),
    /// List the changes to an object, with their author and time
    History(commands::history::HistoryArgs),
    /// Restore an earlier revision of any object
    Undo(commands::history::UndoArgs),
    /// Manage rollouts of Deployments, StatefulSets and DaemonSets
    Rollout(commands::rollout::RolloutArgs),
    /// Wait until objects reach a condition
    Wait(commands::wait::WaitArgs),
    /// List events, the oldest first
    Events(commands::events::EventsArgs),
    /// Diagnose why an object is not ready, and suggest a fix
    Why(commands::why::WhyArgs),
    /// Check this machine and the cluster for faults, and suggest fixes
    Doctor(commands::doctor::DoctorArgs),
    /// Open the web console
    Ui(commands::ui::UiArgs),
    /// Mark nodes as unschedulable
    Cordon(commands::cordon::CordonArgs),
    /// Mark nodes as schedulable
    Uncordon(commands::cordon::UncordonArgs),
    /// Add or remove taints of nodes
    Taint(commands::taint::TaintArgs),
    /// Cordon nodes and evict their pods
    Drain(commands::drain::DrainArgs),
    /// Verify a pod's isolation against the state of the kernel
    Inspect(commands::inspect::InspectArgs),
    /// Learn, audit and enforce a least-privilege seccomp profile
    Seccomp(commands::seccomp::SeccompArgs),
    /// Import images to nodes without a registry, and list them
    Image(commands::image::ImageArgs),
    /// Create objects from manifests or from arguments
    Create(commands::create::CreateArgs),
    /// Manage the join tokens of nodes and controllers
    Token(commands::token::TokenArgs),
    /// Manage user certificates and the CA, and check permissions
    Auth(commands::auth::AuthArgs),
    /// Create, change, back up or restore a cluster; list or remove controllers
    Cluster(commands::cluster::ClusterArgs),
    /// Back up, restore, move and import the data of PersistentVolumeClaims
    Volume(commands::volume::VolumeArgs),
    /// Manage the contexts in the client configuration
    Config(commands::config::ConfigArgs),
    /// Run a development cluster on this machine
    Dev(commands::dev::DevArgs),
    /// List the built-in resource types and their short names
    ApiResources(commands::api_resources::ApiResourcesArgs),
    /// Show the documentation of a kind or field
    Explain(commands::explain::ExplainArgs),
    /// Print a shell completion script
    Completion(commands::completion::CompletionArgs),
    /// Generate the manual pages
    #[command(hide = true)]
    Manual(commands::manual::ManualArgs),
    /// Print the client and controller versions
    Version(commands::version::VersionArgs),
}

fn main() -> ExitCode {
    let argv: Vec<_> = std::env::args_os().collect();
    let arguments = match command_line::parse(&argv) {
        Ok(arguments) => arguments,
        Err(error) => {
            // clap also returns `--help` and `--version` as errors, and prints each to the right stream.
            let code = if error.use_stderr() { 2 } else { 0 };
            return match error.print() {
                Ok(()) => ExitCode::from(code),
                Err(_) => ExitCode::from(1),
            };
        }
    };
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: failed to start: {error}");
            return ExitCode::from(1);
        }
    };
    let mut output = Output::new();
    output.scope = arguments.global.scope();
    settings::warn_about_unknown(&mut output);
    if let Err(error) = open_files::raise_limit() {
        output.note(format_args!(
            "warning: failed to raise the limit of open files: {error}"
        ));
    }
    let result = runtime.block_on(run(arguments, &mut output));
    // A blocked read of standard input must not delay the exit.
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            for line in error.to_string().lines() {
                output.note(format_args!("error: {line}"));
            }
            ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(1))
        }
    }
}

async fn run(arguments: Cli, out: &mut Output) -> Result<(), CtlError> {
    let Cli { global, verb } = arguments;
    let path = match verb {
        // These subcommands need no configuration, and package builds run them without HOME.
        CtlCommand::ApiResources(_) | CtlCommand::Completion(_) | CtlCommand::Manual(_) => PathBuf::new(),
        CtlCommand::Check(_) => PathBuf::new(),
        // Without HOME, as in cloud-init, the host can still be checked.
        CtlCommand::Doctor(_) => config::path(global.config.as_deref()).unwrap_or_default(),
        CtlCommand::Explain(ref args) if args.is_builtin_kind() => PathBuf::new(),
        _ => config::path(global.config.as_deref())?,
    };
    let used = config::effective_path(&path, global.config.is_some(), global.context.as_deref());
    let open = || Cluster::open(used, global.context.as_deref(), global.namespace.as_deref());
    match verb {
        CtlCommand::Apply(args) => commands::apply::run(args, open, global.namespace.as_deref(), out).await,
        CtlCommand::Diff(args) => commands::diff::run(args, open, global.namespace.as_deref(), out).await,
        CtlCommand::Get(args) => commands::get::run(args, &open()?, global.namespace.as_deref(), out).await,
        CtlCommand::Check(args) => {
            commands::check::run(args, global.context.as_deref(), global.namespace.as_deref(), out).await
        }
        CtlCommand::Simulate(args) => {
            commands::simulate::run(args, open, global.namespace.as_deref(), out).await
        }
        CtlCommand::Describe(args) => commands::describe::run(args, &open()?, out).await,
        CtlCommand::Delete(args) => {
            commands::delete::run(args, &open()?, global.namespace.as_deref(), out).await
        }
        CtlCommand::Logs(args) => commands::logs::run(args, &open()?, out).await,
        CtlCommand::Exec(args) => commands::exec::run(args, &open()?, out).await,
        CtlCommand::Debug(args) => commands::debug::run(args, &open()?, out).await,
        CtlCommand::Cp(args) => commands::cp::run(args, &open()?, out).await,
        CtlCommand::PortForward(args) => commands::port_forward::run(args, &open()?, out).await,
        CtlCommand::Attach(args) => commands::attach::run(args, &open()?, out).await,
        CtlCommand::Run(args) => commands::run::run(args, open, global.namespace.as_deref(), out).await,
        CtlCommand::Expose(args) => commands::expose::run(args, open, global.namespace.as_deref(), out).await,
        CtlCommand::Label(args) => commands::label::label(args, &open()?, out).await,
        CtlCommand::Annotate(args) => commands::label::annotate(args, &open()?, out).await,
        CtlCommand::Edit(args) => commands::edit::run(args, &open()?, out).await,
        CtlCommand::Patch(args) => commands::patch::run(args, &open()?, out).await,
        CtlCommand::Set(args) => commands::set::run(args, &open()?, out).await,
        CtlCommand::History(args) => commands::history::run(args, &open()?, out).await,
        CtlCommand::Undo(args) => commands::history::undo(args, &open()?, out).await,
        CtlCommand::Scale(args) => commands::scale::run(args, &open()?, out).await,
        CtlCommand::Autoscale(args) => {
            commands::autoscale::run(args, open, global.namespace.as_deref(), out).await
        }
        CtlCommand::Top(args) => commands::top::run(args, &open()?, out).await,
        CtlCommand::Rollout(args) => commands::rollout::run(args, &open()?, out).await,
        CtlCommand::Wait(args) => commands::wait::run(args, &open()?, out).await,
        CtlCommand::Events(args) => commands::events::run(args, &open()?, out).await,
        CtlCommand::Why(args) => commands::why::run(args, &open()?, out).await,
        CtlCommand::Doctor(args) => commands::doctor::run(args, used, global.context.as_deref(), out).await,
        CtlCommand::Ui(args) => commands::ui::run(args, open()?, global.namespace.as_deref(), out).await,
        CtlCommand::Cordon(args) => commands::cordon::cordon(args, &open()?, out).await,
        CtlCommand::Uncordon(args) => commands::cordon::uncordon(args, &open()?, out).await,
        CtlCommand::Taint(args) => commands::taint::run(args, &open()?, out).await,
        CtlCommand::Drain(args) => commands::drain::run(args, &open()?, out).await,
        CtlCommand::Inspect(args) => commands::inspect::run(args, &open()?, out).await,
        CtlCommand::Seccomp(args) => commands::seccomp::run(args, &open()?, out).await,
        CtlCommand::Image(args) => commands::image::run(args, &open()?, out).await,
        CtlCommand::Create(args) => commands::create::run(args, open, global.namespace.as_deref(), out).await,
        CtlCommand::Token(args) => commands::token::run(args, &open()?, out).await,
        CtlCommand::Auth(args) => commands::auth::run(args, &open()?, &path, used, out).await,
        CtlCommand::Cluster(args) => commands::cluster::run(args, &path, open, out).await,
        CtlCommand::Volume(args) => commands::volume::run(args, &open()?, out).await,
        CtlCommand::Config(args) => commands::config::run(args, &path, used, out),
        #[cfg(target_os = "linux")]
        CtlCommand::Dev(args) => dev::run(args, path, out).await,
        #[cfg(not(target_os = "linux"))]
        CtlCommand::Dev(_) => Err(CtlError::rejected(
            "`ctl dev` needs Linux; run it in a Linux virtual machine, or create a cluster on Linux hosts with `ctl cluster apply`",
        )),
        CtlCommand::ApiResources(args) => commands::api_resources::run(&args, out),
        CtlCommand::Explain(args) => commands::explain::run(&args, open, out).await,
        CtlCommand::Completion(args) => commands::completion::run(&args),
        CtlCommand::Manual(args) => commands::manual::run(&args),
        CtlCommand::Version(args) => commands::version::run(args, open, out).await,
    }
}

/// Builds the full command definition, for help, usage errors, completion scripts and manual pages.
fn full_command() -> clap::Command {
    help::extend(<Cli as clap::CommandFactory>::command())
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_flag_is_consistent_and_has_help() {
        super::full_command().debug_assert();
        fn walk(command: &clap::Command) {
            for argument in command.get_arguments() {
                let described = argument.get_help().is_some() || argument.is_hide_set();
                assert!(
                    described,
                    "`{}` of `{}` has no help",
                    argument.get_id(),
                    command.get_name()
                );
            }
            command.get_subcommands().for_each(walk);
        }
        walk(&super::full_command());
    }
}
