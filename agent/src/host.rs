//! Access to the machine: its address, checks, clock, files, mount table, huge pages, idmapped mounts, disk usage and eviction thresholds.

pub(crate) mod address;
pub mod checks;
pub(crate) mod clock_skew;
pub(crate) mod disk_usage;
pub(crate) mod durable;
pub(crate) mod files;
pub(crate) mod huge_pages;
pub(crate) mod idmap;
pub(crate) mod mounts;
pub(crate) mod thresholds;
