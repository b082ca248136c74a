//! `ctl manual DIRECTORY`: generates manual pages for `ctl` and each subcommand from the command-line definitions.

use std::path::PathBuf;

use crate::error::CtlError;

#[derive(clap::Args)]
pub(crate) struct ManualArgs {
    /// Existing directory to write the pages to
    directory: PathBuf,
}

/// Writes the pages.
pub(crate) fn run(args: &ManualArgs) -> Result<(), CtlError> {
    let written = clap_mangen::generate_to(crate::full_command(), &args.directory);
    written.map_err(CtlError::io(format!(
        "failed to write to {}",
        args.directory.display()
    )))
}
