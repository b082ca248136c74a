//! Detection and measurement of the machine: its address, huge pages, idmapped mounts, disk usage and eviction thresholds.

pub(crate) mod address;
pub(crate) mod disk_usage;
pub(crate) mod huge_pages;
pub(crate) mod idmap;
pub(crate) mod thresholds;
