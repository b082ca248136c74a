//! Interprets parts of a pod spec: images, sidecars, resources, tolerations and references to other objects.

pub mod audience;
pub mod capabilities;
pub mod extended_resources;
pub mod huge_pages;
pub mod image;
pub mod pod_resources;
pub mod references;
pub mod resize;
pub mod resource_claims;
pub mod restart;
pub mod scheduler;
pub mod seccomp;
pub mod sidecar;
pub mod taint;
pub mod template_hash;
pub mod token_volume;
