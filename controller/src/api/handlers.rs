//! The handlers of the API calls, one module for each group of calls.

mod apply;
pub(crate) mod backup;
mod bind;
mod ca_rotation;
mod change;
mod cluster;
pub(crate) mod conversion;
mod cordon;
mod credentials;
mod delete;
mod diagnose;
mod dynamic_admission;
mod endpoints_watch;
mod event;
pub(crate) mod evict;
mod history;
mod images;
mod last_applied;
mod pod_calls;
mod proxy;
pub(crate) mod read;
pub(crate) mod review;
mod rollback;
mod route_metrics;
mod scale;
mod top;
mod watch;
