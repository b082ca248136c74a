//! File systems in files: loop devices (loop(4)), and growing ext4 while it is mounted (Documentation/admin-guide/ext4.rst, "Ioctls").

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::cvt_int;

/// Bytes of a block, of the device and of the file system on it: direct I/O needs no smaller ones than the disk below has.
pub const BLOCK_BYTES: u32 = 4096;

const GET_FREE: libc::c_ulong = 0x4c82;
const CONFIGURE: libc::c_ulong = 0x4c0a;
const SET_CAPACITY: libc::c_ulong = 0x4c07;
const RESIZE_EXT4: libc::c_ulong = 0x4008_6610;
/// The device lets go of its file with its last user.
const AUTOCLEAR: u32 = 4;
/// Nothing is in memory twice. The kernel does without where the file's disk can't.
const DIRECT_IO: u32 = 16;

/// `struct loop_config` of linux/loop.h, with the `struct loop_info64` in it.
#[repr(C)]
struct Config {
    file: u32,
    block_bytes: u32,
    /// `lo_device` to `lo_sizelimit`.
    places: [u64; 5],
    /// `lo_number` to `lo_encrypt_key_size`.
    numbers: [u32; 3],
    flags: u32,
    /// Names, key and what is reserved.
    rest: [u64; 30],
}

const _: () = assert!(size_of::<Config>() == 304, "the kernel reads so much");

/// The number of a device that has no file, made if need be. `control` is /dev/loop-control.
pub fn free_device(control: BorrowedFd<'_>) -> io::Result<i32> {
    // SAFETY: the call has no argument and reads no memory of ours.
    cvt_int(unsafe { libc::ioctl(control.as_raw_fd(), GET_FREE as _) })
}

/// Has a device show a file until nobody has it open or mounted. EBUSY: somebody else was quicker.
pub fn attach(device: BorrowedFd<'_>, file: BorrowedFd<'_>) -> io::Result<()> {
    let config = Config {
        file: file.as_raw_fd().cast_unsigned(),
        block_bytes: BLOCK_BYTES,
        places: [0; 5],
        numbers: [0; 3],
        flags: AUTOCLEAR | DIRECT_IO,
        rest: [0; 30],
    };
    // SAFETY: the call reads a `struct loop_config`, which this is, and it lives through the call.
    cvt_int(unsafe { libc::ioctl(device.as_raw_fd(), CONFIGURE as _, &raw const config) }).map(drop)
}

/// Makes a device as large as its file is now.
pub fn follow_size(device: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: the call has no argument and reads no memory of ours.
    cvt_int(unsafe { libc::ioctl(device.as_raw_fd(), SET_CAPACITY as _) }).map(drop)
}

/// Grows the ext4 that a directory is on to so many blocks. EPERM: it takes CAP_SYS_RESOURCE.
pub fn grow_ext4(directory: BorrowedFd<'_>, blocks: u64) -> io::Result<()> {
    // SAFETY: the call reads a u64, which lives through it.
    cvt_int(unsafe { libc::ioctl(directory.as_raw_fd(), RESIZE_EXT4 as _, &raw const blocks) }).map(drop)
}
