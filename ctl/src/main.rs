//! `ctl`, the command-line client.
//!
//! Each subcommand has one file, which parses arguments, calls the API and prints the result. Only `main` maps errors to exit codes:
//! 0 success, 1 rejected or failed, 2 usage error, 3 cluster unreachable, 4 timeout.

mod age;
mod archive;
mod backup;
mod bearer;
mod change;
mod claims;
mod cluster;
mod config;
mod custom;
mod dev;
mod error;
mod files;
mod help;
mod made;
mod output;
mod pods;
mod pruned;
mod rows;
mod selected;
mod target;
mod unified;
mod verb;
mod waiting;
mod words;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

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
    Apply(verb::apply::ApplyArgs),
    /// Show the differences between manifests and the live objects
    Diff(verb::diff::DiffArgs),
    /// List objects, or print them as YAML or JSON
    Get(verb::get::GetArgs),
    /// Show the details and recent events of objects
    Describe(verb::describe::DescribeArgs),
    /// Delete objects by name, label selector or manifest
    Delete(verb::delete::DeleteArgs),
    /// Print the logs of a container
    Logs(verb::logs::LogsArgs),
    /// Run a command in a container
    Exec(verb::exec::ExecArgs),
    /// Add an ephemeral debug container to a running pod
    Debug(verb::debug::DebugArgs),
    /// Copy files and directories to and from containers
    Cp(verb::cp::CopyArgs),
    /// Forward local ports to a pod
    PortForward(verb::port_forward::PortForwardArgs),
    /// Attach to the main process of a running container
    Attach(verb::attach::AttachArgs),
    /// Run an image in a new pod
    Run(verb::run::RunArgs),
    /// Create a Service for a Deployment, ReplicaSet, Pod or Service
    Expose(verb::expose::ExposeArgs),
    /// Set or remove labels of objects
    Label(verb::label::MetadataArgs),
    /// Set or remove annotations of objects
    Annotate(verb::label::MetadataArgs),
    /// Edit an object in a text editor
    Edit(verb::edit::EditArgs),
    /// Update fields of an object with a patch
    Patch(verb::patch::PatchArgs),
    /// Set the images or the resource requests and limits of containers
    Set(verb::set::SetArgs),
    /// Set the number of replicas of a workload
    Scale(verb::scale::ScaleArgs),
    /// Create a HorizontalPodAutoscaler for a workload
    Autoscale(verb::autoscale::AutoscaleArgs),
    /// Show the CPU and memory usage of pods or nodes
    Top(verb::top::TopArgs),
    /// List the changes to an object, with their author and time
    History(verb::history::HistoryArgs),
    /// Restore an earlier revision of any object
    Undo(verb::history::UndoArgs),
    /// Manage rollouts of Deployments, StatefulSets and DaemonSets
    Rollout(verb::rollout::RolloutArgs),
    /// Wait until objects reach a condition
    Wait(verb::wait::WaitArgs),
    /// List events, the oldest first
    Events(verb::events::EventsArgs),
    /// Diagnose why an object is not ready, and suggest a fix
    Why(verb::why::WhyArgs),
    /// Mark nodes as unschedulable
    Cordon(verb::cordon::CordonArgs),
    /// Mark nodes as schedulable
    Uncordon(verb::cordon::UncordonArgs),
    /// Add or remove taints of nodes
    Taint(verb::taint::TaintArgs),
    /// Cordon nodes and evict their pods
    Drain(verb::drain::DrainArgs),
    /// Verify a pod's isolation against the state of the kernel
    Inspect(verb::inspect::InspectArgs),
    /// Import images to nodes without a registry, and list them
    Image(verb::image::ImageArgs),
    /// Create objects from manifests or from arguments
    Create(verb::create::CreateArgs),
    /// Manage the join tokens of nodes and controllers
    Token(verb::token::TokenArgs),
    /// Manage user certificates and the CA, and check permissions
    Auth(verb::auth::AuthArgs),
    /// List or remove controllers; back up or restore the cluster
    Cluster(verb::members::ClusterArgs),
    /// Manage the contexts in the client configuration
    Config(verb::contexts::ConfigArgs),
    /// Run a development cluster on this machine
    Dev(dev::DevArgs),
    /// List the built-in resource types and their short names
    ApiResources(verb::kinds::ApiResourcesArgs),
    /// Show the documentation of a kind or field
    Explain(verb::explain::ExplainArgs),
    /// Print a shell completion script
    Completion(verb::completion::CompletionArgs),
    /// Generate the manual pages
    #[command(hide = true)]
    Manual(verb::manual::ManualArgs),
    /// Print the client and controller versions
    Version(verb::version::VersionArgs),
}

fn main() -> ExitCode {
    let argv: Vec<_> = std::env::args_os().collect();
    let arguments = match words::parse(&argv) {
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
        CtlCommand::Explain(ref args) if args.is_builtin_kind() => PathBuf::new(),
        _ => config::path(global.config.as_deref())?,
    };
    let used = config::effective_path(&path, global.config.is_some(), global.context.as_deref());
    let open = || Cluster::open(used, global.context.as_deref(), global.namespace.as_deref());
    match verb {
        CtlCommand::Apply(args) => verb::apply::run(args, open, global.namespace.as_deref(), out).await,
        CtlCommand::Diff(args) => verb::diff::run(args, open, global.namespace.as_deref(), out).await,
        CtlCommand::Get(args) => verb::get::run(args, &open()?, global.namespace.as_deref(), out).await,
        CtlCommand::Describe(args) => verb::describe::run(args, &open()?, out).await,
        CtlCommand::Delete(args) => verb::delete::run(args, &open()?, global.namespace.as_deref(), out).await,
        CtlCommand::Logs(args) => verb::logs::run(args, &open()?, out).await,
        CtlCommand::Exec(args) => verb::exec::run(args, &open()?, out).await,
        CtlCommand::Debug(args) => verb::debug::run(args, &open()?, out).await,
        CtlCommand::Cp(args) => verb::cp::run(args, &open()?, out).await,
        CtlCommand::PortForward(args) => verb::port_forward::run(args, &open()?, out).await,
        CtlCommand::Attach(args) => verb::attach::run(args, &open()?, out).await,
        CtlCommand::Run(args) => verb::run::run(args, open, global.namespace.as_deref(), out).await,
        CtlCommand::Expose(args) => verb::expose::run(args, open, global.namespace.as_deref(), out).await,
        CtlCommand::Label(args) => verb::label::label(args, &open()?, out).await,
        CtlCommand::Annotate(args) => verb::label::annotate(args, &open()?, out).await,
        CtlCommand::Edit(args) => verb::edit::run(args, &open()?, out).await,
        CtlCommand::Patch(args) => verb::patch::run(args, &open()?, out).await,
        CtlCommand::Set(args) => verb::set::run(args, &open()?, out).await,
        CtlCommand::History(args) => verb::history::run(args, &open()?, out).await,
        CtlCommand::Undo(args) => verb::history::undo(args, &open()?, out).await,
        CtlCommand::Scale(args) => verb::scale::run(args, &open()?, out).await,
        CtlCommand::Autoscale(args) => {
            verb::autoscale::run(args, open, global.namespace.as_deref(), out).await
        }
        CtlCommand::Top(args) => verb::top::run(args, &open()?, out).await,
        CtlCommand::Rollout(args) => verb::rollout::run(args, &open()?, out).await,
        CtlCommand::Wait(args) => verb::wait::run(args, &open()?, out).await,
        CtlCommand::Events(args) => verb::events::run(args, &open()?, out).await,
        CtlCommand::Why(args) => verb::why::run(args, &open()?, out).await,
        CtlCommand::Cordon(args) => verb::cordon::cordon(args, &open()?, out).await,
        CtlCommand::Uncordon(args) => verb::cordon::uncordon(args, &open()?, out).await,
        CtlCommand::Taint(args) => verb::taint::run(args, &open()?, out).await,
        CtlCommand::Drain(args) => verb::drain::run(args, &open()?, out).await,
        CtlCommand::Inspect(args) => verb::inspect::run(args, &open()?, out).await,
        CtlCommand::Image(args) => verb::image::run(args, &open()?, out).await,
        CtlCommand::Create(args) => verb::create::run(args, open, global.namespace.as_deref(), out).await,
        CtlCommand::Token(args) => verb::token::run(args, &open()?, out).await,
        CtlCommand::Auth(args) => verb::auth::run(args, &open()?, &path, used, out).await,
        CtlCommand::Cluster(args) => verb::members::run(args, open, out).await,
        CtlCommand::Config(args) => verb::contexts::run(args, &path, used, out),
        CtlCommand::Dev(args) => dev::run(args, path, out).await,
        CtlCommand::ApiResources(args) => verb::kinds::run(&args, out),
        CtlCommand::Explain(args) => verb::explain::run(&args, open, out).await,
        CtlCommand::Completion(args) => verb::completion::run(&args),
        CtlCommand::Manual(args) => verb::manual::run(&args),
        CtlCommand::Version(args) => verb::version::run(args, open, out).await,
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
