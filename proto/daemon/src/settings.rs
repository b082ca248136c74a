//! Reports `BULKHEAD_*` environment variables that a daemon does not read, which are usually typing mistakes.

use crate::log::{FILTER_VARIABLE, SETTINGS_FILE_VARIABLE};

/// Logs a warning for each variable that is not a setting of `program` or of its subcommands. The values are omitted, as they may be tokens.
pub fn warn_about_unknown(program: &clap::Command) {
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if is_unknown(program, &name) {
            let program = program.get_name();
            tracing::warn!("ignoring the unknown setting {name}; `{program} run --help` lists the settings");
        }
    }
}

fn is_unknown(program: &clap::Command, name: &str) -> bool {
    name.to_ascii_uppercase().starts_with("BULKHEAD_")
        && ![FILTER_VARIABLE, SETTINGS_FILE_VARIABLE].contains(&name)
        && !is_read_by(program, name)
}

fn is_read_by(command: &clap::Command, name: &str) -> bool {
    let mut own = command.get_arguments().filter_map(clap::Arg::get_env);
    own.any(|variable| variable == name) || command.get_subcommands().any(|inner| is_read_by(inner, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_variables_that_nothing_reads_are_unknown() {
        let run = clap::Command::new("run").arg(clap::Arg::new("port").env("BULKHEAD_PORT"));
        let program = clap::Command::new("daemon").subcommand(run);
        let mut names = vec![
            "PATH",
            "BULKHEAD_PORT",
            "BULKHEAD_LOG",
            "BULKHEAD_PROT",
            "bulkhead_port",
        ];
        names.retain(|name| is_unknown(&program, name));
        assert_eq!(names, ["BULKHEAD_PROT", "bulkhead_port"]);
    }
}
