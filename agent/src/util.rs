//! File formats and file system helpers that several modules share.

pub(crate) mod cri_log;
pub(crate) mod durable;
pub(crate) mod fs_util;
pub(crate) mod resolv_conf;
