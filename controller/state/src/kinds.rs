//! Rules and indices for specific kinds. Both apply and the reconcilers use them.

pub mod address_pools;
pub(crate) mod admission_policies;
pub mod api_access;
pub(crate) mod config_users;
pub(crate) mod crds;
pub mod disruption_budgets;
pub mod encryption;
pub mod gateways;
pub(crate) mod hosts;
pub(crate) mod ingress;
pub mod job;
pub mod namespace_content;
pub mod namespaces;
pub mod nodes;
mod owners;
pub(crate) mod pod_cidr;
pub mod pod_ordinal;
pub mod services;
pub mod storage;
