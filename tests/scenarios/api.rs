//! Scenarios of the API and `ctl`: applying, patching and validating manifests.

pub(crate) mod apply;
mod check;
pub(crate) mod validation;
