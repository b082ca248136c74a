//! Scenarios of the pod network, Services, DNS, NetworkPolicies and Ingresses.

mod forward_proxy;
pub(crate) mod gateway;
mod host_faults;
pub(crate) mod ingress;
mod load_balancers;
mod network_policies;
mod pod_connectivity;
mod services;
