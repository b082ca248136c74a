//! Infrastructure that the controller and the agent share: the host name, retried joins, logging, metrics, connection limits, systemd
//! notifications, running subcommands as the service's user, and manual pages.

pub mod attempt;
mod journal;
pub mod log;
pub mod machine;
pub mod manager;
pub mod manual;
pub mod markdown;
pub mod metrics;
pub mod open_files;
pub mod owner;
pub mod runtime_thread;
pub mod waiting;
