//! Checks the repository's prose, links and file layout.
//!
//! Run `cargo run -p lint` from the repository root. The program reads the files that Git tracks, prints one line per finding and
//! exits with code 1 if there are any. Each check is a pure function from files to findings.

mod finding;
mod layout;
mod links;
mod prose;
mod source;

use std::process::ExitCode;

fn main() -> anyhow::Result<ExitCode> {
    let files = source::read_tracked_files()?;
    let findings = [prose::check(&files), links::check(&files), layout::check(&files)].concat();
    for finding in &findings {
        println!("{finding}");
    }
    println!("checked {} files: {} findings", files.len(), findings.len());
    Ok(if findings.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
