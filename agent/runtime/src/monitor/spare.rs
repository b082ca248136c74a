//! A monitor that is started before its pod is known, and makes the namespaces and the /dev that most pods have.
//!
//! It waits for the name of its directory on standard input, and is from then on what `monitor --dir` is, by its command line too. Until
//! then it has nothing but descriptors, and ends with whoever started it: there is never anything of a spare to be cleared away.

use std::ffi::{OsStr, OsString};
use std::hint::black_box;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use nix::unistd::getppid;
use oci_spec::runtime::Spec;

use super::container::options;
use super::server::{MonitorError, step};
use super::title::Title;
use super::{Process, read_spec};
use crate::sandbox::Warm;
use crate::spec::WarmSpec;
use crate::{capability, defaults, seccomp};

/// The word behind the program's name. The directory of all monitors follows, then a `WarmSpec` as JSON.
pub const VERB: &str = "spare";
/// Longest name of a directory: a UUID has 36 bytes, and any `WarmSpec` leaves room for so many in the command line.
pub const NAME_BYTES_MAX: usize = 36;
/// Stack and heap that a start takes beyond a rehearsal's, with some room.
const STACK_BYTES: usize = 96 << 10;
const HEAP_BYTES: usize = 48 << 10;

/// The whole life of a spare: returns when nobody wants it, or when its pod was ended and removed.
pub fn run(program: &OsStr, monitors: &Path, spec: &OsStr) -> Result<(), MonitorError> {
    let parent = getppid();
    let spec: WarmSpec = serde_json::from_slice(spec.as_encoded_bytes())
        .map_err(|error| step("read what to keep warm")(error.into()))?;
    let process = Process::new()?;
    let title = Title::find().map_err(step("find the command line"))?;
    let warm = Warm::create(spec)?;
    rehearse().map_err(step("prepare the default seccomp filter"))?;
    touch_memory();
    let mut name = Vec::new();
    io::stdin()
        .take(NAME_BYTES_MAX as u64)
        .read_to_end(&mut name)
        .map_err(step("wait for a pod"))?;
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
    title.set(&words).map_err(step("change the command line"))?;
    // An agent looks for monitors that do not answer yet by that line. The next one may have done so before it was ours.
    if getppid() != parent {
        return Ok(());
    }
    process.serve(&directory, read_spec(&directory)?, Some(warm))
}

/// Takes the page faults of a start's stack and heap beforehand. The monitor gives the pages back when it is idle.
#[inline(never)]
fn touch_memory() {
    black_box(&mut [1u8; STACK_BYTES]);
    black_box(vec![1u8; HEAP_BYTES]);
}

/// Reads a configuration and prepares its filter, as a start does: the pages of code and heap that this takes are there afterwards, and
/// a node's first pod finds the filter compiled.
fn rehearse() -> io::Result<()> {
    let config: Spec = serde_json::from_slice(&serde_json::to_vec(&defaults::spec_with(None))?)?;
    let held = config
        .process()
        .as_ref()
        .map(capability::bounding)
        .unwrap_or_default();
    seccomp::prepare_default(&held, options().seccomp_cache)
        .map(drop)
        .map_err(io::Error::other)
}
