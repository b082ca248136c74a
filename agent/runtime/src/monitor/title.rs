//! The command line of this process as others read it, in /proc/PID/cmdline.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;

/// The place of `arg_start` among the fields behind the program's name; `arg_end` follows (proc_pid_stat(5), fields 48 and 49).
const ARGUMENTS: usize = 48 - 3;

/// Where the kernel has put it.
pub(super) struct Title {
    memory: File,
    address: u64,
    bytes: usize,
}

impl Title {
    pub(super) fn find() -> io::Result<Self> {
        let stat = fs::read_to_string("/proc/self/stat")?;
        let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
        let mut addresses = fields.skip(ARGUMENTS).map(str::parse::<u64>);
        let (Some(Ok(address)), Some(Ok(end))) = (addresses.next(), addresses.next()) else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        Ok(Self {
            memory: File::options().write(true).open("/proc/self/mem")?,
            address,
            bytes: end.saturating_sub(address) as usize,
        })
    }

    /// Puts other words there, which are no longer than those before. The rest, and so the last byte, is zeros: the words that
    /// `std::env::args` finds later are still ended.
    pub(super) fn set(self, words: &[&OsStr]) -> io::Result<()> {
        let mut line = words.join(OsStr::new("\0")).into_encoded_bytes();
        if line.len() >= self.bytes {
            return Err(io::ErrorKind::ArgumentListTooLong.into());
        }
        line.resize(self.bytes, 0);
        self.memory.write_all_at(&line, self.address)
    }
}
