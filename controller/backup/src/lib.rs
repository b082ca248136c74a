//! The backup file, which `ctl cluster backup` and `bulkhead-controller backup` both write.
//!
//! The crate treats snapshot records as bytes and opens no connection. Start at [`format::Writer`] and [`format::Reader`].

pub mod atomic_file;
pub mod format;
pub mod key;
