//! Calls the extensions that administrators add to the API: admission [`webhooks`] and CEL policies, [`conversion`] webhooks, and the
//! servers of aggregated APIs ([`aggregator`]).
//!
//! They run outside Raft, in the member that received the request or in a leader task. The built-in rules are in the crate `admission`.

pub mod aggregator;
mod cel_policy;
pub mod conversion;
pub mod webhooks;
