//! A watchdog device of the kernel (Documentation/watchdog/watchdog-api.rst), and the record in the run directory.
//!
//! The record is valid only during one boot, so it is never synced: a stalled disk must not reset the machine. Its first line is the
//! boot id, and its second is JSON. It is replaced by rename(2), so a crash of the agent leaves its old or its new content.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock, major, minor};
use sys::watchdog::{ALARM_ONLY, MAGIC_CLOSE, SETS_TIMEOUT};

use super::WatchdogError;
use super::feeder::{Machine, Record};
use crate::host::files::file_error;

pub(super) const RECORD_FILE: &str = "watchdog.json";
/// The number of /dev/watchdog, which is an alias of the first device.
const FIRST_DEVICE: (u32, u32) = (10, 130);

pub(super) struct Linux {
    record: PathBuf,
    boot_id: String,
    path: PathBuf,
    device: Option<File>,
    /// Excludes a second agent, because the ledger is not locked yet.
    _lock: File,
}

impl Linux {
    /// Also returns the record of an earlier agent in this boot.
    pub(super) fn load(run_dir: &Path) -> Result<(Self, Option<Record>), WatchdogError> {
        let file = run_dir.join(RECORD_FILE);
        let lock_file = file.with_extension("lock");
        let lock = File::create(&lock_file).map_err(file_error("create", &lock_file))?;
        let locked = flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(io::Error::from);
        locked.map_err(file_error("lock", &lock_file))?;
        let boot_file = Path::new("/proc/sys/kernel/random/boot_id");
        let boot_id = fs::read_to_string(boot_file).map_err(file_error("read", boot_file))?;
        let record = read_record(&file, &boot_id).map_err(file_error("read", &file))?;
        let machine = Self {
            record: file,
            boot_id,
            path: PathBuf::new(),
            device: None,
            _lock: lock,
        };
        Ok((machine, record))
    }

    fn with_device<T>(
        &self,
        action: &'static str,
        work: impl FnOnce(&File) -> io::Result<T>,
    ) -> Result<T, WatchdogError> {
        let device = self
            .device
            .as_ref()
            .ok_or_else(|| io::Error::from_raw_os_error(libc::EBADF));
        Ok(device.and_then(work).map_err(file_error(action, &self.path))?)
    }
}

impl Machine for Linux {
    fn now_ms(&mut self) -> u64 {
        sys::time::boottime_ms()
    }

    fn open(&mut self, device: &Path) -> Result<(), WatchdogError> {
        validate_device(device)?;
        self.device = Some(
            File::options()
                .write(true)
                .open(device)
                .map_err(file_error("open", device))?,
        );
        device.clone_into(&mut self.path);
        Ok(())
    }

    fn configure(&mut self, seconds: u16) -> Result<u16, WatchdogError> {
        let options = self.with_device("query", |it| sys::watchdog::options(it.as_fd()))?;
        if options & MAGIC_CLOSE == 0 || options & ALARM_ONLY != 0 {
            return Err(unsuitable(
                &self.path,
                "does not reset the machine after the agent has crashed",
            ));
        }
        if options & SETS_TIMEOUT != 0 {
            self.with_device("set the timeout of", |it| {
                match sys::watchdog::set_timeout(it.as_fd(), seconds) {
                    // The request is outside the device's range, so its current timeout applies.
                    Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
                    result => result,
                }
            })?;
        }
        let seconds = self.with_device("read the timeout of", |it| sys::watchdog::timeout(it.as_fd()))?;
        Ok(u16::try_from(seconds).unwrap_or(u16::MAX))
    }

    fn feed(&mut self) -> Result<(), WatchdogError> {
        self.with_device("feed", |mut it| it.write_all(b"."))
    }

    fn stop(&mut self) -> Result<(), WatchdogError> {
        // Only the ioctl reports a failure, but some drivers support only the magic character.
        self.with_device("stop", |mut it| match sys::watchdog::stop(it.as_fd()) {
            Err(error) if error.raw_os_error() == Some(libc::ENOTTY) => it.write_all(b"V"),
            result => result,
        })?;
        self.device = None;
        Ok(())
    }

    fn save(&mut self, record: Option<&Record>) -> Result<(), WatchdogError> {
        let write = |record: &Record| {
            let temporary = self.record.with_extension("tmp");
            fs::write(
                &temporary,
                format!("{}{}", self.boot_id, serde_json::to_string(record)?),
            )?;
            fs::rename(&temporary, &self.record)
        };
        let result = record.map_or_else(|| fs::remove_file(&self.record), write);
        Ok(result.map_err(file_error("update", &self.record))?)
    }
}

pub(super) fn has_record(run_dir: &Path) -> Result<bool, WatchdogError> {
    let file = run_dir.join(RECORD_FILE);
    Ok(file.try_exists().map_err(file_error("find", &file))?)
}

/// Checks a device without opening it. A mistyped path could otherwise name a disk, which feeding would overwrite.
pub(super) fn validate_device(device: &Path) -> Result<(), WatchdogError> {
    let metadata = fs::metadata(device).map_err(file_error("find", device))?;
    let number = (major(metadata.rdev()), minor(metadata.rdev()));
    let sysfs = PathBuf::from(match number {
        FIRST_DEVICE => "/sys/class/watchdog/watchdog0".to_owned(),
        (major, minor) => format!("/sys/dev/char/{major}:{minor}"),
    });
    let is_in_class = fs::read_link(sysfs.join("subsystem")).is_ok_and(|class| class.ends_with("watchdog"));
    if !(metadata.file_type().is_char_device() && (is_in_class || number == FIRST_DEVICE)) {
        return Err(unsuitable(device, "is not a watchdog device"));
    }
    // The file needs CONFIG_WATCHDOG_SYSFS. Without it, `stop` detects the setting.
    match fs::read(sysfs.join("nowayout")).is_ok_and(|value| value.starts_with(b"1")) {
        true => Err(unsuitable(
            device,
            "cannot be stopped, because its driver has the setting nowayout",
        )),
        false => Ok(()),
    }
}

/// Deletes a record from an earlier boot.
fn read_record(file: &Path, boot_id: &str) -> io::Result<Option<Record>> {
    let bytes = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes?,
    };
    match bytes.strip_prefix(boot_id.as_bytes()) {
        Some(json) => Ok(Some(serde_json::from_slice(json)?)),
        None => fs::remove_file(file).map(|()| None),
    }
}

fn unsuitable(device: &Path, reason: &'static str) -> WatchdogError {
    WatchdogError::Unsuitable {
        device: device.to_owned(),
        reason,
    }
}
