//! Tests of `pod`.

mod claim;
mod dns;
mod extreme_pods;
mod idmap;
mod mounts;
mod shutdown;
pub(crate) mod test_image;
mod volumes;
