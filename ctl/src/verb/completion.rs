//! `ctl completion SHELL`: prints a shell completion script.

use crate::error::CtlError;

#[derive(clap::Args)]
pub(crate) struct Completion {
    /// Shell to generate the script for
    shell: clap_complete::Shell,
}

/// Prints the script.
pub(crate) fn run(args: &Completion) -> Result<(), CtlError> {
    clap_complete::generate(args.shell, &mut crate::command(), "ctl", &mut std::io::stdout());
    Ok(())
}
