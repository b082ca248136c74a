//! Collects the evidence for rollouts with automatic rollback or a canary.

pub(crate) mod log_cipher;
