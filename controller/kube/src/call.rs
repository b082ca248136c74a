//! One request: what it says beside its body, and the calls that it becomes.

use std::sync::Arc;

use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Request};
use rpc::v1::api_client::ApiClient;
use tonic::body::Body;
use tonic::metadata::MetadataMap;

use crate::convert::Converter;
use crate::failure::{self, Failure};
use crate::lines::Lines;
use crate::query::Query;
use crate::shown::Form;
use crate::{Channel, Door};

/// Before the names of headers by which somebody acts as somebody else. The API carries them out, or refuses what it does not know of them.
const IMPERSONATION: &str = "impersonate-";
/// What `kubectl` says that it does, as `kubectl rollout`.
pub(crate) const COMMAND: &str = "kubectl-command";

/// A request.
pub(crate) struct Call {
    pub(crate) query: Query,
    /// How objects are to be written.
    pub(crate) form: Form,
    headers: HeaderMap<HeaderValue>,
    /// What the listener knows of the connection, for the API.
    extensions: Extensions,
    door: Door,
}

impl Call {
    /// `older`: objects are to be written as an earlier version has them.
    pub(crate) fn new(
        door: &Door,
        request: Request<Body>,
        older: bool,
    ) -> Result<(Arc<Self>, Request<Body>), Failure> {
        let (parts, body) = request.into_parts();
        let query = Query::parse(parts.uri.query().unwrap_or_default());
        let form = match Form::parse(&parts.headers, &query)? {
            Form::Whole if older => Form::Older,
            form => form,
        };
        let call = Self {
            form,
            query,
            headers: parts.headers.clone(),
            extensions: parts.extensions.clone(),
            door: door.clone(),
        };
        Ok((Arc::new(call), Request::from_parts(parts, body)))
    }

    pub(crate) fn api(&self) -> ApiClient<Channel> {
        self.door.api.clone()
    }

    pub(crate) fn channel(&self) -> Channel {
        self.door.channel.clone()
    }

    pub(crate) fn converter(&self) -> &Converter {
        &self.door.converter
    }

    pub(crate) fn lines(&self) -> &Lines {
        &self.door.lines
    }

    /// Seconds since 1970.
    pub(crate) fn now(&self) -> i64 {
        self.door.process.now()
    }

    /// A message for the API, by whoever made this request.
    pub(crate) fn ask<T>(&self, message: T) -> tonic::Request<T> {
        let is_about_caller =
            |name: &HeaderName| *name == AUTHORIZATION || name.as_str().starts_with(IMPERSONATION);
        let about_caller = self.headers.iter().filter(|(name, _)| is_about_caller(name));
        let metadata: HeaderMap = about_caller
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect();
        let metadata = MetadataMap::from_headers(metadata);
        tonic::Request::from_parts(metadata, self.extensions.clone(), message)
    }

    /// Whether everything is to be decided and nothing changed; `all` are the values that the request has for it.
    pub(crate) fn dry_run<'a>(&'a self, more: impl Iterator<Item = &'a str>) -> Result<bool, Failure> {
        let mut dry = false;
        for value in self.query.all("dryRun").chain(more) {
            match value {
                "All" => dry = true,
                "" => {}
                other => return Err(failure::bad(format!("dryRun must be All, is `{other}`"))),
            }
        }
        Ok(dry)
    }

    /// What the history calls it: what kubectl says that it does, where it says it.
    pub(crate) fn verb(&self, otherwise: &str) -> String {
        let said = self.headers.get(COMMAND).and_then(|said| said.to_str().ok());
        let plain = |c: char| c.is_ascii_lowercase() || matches!(c, ' ' | '-');
        let said = said.filter(|said| said.len() <= 64 && !said.is_empty() && said.chars().all(plain));
        said.unwrap_or(otherwise).to_owned()
    }
}
