//! `ctl config`: manages the contexts in the client's configuration.

pub(super) mod kubeconfig;

use std::path::{Path, PathBuf};

use clap::Subcommand;

use crate::config::Config;
use crate::error::CtlError;
use crate::output::{Output, Table};

#[derive(clap::Args)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    verb: ConfigCommand,
}

#[derive(Subcommand)]
enum ConfigCommand {
    /// List the contexts
    #[command(visible_alias = "list")]
    GetContexts,
    /// Print the name of the current context
    CurrentContext,
    /// Set the current context
    UseContext {
        /// Name of the context
        name: String,
    },
    /// Delete a context and its credentials
    DeleteContext {
        /// Name of the context
        name: String,
    },
    /// Print a context as a kubeconfig for kubectl, Helm and other clients. The output contains your credentials
    Kubeconfig {
        /// Name of the context [default: the current context]
        name: Option<String>,
    },
    /// Import the contexts of another configuration file, such as a controller's admin.yaml
    Import {
        /// Configuration file to import
        file: PathBuf,
    },
}

/// Runs `ctl config`. `path` is the user's own configuration file, and `used` is the file that API calls use.
pub(crate) fn run(args: ConfigArgs, path: &Path, used: &Path, out: &mut Output) -> Result<(), CtlError> {
    let mut config = Config::read(path)?;
    match args.verb {
        ConfigCommand::GetContexts => {
            let mut table = Table::new(["CURRENT", "NAME", "ENDPOINTS"]);
            for context in &config.contexts {
                let current = if context.name == config.current { "*" } else { "" };
                table.row(vec![
                    current.to_owned(),
                    context.name.clone(),
                    context.endpoints.join(","),
                ]);
            }
            out.table(&table)
        }
        ConfigCommand::CurrentContext => {
            let current = Config::read(used)?.context(None, used)?.name.clone();
            out.line(current)
        }
        ConfigCommand::Kubeconfig { name } => {
            let known = Config::read(used)?;
            let written = kubeconfig::from_context(known.context(name.as_deref(), used)?)?;
            out.line(model::write::value_yaml(&written).trim_end())
        }
        ConfigCommand::UseContext { name } => {
            config.context(Some(&name), path)?;
            config.current.clone_from(&name);
            config.write(path)?;
            out.line(format_args!("context {name} is current"))
        }
        ConfigCommand::DeleteContext { name } => {
            config.context(Some(&name), path)?;
            config.remove_context(&name);
            config.write(path)?;
            out.line(format_args!("context {name} forgotten"))
        }
        ConfigCommand::Import { file } => {
            let other = Config::read(&file)?;
            if other.contexts.is_empty() {
                return Err(CtlError::rejected(format!(
                    "{}: the file contains no contexts",
                    file.display()
                )));
            }
            for context in other.contexts {
                out.line(format_args!("context {} taken over", context.name))?;
                config.set_current_context(context);
            }
            config.write(path)
        }
    }
}
