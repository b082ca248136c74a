//! Scenarios of the controllers: failover, outages, address changes, metrics and development clusters.

mod address_change;
mod alerts;
mod dev_cluster;
mod faults;
mod metrics;
mod outages;
