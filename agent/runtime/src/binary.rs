//! Protects the runtime's executable from containers that run as host root (CVE-2019-5736).
//!
//! A container can execute the runtime by naming `/proc/self/exe` in a shebang line or as an interpreter, and can then open the
//! file through /proc. In a user namespace, the file's owner is not mapped into the container. Without a user namespace, the
//! container could overwrite the file, so the runtime executes from a detached read-only mount.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;

use sys::mount::{self, AttributeChange};
use sys::path::{self, Resolve};
use sys::process::{self, CStrings};

/// Special program name for an exec in a pod's container. It runs the runtime itself, to pack and unpack the container's files.
pub const COPY_HELPER: &str = "bulkhead:files";

/// Returns a sealed in-memory copy of the executable, to run in a container. Opening the copy gives no access to a host file.
pub(crate) fn sealed_copy() -> io::Result<OwnedFd> {
    let mut copy = File::from(sys::fd::memfd(c"bulkhead-runtime")?);
    io::copy(&mut File::open("/proc/self/exe")?, &mut copy)?;
    sys::fd::seal(copy.as_fd())?;
    Ok(copy.into())
}

/// Re-executes the program from a read-only mount with the same arguments, environment and descriptors. Returns if the program
/// already runs from one. Call it before any side effect that the re-execution would repeat.
pub fn protect() -> io::Result<()> {
    let file = path::open(
        path::cwd(),
        c"/proc/self/exe",
        nix::libc::O_PATH,
        0,
        Resolve::Unrestricted,
    )?;
    if path::is_readonly(file.as_fd())? {
        return Ok(());
    }
    let tree = mount::clone_tree(file.as_fd(), c"", false)?;
    mount::set_attributes(
        tree.as_fd(),
        AttributeChange {
            set: mount::MOUNT_ATTR_RDONLY,
            ..AttributeChange::default()
        },
        false,
    )?;
    let nul = |_| io::Error::from(io::ErrorKind::InvalidInput);
    let arguments: Vec<CString> = std::env::args_os()
        .map(|word| CString::new(word.into_vec()))
        .collect::<Result<_, _>>()
        .map_err(nul)?;
    let mut environment = Vec::new();
    for (name, value) in std::env::vars_os() {
        let mut entry = name.into_vec();
        entry.push(b'=');
        entry.extend(value.into_vec());
        environment.push(CString::new(entry).map_err(nul)?);
    }
    Err(process::fexecve(
        tree.as_fd(),
        &CStrings::new(arguments),
        &CStrings::new(environment),
    ))
}
