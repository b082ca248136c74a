//! File system images: loop devices (loop(4)) and online resizing of ext4 (Documentation/admin-guide/ext4.rst, "Ioctls").

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::cvt_int;

/// Block size of the loop device and its file system. Direct I/O requires blocks at least as large as the underlying disk's.
pub const BLOCK_BYTES: u32 = 4096;

const GET_FREE: libc::c_ulong = 0x4c82;
const CONFIGURE: libc::c_ulong = 0x4c0a;
const SET_CAPACITY: libc::c_ulong = 0x4c07;
const RESIZE_EXT4: libc::c_ulong = 0x4008_6610;
/// The device detaches from its file when its last user closes it.
const AUTOCLEAR: u32 = 4;
/// Avoids caching data twice. The kernel falls back to buffered I/O if the file's disk does not support it.
const DIRECT_IO: u32 = 16;

/// `struct loop_config` of linux/loop.h, with the `struct loop_info64` in it.
#[repr(C)]
struct LoopConfig {
    file: u32,
    block_bytes: u32,
    /// `lo_device` to `lo_sizelimit`.
    places: [u64; 5],
    /// `lo_number` to `lo_encrypt_key_size`.
    numbers: [u32; 3],
    flags: u32,
    /// Names, key and reserved fields.
    rest: [u64; 30],
}

const _: () = assert!(
    size_of::<LoopConfig>() == 304,
    "the size must match struct loop_config"
);

/// Returns the number of a free loop device, creating one if necessary. `control` is /dev/loop-control.
pub fn find_free_device(control: BorrowedFd<'_>) -> io::Result<i32> {
    // SAFETY: the ioctl has no argument and accesses no memory of this process.
    cvt_int(unsafe { libc::ioctl(control.as_raw_fd(), GET_FREE as _) })
}

/// Attaches a file to a loop device until the device is neither open nor mounted. Fails with EBUSY if another process took the
/// device first.
pub fn attach(device: BorrowedFd<'_>, file: BorrowedFd<'_>) -> io::Result<()> {
    let config = LoopConfig {
        file: file.as_raw_fd().cast_unsigned(),
        block_bytes: BLOCK_BYTES,
        places: [0; 5],
        numbers: [0; 3],
        flags: AUTOCLEAR | DIRECT_IO,
        rest: [0; 30],
    };
    // SAFETY: the ioctl reads a `struct loop_config`. `config` has that layout and outlives the call.
    cvt_int(unsafe { libc::ioctl(device.as_raw_fd(), CONFIGURE as _, &raw const config) }).map(drop)
}

/// Resizes a loop device to the current size of its file.
pub fn refresh_capacity(device: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: the ioctl has no argument and accesses no memory of this process.
    cvt_int(unsafe { libc::ioctl(device.as_raw_fd(), SET_CAPACITY as _) }).map(drop)
}

/// Grows the ext4 file system that contains `directory` to `blocks` blocks. Fails with EPERM without CAP_SYS_RESOURCE.
pub fn grow_ext4(directory: BorrowedFd<'_>, blocks: u64) -> io::Result<()> {
    // SAFETY: the ioctl reads a u64, which outlives the call.
    cvt_int(unsafe { libc::ioctl(directory.as_raw_fd(), RESIZE_EXT4 as _, &raw const blocks) }).map(drop)
}
