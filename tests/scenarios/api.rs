//! Scenarios of the API and `ctl`: applying, patching and validating manifests, and quotas.

mod apply;
mod quotas;
mod validation;
