//! `ctl completion SHELL`: prints a shell completion script.

use crate::error::CtlError;

#[derive(clap::Args)]
pub(crate) struct CompletionArgs {
    /// Shell to generate the script for
    shell: clap_complete::Shell,
}

/// Prints the script.
pub(crate) fn run(args: &CompletionArgs) -> Result<(), CtlError> {
    clap_complete::generate(
        args.shell,
        &mut crate::full_command(),
        "ctl",
        &mut std::io::stdout(),
    );
    Ok(())
}
