//! `ctl doctor`: checks this host and the cluster, and writes a support bundle.
//!
//! The host checks are part of `bulkhead-agent`, so that they match the installed agent and `ctl` needs no Linux interfaces.

mod bundle;
mod clocks;
mod cluster;
mod finding;
mod host;

use std::path::{Path, PathBuf};

use serde_json::json;

use self::finding::{Finding, Severity};
use crate::config::{Config, Context};
use crate::error::CtlError;
use crate::output::Output;

#[derive(clap::Args)]
pub(crate) struct DoctorArgs {
    /// Check only one part [default: the host if bulkhead-agent is installed, and the cluster if one is configured]
    #[arg(long, value_enum, value_name = "PART")]
    only: Option<Part>,
    /// Also write the findings and the status of objects to a new tar archive, which contains no secrets; -n limits it to one namespace
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Text)]
    output: Format,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    Host,
    Cluster,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Format {
    Text,
    Json,
}

/// Runs `ctl doctor`. It exits with 3 if no controller is reachable, and with 1 after any other error. Warnings do not change the exit code.
pub(crate) async fn run(
    args: DoctorArgs,
    config: &Path,
    context: Option<&str>,
    out: &mut Output,
) -> Result<(), CtlError> {
    let (mut checked, mut findings) = (Vec::new(), Vec::new());
    match (args.only, host::find_agent()) {
        (Some(Part::Cluster), _) | (None, None) => {}
        (Some(Part::Host), None) if !cfg!(target_os = "linux") => {
            return Err(CtlError::Usage(
                "host checks need Linux; run this command on a node".to_owned(),
            ));
        }
        (Some(Part::Host), None) => {
            return Err(CtlError::Usage(
                "cannot check this host: bulkhead-agent is neither beside ctl nor in PATH".to_owned(),
            ));
        }
        (_, Some(agent)) => {
            checked.push("this host".to_owned());
            findings.extend(host::check(&agent).await);
        }
    }
    let mut reached = None;
    if args.only != Some(Part::Host) {
        match load_context(config, context) {
            Ok(context) => {
                checked.push(format!("the cluster {}", context.name));
                reached = cluster::check(&context, &mut findings).await;
            }
            Err(error) if checked.is_empty() => return Err(error),
            Err(CtlError::NoCluster { .. }) => {}
            Err(error) => findings.push(Finding::new(Severity::Error, "cluster", "InvalidContext", error)),
        }
    }
    findings.sort_by_key(|finding| finding.severity);
    let count = |severity| findings.iter().filter(|it| it.severity == severity).count();
    let [errors, warnings, skipped] = [Severity::Error, Severity::Warning, Severity::Skipped].map(count);
    // The bundle is written first, because a closed pipe terminates the command.
    let written = match &args.bundle {
        Some(path) => bundle::write(path, &findings, reached.as_ref(), out).await,
        None => Ok(()),
    };
    match args.output {
        Format::Json => out.json(&format!(
            "{:#}\n",
            json!({"checked": checked, "findings": findings})
        ))?,
        Format::Text => {
            findings.iter().try_for_each(|finding| finding.print(out))?;
            let checked = checked.join(" and ");
            out.line(format_args!(
                "checked {checked}; errors: {errors}, warnings: {warnings}, skipped: {skipped}"
            ))?;
        }
    }
    written?;
    match errors {
        0 => Ok(()),
        _ if findings.iter().any(|it| it.reason == cluster::UNREACHABLE) => Err(CtlError::Exited(3)),
        _ => Err(CtlError::Exited(1)),
    }
}

fn load_context(config: &Path, name: Option<&str>) -> Result<Context, CtlError> {
    Config::read(config)?.context(name, config).cloned()
}
