//! Checks the repository's prose, links and file layout, the code's structure, the size of the manual, and its page of limits.
//!
//! Run `cargo run -p lint` from the repository root. The program reads the files that Git tracks, prints one line per finding and
//! exits with code 1 if there are any. Each check is a pure function from files to findings.
//! With `BULKHEAD_UPDATE_DOCS=1`, the program first regenerates the page of limits.

mod cycles;
mod finding;
mod layout;
mod limits;
mod links;
mod log_targets;
mod manual_size;
mod mechanisms;
mod prose;
mod rust;
mod source;

use std::process::ExitCode;

use anyhow::Context;

fn main() -> anyhow::Result<ExitCode> {
    // If the page cannot be generated, the check below reports the cause.
    if std::env::var_os("BULKHEAD_UPDATE_DOCS").is_some_and(|value| value == "1")
        && let Ok(page) = limits::generate(&source::read_tracked_files()?)
    {
        std::fs::write(limits::PAGE, page).with_context(|| format!("cannot write {}", limits::PAGE))?;
    }
    let files = source::read_tracked_files()?;
    let findings = [
        prose::check(&files),
        links::check(&files),
        layout::check(&files),
        mechanisms::check(&files),
        cycles::check(&files),
        log_targets::check(&files),
        limits::check(&files),
        manual_size::check(&files),
    ]
    .concat();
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
