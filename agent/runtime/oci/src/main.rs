//! `bulkhead-runtime`: the pod monitor, and the OCI runtime command line.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use runtime::{binary, monitor};

fn main() -> ExitCode {
    let mut words = std::env::args_os();
    let is_in_container = words.next().is_some_and(|name| name == binary::FILES);
    let arguments: Vec<OsString> = words.collect();
    match arguments.as_slice() {
        _ if is_in_container => oci::files::main(&arguments),
        // Before anything of a command line's size: what a monitor allocates here it keeps for its life.
        [verb, flag, directory] if verb == "monitor" && flag == "--dir" => {
            let directory = Path::new(directory).to_owned();
            drop(arguments);
            match monitor::run(&directory) {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => {
                    eprintln!("bulkhead-runtime monitor: {}", monitor::chain(&error));
                    ExitCode::FAILURE
                }
            }
        }
        // A process's own code may be any; ours are small and not negative.
        _ => ExitCode::from(u8::try_from(oci::main(arguments)).unwrap_or(u8::MAX)),
    }
}
