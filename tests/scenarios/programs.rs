//! Third-party programs that use the Kubernetes API, across the loss of a controller. Only `tests/run programs` runs these scenarios.
//!
//! Each program runs in a pod, under a ServiceAccount with only the permissions that it needs, and connects through the `kubernetes`
//! Service. The manifests are in `tests/clients/programs`.

mod argocd;
mod fabric8;
mod fixture;
mod opentofu;
mod patroni;
mod vault;
