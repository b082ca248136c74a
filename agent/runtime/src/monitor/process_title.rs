//! Rewrites the command line of this process, as shown in /proc/PID/cmdline.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;

/// Index of `arg_start` among the fields after the program name; `arg_end` follows (proc_pid_stat(5), fields 48 and 49).
const ARG_START_FIELD: usize = 48 - 3;

/// The location of the command line in the process's memory.
pub(super) struct ProcessTitle {
    memory: File,
    address: u64,
    bytes: usize,
}

impl ProcessTitle {
    pub(super) fn find() -> io::Result<Self> {
        let stat = fs::read_to_string("/proc/self/stat")?;
        let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
        let mut addresses = fields.skip(ARG_START_FIELD).map(str::parse::<u64>);
        let (Some(Ok(address)), Some(Ok(end))) = (addresses.next(), addresses.next()) else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        Ok(Self {
            memory: File::options().write(true).open("/proc/self/mem")?,
            address,
            bytes: end.saturating_sub(address) as usize,
        })
    }

    /// Overwrites the arguments; the new ones must fit into the old space. Fills the rest, including the last byte, with zeros,
    /// so that later calls of `std::env::args` still find terminated strings.
    pub(super) fn set(self, words: &[&OsStr]) -> io::Result<()> {
        let mut line = words.join(OsStr::new("\0")).into_encoded_bytes();
        if line.len() >= self.bytes {
            return Err(io::ErrorKind::ArgumentListTooLong.into());
        }
        line.resize(self.bytes, 0);
        self.memory.write_all_at(&line, self.address)
    }
}
