//! Decides what happens to a request. Ingresses and Gateways compile to one [`Table`] of the same rules.
//!
//! The data path calls an [`Exchange`] for each request, and the table directly for each connection.
//!
//! | file | job |
//! |---|---|
//! | `builder.rs` | applies the agent's messages to the table |
//! | `table.rs` | chooses between Ingresses and Gateways for an address and host |
//! | `ingress.rs`, `canary.rs`, `gateway.rs` | compile the objects, and select by host |
//! | `matching.rs`, `path.rs` | select by path, method, headers and query |
//! | `rule.rs`, `filters.rs`, `rewrite.rs` | the backends of a rule, and its changes to requests and responses |
//! | `services.rs`, `secrets.rs` | the endpoints and certificates that rules reference |
//! | `index.rs` | the persistent maps, which make the cost of a change independent of the size of the table |
//! | `exchange.rs` | takes one request through all of these |

mod builder;
mod canary;
mod exchange;
mod filters;
mod gateway;
mod index;
mod ingress;
mod matching;
mod path;
mod rewrite;
mod rule;
mod secrets;
mod services;
mod table;

pub(crate) use builder::TableBuilder;
pub(crate) use exchange::{Decision, Exchange, Origin, Outcome};
pub(crate) use gateway::PortProtocol;
pub(crate) use path::push_escaped;
pub(crate) use services::{HttpVersion, Pods, Upstream};
pub(crate) use table::Table;

#[cfg(test)]
pub(crate) mod tests;
