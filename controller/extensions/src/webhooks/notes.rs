//! Collects the warnings and audit annotations of the webhooks and policies of one call.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use kube_api::AdmissionReport;
use model::admission::review::Denial;
use rpc::v1::Warning;

/// Maximum number of warnings of one call.
const WARNINGS_MAX: usize = 64;
/// Maximum length of a warning. Kubernetes may shorten one to 256 characters.
const WARNING_BYTES_MAX: usize = 1 << 10;
/// Maximum number of audit annotations of one call.
const ANNOTATIONS_MAX: usize = 64;
/// Maximum length of the key and of the value of an audit annotation.
const ANNOTATION_BYTES_MAX: usize = 2 << 10;

/// The notes of one call. Webhooks that run in parallel share them.
#[derive(Debug, Default)]
pub struct Notes {
    /// Set if the call comes from the Kubernetes endpoint.
    report: Option<AdmissionReport>,
    collected: Mutex<Collected>,
}

#[derive(Debug, Default)]
struct Collected {
    warnings: Vec<Warning>,
    annotations: BTreeMap<String, String>,
}

impl Notes {
    /// Creates an empty collector. `report` is set for a write from the Kubernetes endpoint.
    pub fn new(report: Option<AdmissionReport>) -> Self {
        Self {
            report,
            collected: Mutex::default(),
        }
    }

    /// Returns the warnings for a gRPC client.
    pub fn take_warnings(&self) -> Vec<Warning> {
        std::mem::take(&mut self.collected().warnings)
    }

    /// Removes and returns the audit annotations.
    pub fn take_annotations(&self) -> BTreeMap<String, String> {
        std::mem::take(&mut self.collected().annotations)
    }

    /// Returns the API version in the path of a Kubernetes request.
    pub(super) fn api_version(&self) -> Option<&str> {
        self.report.as_ref()?.api_version()
    }

    pub(super) fn warn(&self, item: usize, text: &str) {
        let message = truncate(text, WARNING_BYTES_MAX).replace(char::is_control, " ");
        if let Some(report) = &self.report {
            return report.add_warning(&message);
        }
        let warning = Warning {
            item: u32::try_from(item).unwrap_or(u32::MAX),
            message,
            ..Warning::default()
        };
        let warnings = &mut self.collected().warnings;
        if warnings.len() < WARNINGS_MAX && !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    /// Adds an audit annotation. As in Kubernetes, the first value of a key stays.
    pub(super) fn annotate(&self, key: &str, value: &str) {
        let annotations = &mut self.collected().annotations;
        if annotations.len() < ANNOTATIONS_MAX {
            let [key, value] = [key, value].map(|text| truncate(text, ANNOTATION_BYTES_MAX).to_owned());
            annotations.entry(key).or_insert(value);
        }
    }

    pub(super) fn record_denial(&self, denial: Denial) {
        if let Some(report) = &self.report {
            report.deny(denial);
        }
    }

    fn collected(&self) -> MutexGuard<'_, Collected> {
        self.collected.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn truncate(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}
