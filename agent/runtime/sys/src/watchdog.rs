//! The ioctls of a watchdog device (Documentation/watchdog/watchdog-api.rst).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::cvt_int;

const GET_SUPPORT: libc::c_ulong = 0x8028_5700;
const SET_OPTIONS: libc::c_ulong = 0x8004_5704;
const SET_TIMEOUT: libc::c_ulong = 0xc004_5706;
const GET_TIMEOUT: libc::c_ulong = 0x8004_5707;
const DISABLE_CARD: libc::c_int = 1;

/// The option of a device whose timeout can be set.
pub const SETS_TIMEOUT: u32 = 0x80;
/// The option of a device that keeps running when it is closed.
pub const MAGIC_CLOSE: u32 = 0x100;
/// The option of a device that raises an alarm instead of resetting the machine.
pub const ALARM_ONLY: u32 = 0x400;

/// Returns the options that a device supports.
pub fn options(device: BorrowedFd<'_>) -> io::Result<u32> {
    let mut info = [0_u32; 10];
    // SAFETY: the ioctl writes a `struct watchdog_info`, which has 40 bytes and begins with the options. `info` outlives the call.
    cvt_int(unsafe { libc::ioctl(device.as_raw_fd(), GET_SUPPORT as _, &raw mut info) })?;
    Ok(info[0])
}

/// Requests a timeout, which the driver may round. This also feeds the device.
pub fn set_timeout(device: BorrowedFd<'_>, seconds: u16) -> io::Result<()> {
    exchange(device, SET_TIMEOUT, seconds.into()).map(drop)
}

/// Returns the timeout in seconds.
pub fn timeout(device: BorrowedFd<'_>) -> io::Result<i32> {
    exchange(device, GET_TIMEOUT, 0)
}

/// Stops the timer. Fails with EBUSY if the driver has the setting `nowayout`.
pub fn stop(device: BorrowedFd<'_>) -> io::Result<()> {
    exchange(device, SET_OPTIONS, DISABLE_CARD).map(drop)
}

fn exchange(device: BorrowedFd<'_>, request: libc::c_ulong, mut value: libc::c_int) -> io::Result<i32> {
    // SAFETY: each caller's request reads or writes one `int`, and `value` outlives the call.
    cvt_int(unsafe { libc::ioctl(device.as_raw_fd(), request as _, &raw mut value) })?;
    Ok(value)
}
