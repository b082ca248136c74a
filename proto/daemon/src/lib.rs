//! Infrastructure that the controller and the agent share: the host name, retried joins, logging, metrics, connection limits, systemd
//! notifications, running subcommands as the service's user, and manual pages.

pub mod connection_pool;
pub mod join_attempt;
mod journal;
pub mod log;
pub mod machine;
pub mod man_pages;
pub mod markdown;
pub mod metrics;
pub mod open_files;
pub mod owner;
pub mod process_metrics;
pub mod runtime_thread;
pub mod settings;
pub mod systemd;
