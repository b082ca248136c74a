//! Classic BPF opcodes (linux/bpf_common.h) and field offsets in `struct seccomp_data` (linux/seccomp.h).

pub(super) const LOAD: u16 = 0x20;
pub(super) const AND: u16 = 0x54;
pub(super) const JUMP: u16 = 0x05;
pub(super) const IF_EQUAL: u16 = 0x15;
pub(super) const IF_ABOVE: u16 = 0x25;
pub(super) const IF_AT_LEAST: u16 = 0x35;
pub(super) const RETURN: u16 = 0x06;

pub(super) const NUMBER: u32 = 0;
pub(super) const ARCH: u32 = 4;
