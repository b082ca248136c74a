//! A spare is a monitor that starts before its pod is known. It pre-creates the namespaces and the /dev that most pods need.
//!
//! The spare reads the name of its directory from standard input. From then on it is identical to `monitor --dir`, including its
//! command line. Until then it holds only descriptors and exits with its parent, so a spare never needs cleanup.

use std::ffi::{OsStr, OsString};
use std::hint::black_box;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use nix::unistd::getppid;
use oci_spec::runtime::Spec;

use super::container::start_options;
use super::process_title::ProcessTitle;
use super::server::{MonitorError, step_error};
use super::{MonitorProcess, read_spec};
use crate::sandbox::WarmNamespaces;
use crate::spec::WarmSpec;
use crate::{capability, defaults, seccomp};

/// The subcommand of a spare. Its arguments are the parent directory of all monitors and a `WarmSpec` as JSON.
pub const SUBCOMMAND: &str = "spare";
/// Maximum length of a directory name. A UUID has 36 bytes, and every `WarmSpec` leaves that much space in the command line.
pub const NAME_BYTES_MAX: usize = 36;
/// Stack and heap that a start needs in addition to `warm_up`, with some margin.
const STACK_BYTES: usize = 96 << 10;
const HEAP_BYTES: usize = 48 << 10;

/// Runs a spare. Returns if standard input closes without a directory name, or after the pod has been terminated and removed.
pub fn run(program: &OsStr, monitors: &Path, spec: &OsStr) -> Result<(), MonitorError> {
    let parent = getppid();
    let spec: WarmSpec = serde_json::from_slice(spec.as_encoded_bytes())
        .map_err(|error| step_error("parse the spare's specification")(error.into()))?;
    let process = MonitorProcess::new()?;
    let title = ProcessTitle::find().map_err(step_error("find the command line"))?;
    let warm = WarmNamespaces::create(spec)?;
    warm_up().map_err(step_error("prepare the default seccomp filter"))?;
    prefault_memory();
    let mut name = Vec::new();
    io::stdin()
        .take(NAME_BYTES_MAX as u64)
        .read_to_end(&mut name)
        .map_err(step_error("wait for a pod"))?;
    if name.is_empty() {
        return Ok(());
    }
    let directory = monitors.join(OsString::from_vec(name));
    let words = [
        program,
        "monitor".as_ref(),
        "--dir".as_ref(),
        directory.as_os_str(),
    ];
    title.set(&words).map_err(step_error("change the command line"))?;
    // An agent finds starting monitors by their command line. If the parent agent has exited, its successor may have scanned the processes
    // before this command line changed, and would not know this monitor. Exit in that case.
    if getppid() != parent {
        return Ok(());
    }
    process.serve(&directory, read_spec(&directory)?, Some(warm))
}

/// Pre-faults the stack and heap that a start needs. The monitor releases the pages when it is idle.
#[inline(never)]
fn prefault_memory() {
    black_box(&mut [1u8; STACK_BYTES]);
    black_box(vec![1u8; HEAP_BYTES]);
}

/// Parses a configuration and prepares its seccomp filter, as a start does. This faults in the code and heap pages, and compiles
/// the filter before the node's first pod needs it.
fn warm_up() -> io::Result<()> {
    let config: Spec = serde_json::from_slice(&serde_json::to_vec(&defaults::spec_with_seccomp(None))?)?;
    let held = config
        .process()
        .as_ref()
        .map(capability::bounding)
        .unwrap_or_default();
    seccomp::prepare_default(&held, start_options().seccomp_cache)
        .map(drop)
        .map_err(io::Error::other)
}
