//! `bulkhead-runtime`: the pod monitor, and the OCI runtime command line.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use base::error_chain;
use runtime::binary;
use runtime::monitor::{self, MonitorError, spare};

fn main() -> ExitCode {
    let mut words = std::env::args_os();
    let program = words.next().unwrap_or_default();
    let arguments: Vec<OsString> = words.collect();
    match arguments.as_slice() {
        _ if program == binary::COPY_HELPER => oci::copy_helper::main(&arguments),
        // Dispatch before parsing the full command line, because a monitor keeps these allocations for its whole life.
        [verb, flag, directory] if verb == "monitor" && flag == "--dir" => {
            let directory = Path::new(directory).to_owned();
            drop(arguments);
            monitor_exit_code(monitor::run(&directory))
        }
        [verb, monitors, spec] if verb == spare::SUBCOMMAND => {
            monitor_exit_code(spare::run(&program, Path::new(monitors), spec))
        }
        // A container's exit code can be any value; the runtime's own codes are small and non-negative.
        _ => ExitCode::from(u8::try_from(oci::main(arguments)).unwrap_or(u8::MAX)),
    }
}

fn monitor_exit_code(monitor: Result<(), MonitorError>) -> ExitCode {
    match monitor {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bulkhead-runtime monitor: {}", error_chain(&error));
            ExitCode::FAILURE
        }
    }
}
