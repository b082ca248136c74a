//! The connection to a cluster, and the API calls that all of its users share.

mod failover;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use base::error_chain;
use model::object;
use proto::Timestamp;
use proto::state::v1::Key;
use proto::v1::Object;
use proto::v1::object::Object as Any;
use rpc::tls::Controllers;
use rpc::v1::api_client::ApiClient;
use rpc::v1::{GetRequest, ListRequest, ListResponse, WatchRequest};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Status};

use self::failover::Connection;
pub use self::failover::WatchStream;
use crate::age;
use crate::bearer::BearerInterceptor;
use crate::config::{Config, Context, Credentials};
use crate::error::{self, CtlError};

/// The size limit of a response: the server's own limit for a list, plus a margin.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Objects per page. All pages of a list have the same revision.
const PAGE_SIZE: u32 = 500;

/// The maximum number of times that a list restarts because its revision has expired.
const LIST_RESTARTS_MAX: u32 = 4;

/// The delay before the first retry. It doubles with each retry.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The rustls error for a client certificate that has expired by the server's clock.
const CLIENT_CERT_TIME_ERRORS: [&str; 1] = ["CertificateExpired"];
/// The rustls errors for a server certificate that is not valid by the client's clock.
const SERVER_CERT_TIME_ERRORS: [&str; 2] = ["certificate expired", "certificate not valid yet"];

/// The API client. It adds the context's bearer token, if any, to each call.
pub type Api = ApiClient<InterceptedService<Channel, BearerInterceptor>>;

/// A cluster and the default namespace for this command. A clone shares the current connection.
#[derive(Clone)]
pub struct Cluster {
    controllers: Controllers,
    bearer: BearerInterceptor,
    /// The controller that receives calls first.
    member: RefCell<Connection>,
    /// The number of connections that were opened.
    connections_opened: Cell<u32>,
    has_multiple_endpoints: bool,
    /// From `-n`, else `default`.
    pub namespace: String,
    endpoints: String,
    /// The name of the context.
    pub context: String,
    /// The type of credential, for messages: `certificate` or `token`.
    credential_type: &'static str,
}

/// Selects objects of one kind.
#[derive(Clone, Debug, Default)]
pub struct Query {
    /// The stored kind, such as `Pod`.
    pub kind: String,
    /// Empty: all namespaces.
    pub namespace: String,
    /// A label selector.
    pub labels: String,
    /// A field selector.
    pub fields: String,
}

impl Cluster {
    /// Loads a context from the configuration. No connection is opened yet.
    pub fn open(config: &Path, context: Option<&str>, namespace: Option<&str>) -> Result<Self, CtlError> {
        let loaded = Config::read(config)?;
        Self::connect(loaded.context(context, config)?, namespace)
    }

    /// Creates a client for `context`.
    pub fn connect(context: &Context, namespace: Option<&str>) -> Result<Self, CtlError> {
        let (identity, token) = match context.credentials()? {
            Credentials::Certificate { cert, key } => (Some((cert, key)), None),
            Credentials::Token(token) => (None, Some(token)),
        };
        let shows = if token.is_some() { "token" } else { "certificate" };
        let controllers = Controllers::new(&context.endpoints, &context.ca, identity).map_err(|error| {
            CtlError::rejected(format!("context {}: {}", context.name, error_chain(&error)))
        })?;
        let bearer = BearerInterceptor(token);
        Ok(Self {
            member: RefCell::new(Connection::first(&controllers, &bearer)),
            controllers,
            bearer,
            connections_opened: Cell::new(0),
            has_multiple_endpoints: context.endpoints.len() > 1,
            namespace: namespace.unwrap_or("default").to_owned(),
            endpoints: context.endpoints.join(", "),
            context: context.name.clone(),
            credential_type: shows,
        })
    }

    /// Converts the status of a failed call into an error for the user.
    pub fn convert_status(&self, status: Status) -> CtlError {
        if is_unknown_ca(&status) {
            return CtlError::rejected(format!(
                "{} and context {} do not have the same CA: either the address belongs to another cluster, or the CA was rotated. \
                 After a rotation, ask an administrator for a new certificate (`ctl auth issue`), or issue one on a controller's machine \
                 (`bulkhead-controller issue-admin`)",
                self.endpoints, self.context
            ));
        }
        if error_contains(&status, &CLIENT_CERT_TIME_ERRORS) {
            return CtlError::rejected(format!(
                "{} does not accept the certificate of context {}: it has expired, or the clock of this machine or the controller is wrong. Request a \
                 new one (`ctl auth issue`), or issue one on a controller's machine (`bulkhead-controller issue-admin`)",
                self.endpoints, self.context
            ));
        }
        if error_contains(&status, &SERVER_CERT_TIME_ERRORS) {
            let now = Timestamp {
                seconds: age::now(),
                nanos: 0,
            };
            return CtlError::rejected(format!(
                "the certificate of {} is not valid at this machine's time, {}: check the clocks of this machine and the controller",
                self.endpoints,
                age::format_timestamp(&now)
            ));
        }
        if error::is_unreachable(&status) {
            return CtlError::Unreachable {
                endpoints: self.endpoints.clone(),
                context: self.context.clone(),
                cause: format_connection_error(&status),
            };
        }
        match status.code() {
            Code::Unauthenticated => CtlError::rejected(format!(
                "{} does not accept the {} of context {}: {}",
                self.endpoints,
                self.credential_type,
                self.context,
                status.message()
            )),
            Code::DeadlineExceeded => {
                CtlError::rejected(format!("{} did not answer in time", self.endpoints))
            }
            _ => CtlError::Rejected(error::status_messages(&status)),
        }
    }

    /// Returns an object, or `None` if it does not exist.
    pub async fn find(&self, key: Key) -> Result<Option<Object>, CtlError> {
        match self.fetch(key).await {
            Ok(object) => Ok(Some(object)),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(self.convert_status(status)),
        }
    }

    /// Returns an object. A missing object is an error.
    pub async fn get(&self, key: Key) -> Result<Object, CtlError> {
        self.fetch(key)
            .await
            .map_err(|status| self.convert_status(status))
    }

    /// As [`Self::get`], for callers that distinguish errors by their code.
    pub async fn fetch(&self, key: Key) -> Result<Object, Status> {
        let request = GetRequest {
            key: Some(key),
            stale: false,
        };
        self.call(request, async |mut api, request| api.get(request).await)
            .await
    }

    /// Returns all matching objects at one revision.
    pub async fn list(&self, query: &Query) -> Result<ListResponse, CtlError> {
        let listed = self.fetch_list(query).await;
        listed.map_err(|status| self.convert_status(status))
    }

    /// As [`Self::list`], for callers that distinguish errors by their code.
    pub async fn fetch_list(&self, query: &Query) -> Result<ListResponse, Status> {
        let mut all = ListResponse::default();
        let mut restarts = 0;
        loop {
            let later_page = !all.r#continue.is_empty();
            let request = ListRequest {
                kind: query.kind.clone(),
                namespace: query.namespace.clone(),
                label_selector: query.labels.clone(),
                field_selector: query.fields.clone(),
                stale: false,
                limit: PAGE_SIZE,
                r#continue: std::mem::take(&mut all.r#continue),
            };
            let page = self
                .call(request, async |mut api, request| api.list(request).await)
                .await;
            let page = match page {
                Ok(page) => page,
                // The continue token has expired, or another member is responding now.
                Err(status)
                    if status.code() == Code::OutOfRange && later_page && restarts < LIST_RESTARTS_MAX =>
                {
                    restarts += 1;
                    all = ListResponse::default();
                    continue;
                }
                Err(status) => return Err(status),
            };
            all.items.extend(page.items);
            all.revision = page.revision;
            all.r#continue = page.r#continue;
            if all.r#continue.is_empty() {
                return Ok(all);
            }
        }
    }

    /// Watches the changes after a revision. With revision 0 the watch begins with the existing objects.
    pub async fn watch(&self, query: &Query, revision: u64) -> Result<WatchStream<'_>, CtlError> {
        let opened = self.open_watch(query, revision).await;
        opened.map_err(|status| self.convert_status(status))
    }

    /// As [`Self::watch`], for callers that distinguish errors by their code.
    pub async fn open_watch(&self, query: &Query, revision: u64) -> Result<WatchStream<'_>, Status> {
        let request = WatchRequest {
            kind: query.kind.clone(),
            namespace: query.namespace.clone(),
            label_selector: query.labels.clone(),
            field_selector: query.fields.clone(),
            revision,
        };
        let stream = self
            .call(request, async |mut api, request| api.watch(request).await)
            .await?;
        Ok(WatchStream::new(self, stream))
    }

    /// Calls `show` for each change after `revision`, with a flag for deletions, until an error occurs. `listed` has been shown already.
    /// A deletion is missed if it happens while no member can report it.
    pub async fn watch_forever(
        &self,
        query: &Query,
        listed: &[Object],
        revision: u64,
        mut show: impl FnMut(Object, bool) -> Result<(), CtlError>,
    ) -> Result<(), CtlError> {
        let mut shown: HashMap<String, (i64, i32)> = listed.iter().map(uid_and_version).collect();
        let mut revision = revision;
        loop {
            let mut changes = self.watch(query, revision).await?;
            loop {
                let change = match changes.message().await {
                    Ok(Some(change)) => change,
                    // The controller has stopped or crashed. Another one resumes at the same revision.
                    Ok(None) => break,
                    Err(status) if error::is_connection_lost(&status) => break,
                    // The revision is too old or, in a watch of Event objects, belongs to another member. The next watch lists all objects
                    // again.
                    Err(status) if status.code() == Code::OutOfRange => {
                        revision = 0;
                        break;
                    }
                    Err(status) => return Err(self.convert_status(status)),
                };
                revision = revision.max(change.revision);
                let Some(object) = change.object else {
                    continue;
                };
                let is_deleted = change.r#type == "DELETED";
                let (uid, now) = uid_and_version(&object);
                let before = if is_deleted {
                    shown.remove(&uid)
                } else {
                    shown.insert(uid, now)
                };
                // A change without a revision belongs to the initial list of a restarted watch. Show it only if this version of the object
                // has not been shown yet.
                if change.revision > 0 || before < Some(now) {
                    show(object, is_deleted)?;
                }
            }
            // Pause before the next watch, because a terminating controller may still accept each watch and close it immediately.
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns an object's uid, and a version that increases with each change and is equal on all members.
fn uid_and_version(object: &Object) -> (String, (i64, i32)) {
    let meta = object::meta(object);
    let version = match &object.object {
        // The revisions of events are local to each member.
        Some(Any::Event(event)) => {
            let mut event = event.clone();
            model::kinds::event::fill_legacy_fields(&mut event);
            event
                .last_timestamp
                .map_or((0, 0), |time| (time.seconds, time.nanos))
        }
        _ => (meta.resource_version.parse().unwrap_or_default(), 0),
    };
    (meta.uid.clone(), version)
}

/// Formats the status of a failed connection. Its `Display` would include the debug output of its source.
pub fn format_connection_error(status: &Status) -> String {
    std::error::Error::source(status).map_or_else(|| status.message().to_owned(), error_chain)
}

/// Returns whether either side rejected the other's certificate because of an unknown CA. Some connections that fail for this
/// reason report only that they were closed.
fn is_unknown_ca(status: &Status) -> bool {
    // The rustls error for the server's certificate, and the TLS alert for the client's.
    error_contains(status, &["UnknownIssuer", "UnknownCA"])
}

/// Returns whether either side rejected the TLS handshake. A retry cannot fix that.
fn is_tls_rejection(status: &Status) -> bool {
    is_unknown_ca(status)
        || error_contains(status, &CLIENT_CERT_TIME_ERRORS)
        || error_contains(status, &SERVER_CERT_TIME_ERRORS)
}

/// Returns whether a status or its causes contain one of the strings. tonic preserves only the chain of errors.
fn error_contains(status: &Status, needles: &[&str]) -> bool {
    let cause = error_chain(status);
    needles.iter().any(|word| cause.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_error_has_no_debug_output() {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        assert_eq!(
            format_connection_error(&Status::from_error(refused.into())),
            "connection refused"
        );
        assert_eq!(
            format_connection_error(&Status::unavailable("no leader")),
            "no leader"
        );
    }
}
