//! Measures backups and moves of volumes. The argument `backups` or `moves` selects one half.

mod backups;
mod moves;

use std::process::ExitCode;

fn main() -> ExitCode {
    if !tests::can_run("volumes", &["ip", "nft", "restic"]) {
        return ExitCode::SUCCESS;
    }
    let has_argument = |name: &str| std::env::args().any(|argument| argument == name);
    let backups_are_met = has_argument("moves") || backups::run();
    let moves_are_met = has_argument("backups") || moves::run();
    ExitCode::from(u8::from(!(backups_are_met && moves_are_met)))
}
