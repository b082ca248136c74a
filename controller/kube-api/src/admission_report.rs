//! Carries the warnings and the rejection of admission webhooks and policies to a Kubernetes client.
//!
//! A webhook chooses its own HTTP status, reason and details, and any write can have warnings, even a failed one. A gRPC response has no
//! place for them, so the gRPC API writes them to a report in the request's extensions.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use http::header::{UPGRADE, WARNING};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use model::admission::review::Denial;
use tonic::body::Body;

use crate::response;

/// The report of one HTTP request. Clones share it.
#[derive(Clone, Debug)]
pub struct AdmissionReport(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    uri: Uri,
    outcome: Mutex<Outcome>,
}

#[derive(Debug, Default)]
struct Outcome {
    warnings: Vec<String>,
    denial: Option<Denial>,
}

/// Maximum number of warnings in a report. Deleting a collection makes one call for each object.
const WARNINGS_MAX: usize = 64;

impl AdmissionReport {
    /// Adds a report to a request that admission can see: a write or a connection.
    pub(crate) fn attach(request: &mut Request<Body>) -> Option<Self> {
        if request.method() == Method::GET && !request.headers().contains_key(UPGRADE) {
            return None;
        }
        let report = Self(Arc::new(Shared {
            uri: request.uri().clone(),
            outcome: Mutex::default(),
        }));
        request.extensions_mut().insert(report.clone());
        Some(report)
    }

    /// Returns the API version in the path of the request, unless the path is in the core group.
    pub fn api_version(&self) -> Option<&str> {
        self.0.uri.path().strip_prefix("/apis/")?.split('/').nth(1)
    }

    /// Adds a warning, unless the report has it already.
    pub fn add_warning(&self, text: &str) {
        let warnings = &mut self.outcome().warnings;
        if warnings.len() < WARNINGS_MAX && !warnings.iter().any(|known| known == text) {
            warnings.push(text.to_owned());
        }
    }

    /// Records why the request fails.
    pub fn deny(&self, denial: Denial) {
        self.outcome().denial = Some(denial);
    }

    /// Adds the warnings to a response, and replaces an error with the recorded rejection.
    pub(crate) fn amend(&self, mut response: Response<Body>) -> Response<Body> {
        let Outcome { warnings, denial } = std::mem::take(&mut *self.outcome());
        if let Some(denial) = denial.filter(|_| response.status() >= StatusCode::BAD_REQUEST) {
            let code = StatusCode::from_u16(denial.code).unwrap_or(StatusCode::BAD_REQUEST);
            response = response::json(code, &denial.to_status());
        }
        for text in warnings {
            // RFC 7234, section 5.5: code, agent, quoted text.
            let quoted = text.replace('\\', "\\\\").replace('"', "\\\"");
            if let Ok(value) = HeaderValue::try_from(format!("299 - \"{quoted}\"")) {
                response.headers_mut().append(WARNING, value);
            }
        }
        response
    }

    fn outcome(&self) -> MutexGuard<'_, Outcome> {
        self.0.outcome.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
