//! Scenarios of the API and `ctl`: applying, patching and validating manifests, and quotas.

mod apply;
mod check;
mod quotas;
mod validation;
