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
struct Arguments {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Args)]
struct Global {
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

/// Defines the `Verb` enum and the `VERBS` table from one list. With the table, start-up builds only the subcommands that the command line
/// names.
macro_rules! verbs {
    ($($(#[$($attribute:tt)*])* $name:ident($($arguments:tt)*),)*) => {
        #[derive(Subcommand)]
        enum Verb {
            $($(#[$($attribute)*])* $name($($arguments)*),)*
        }

        /// The name of each variant, and the function that adds its arguments to a command.
        const VERBS: &[(&str, fn(clap::Command) -> clap::Command)] =
            &[$((stringify!($name), <$($arguments)* as clap::Args>::augment_args),)*];
    };
}

verbs! {
    /// Create or update objects from manifests, in one transaction
    Apply(verb::apply::Apply),
    /// Show the differences between manifests and the live objects
    Diff(verb::diff::Diff),
    /// List objects, or print them as YAML or JSON
    Get(verb::get::Get),
    /// Show the details and recent events of objects
    Describe(verb::describe::Describe),
    /// Delete objects by name, label selector or manifest
    Delete(verb::delete::Delete),
    /// Print the logs of a container
    Logs(verb::logs::Logs),
    /// Run a command in a container
    Exec(verb::exec::Exec),
    /// Add an ephemeral debug container to a running pod
    Debug(verb::debug::Debug),
    /// Copy files and directories to and from containers
    Cp(verb::cp::Copy),
    /// Forward local ports to a pod
    PortForward(verb::port_forward::PortForward),
    /// Attach to the main process of a running container
    Attach(verb::attach::Attach),
    /// Run an image in a new pod
    Run(verb::run::Run),
    /// Create a Service for a Deployment, ReplicaSet, Pod or Service
    Expose(verb::expose::Expose),
    /// Set or remove labels of objects
    Label(verb::label::Change),
    /// Set or remove annotations of objects
    Annotate(verb::label::Change),
    /// Edit an object in a text editor
    Edit(verb::edit::Edit),
    /// Update fields of an object with a patch
    Patch(verb::patch::Patch),
    /// Set the images or the resource requests and limits of containers
    Set(verb::set::Set),
    /// Set the number of replicas of a workload
    Scale(verb::scale::Scale),
    /// Create a HorizontalPodAutoscaler for a workload
    Autoscale(verb::autoscale::Autoscale),
    /// Show the CPU and memory usage of pods or nodes
    Top(verb::top::Top),
    /// List the changes to an object, with their author and time
    History(verb::history::History),
    /// Restore an earlier revision of any object
    Undo(verb::history::Undo),
    /// Manage rollouts of Deployments, StatefulSets and DaemonSets
    Rollout(verb::rollout::Rollout),
    /// Wait until objects reach a condition
    Wait(verb::wait::Wait),
    /// List events, the oldest first
    Events(verb::events::Events),
    /// Diagnose why an object is not ready, and suggest a fix
    Why(verb::why::Why),
    /// Mark nodes as unschedulable
    Cordon(verb::cordon::Cordon),
    /// Mark nodes as schedulable
    Uncordon(verb::cordon::Uncordon),
    /// Add or remove taints of nodes
    Taint(verb::taint::Taints),
    /// Cordon nodes and evict their pods
    Drain(verb::drain::Drain),
    /// Verify a pod's isolation against the state of the kernel
    Inspect(verb::inspect::Inspect),
    /// Import images to nodes without a registry, and list them
    Image(verb::image::Image),
    /// Create objects from manifests or from arguments
    Create(verb::create::Create),
    /// Manage the join tokens of nodes and controllers
    Token(verb::token::Token),
    /// Manage user certificates and the CA, and check permissions
    Auth(verb::auth::Auth),
    /// List or remove controllers; back up or restore the cluster
    Cluster(verb::members::ClusterVerb),
    /// Manage the contexts in the client configuration
    Config(verb::contexts::ConfigVerb),
    /// Run a development cluster on this machine
    Dev(dev::Dev),
    /// List the built-in resource types and their short names
    ApiResources(verb::kinds::Kinds),
    /// Show the documentation of a kind or field
    Explain(verb::explain::Explain),
    /// Print a shell completion script
    Completion(verb::completion::Completion),
    /// Generate the manual pages
    #[command(hide = true)]
    Manual(verb::manual::Manual),
    /// Print the client and controller versions
    Version(verb::version::Version),
}

fn main() -> ExitCode {
    let words: Vec<_> = std::env::args_os().collect();
    let arguments = match words::read(&words) {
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

async fn run(arguments: Arguments, out: &mut Output) -> Result<(), CtlError> {
    let Arguments { global, verb } = arguments;
    let path = match verb {
        // These subcommands need no configuration, and package builds run them without HOME.
        Verb::ApiResources(_) | Verb::Completion(_) | Verb::Manual(_) => PathBuf::new(),
        Verb::Explain(ref args) if args.is_known() => PathBuf::new(),
        _ => config::path(global.config.as_deref())?,
    };
    let used = config::for_calls(&path, global.config.is_some(), global.context.as_deref());
    let open = || Cluster::open(used, global.context.as_deref(), global.namespace.as_deref());
    match verb {
        Verb::Apply(args) => verb::apply::run(args, open, global.namespace.as_deref(), out).await,
        Verb::Diff(args) => verb::diff::run(args, open, global.namespace.as_deref(), out).await,
        Verb::Get(args) => verb::get::run(args, &open()?, global.namespace.as_deref(), out).await,
        Verb::Describe(args) => verb::describe::run(args, &open()?, out).await,
        Verb::Delete(args) => verb::delete::run(args, &open()?, global.namespace.as_deref(), out).await,
        Verb::Logs(args) => verb::logs::run(args, &open()?, out).await,
        Verb::Exec(args) => verb::exec::run(args, &open()?, out).await,
        Verb::Debug(args) => verb::debug::run(args, &open()?, out).await,
        Verb::Cp(args) => verb::cp::run(args, &open()?, out).await,
        Verb::PortForward(args) => verb::port_forward::run(args, &open()?, out).await,
        Verb::Attach(args) => verb::attach::run(args, &open()?, out).await,
        Verb::Run(args) => verb::run::run(args, open, global.namespace.as_deref(), out).await,
        Verb::Expose(args) => verb::expose::run(args, open, global.namespace.as_deref(), out).await,
        Verb::Label(args) => verb::label::label(args, &open()?, out).await,
        Verb::Annotate(args) => verb::label::annotate(args, &open()?, out).await,
        Verb::Edit(args) => verb::edit::run(args, &open()?, out).await,
        Verb::Patch(args) => verb::patch::run(args, &open()?, out).await,
        Verb::Set(args) => verb::set::run(args, &open()?, out).await,
        Verb::History(args) => verb::history::run(args, &open()?, out).await,
        Verb::Undo(args) => verb::history::undo(args, &open()?, out).await,
        Verb::Scale(args) => verb::scale::run(args, &open()?, out).await,
        Verb::Autoscale(args) => verb::autoscale::run(args, open, global.namespace.as_deref(), out).await,
        Verb::Top(args) => verb::top::run(args, &open()?, out).await,
        Verb::Rollout(args) => verb::rollout::run(args, &open()?, out).await,
        Verb::Wait(args) => verb::wait::run(args, &open()?, out).await,
        Verb::Events(args) => verb::events::run(args, &open()?, out).await,
        Verb::Why(args) => verb::why::run(args, &open()?, out).await,
        Verb::Cordon(args) => verb::cordon::cordon(args, &open()?, out).await,
        Verb::Uncordon(args) => verb::cordon::uncordon(args, &open()?, out).await,
        Verb::Taint(args) => verb::taint::run(args, &open()?, out).await,
        Verb::Drain(args) => verb::drain::run(args, &open()?, out).await,
        Verb::Inspect(args) => verb::inspect::run(args, &open()?, out).await,
        Verb::Image(args) => verb::image::run(args, &open()?, out).await,
        Verb::Create(args) => verb::create::run(args, open, global.namespace.as_deref(), out).await,
        Verb::Token(args) => verb::token::run(args, &open()?, out).await,
        Verb::Auth(args) => verb::auth::run(args, &open()?, &path, used, out).await,
        Verb::Cluster(args) => verb::members::run(args, open, out).await,
        Verb::Config(args) => verb::contexts::run(args, &path, used, out),
        Verb::Dev(args) => dev::run(args, path, out).await,
        Verb::ApiResources(args) => verb::kinds::run(&args, out),
        Verb::Explain(args) => verb::explain::run(&args, open, out).await,
        Verb::Completion(args) => verb::completion::run(&args),
        Verb::Manual(args) => verb::manual::run(&args),
        Verb::Version(args) => verb::version::run(args, open, out).await,
    }
}

/// Builds the full command definition, for help, usage errors, completion scripts and manual pages.
fn command() -> clap::Command {
    help::extend(<Arguments as clap::CommandFactory>::command())
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_flag_is_consistent_and_has_help() {
        super::command().debug_assert();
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
        walk(&super::command());
    }
}
