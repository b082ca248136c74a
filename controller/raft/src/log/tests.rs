//! Tests of `log`.

mod crash;
mod encryption;
