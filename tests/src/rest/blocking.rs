//! A blocking client for the Kubernetes API, for scenarios that check status codes and objects.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use http::header::WARNING;
use serde_json::Value;
use tokio::runtime::Runtime;

use super::{RestClient, RestResponse, kubernetes_address};
use crate::{Access, Cluster, patient, wait_for};

/// The time limit of one request, and of waiting for a condition. It turns a hang into a failure with logs.
const TIMEOUT: Duration = Duration::from_secs(90);
const JSON: &str = "application/json";

/// The format of a patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    /// RFC 6902.
    Json,
    /// RFC 7386.
    Merge,
    /// Kubernetes' strategic merge patch.
    Strategic,
    /// Server-side apply. The query needs a `fieldManager`.
    Apply,
}

impl PatchType {
    /// Returns the `Content-Type` of such a patch.
    pub fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json-patch+json",
            Self::Merge => "application/merge-patch+json",
            Self::Strategic => "application/strategic-merge-patch+json",
            Self::Apply => "application/apply-patch+yaml",
        }
    }
}

/// A client of one API server. Clones share the connection, which is reopened after a restart of the server.
///
/// A request panics if it gets no response. Create the client on a thread in the cluster's network namespace, outside a tokio runtime.
#[derive(Clone)]
pub struct KubeClient {
    runtime: Arc<Runtime>,
    server: Arc<Server>,
    /// Headers that are added to each request.
    headers: Vec<(String, String)>,
}

struct Server {
    address: SocketAddr,
    access: Access,
    has_certificate: bool,
    connection: Mutex<Option<RestClient>>,
}

/// A complete response.
#[derive(Clone, Debug)]
pub struct Reply {
    /// The HTTP status code.
    pub code: u16,
    /// The response headers.
    pub headers: http::HeaderMap,
    /// The response body.
    pub bytes: Vec<u8>,
    /// The method and path, for failure messages.
    request: String,
}

/// An open watch.
pub struct Watch {
    response: RestResponse,
    runtime: Arc<Runtime>,
}

impl KubeClient {
    /// Returns a client of the first member, as the administrator.
    pub fn admin(cluster: &Cluster) -> Self {
        Self::new(Access::for_admin(cluster), 0)
    }

    /// Returns a client of one member, counted from 0, with the client certificate of `access`.
    pub fn new(access: Access, member: usize) -> Self {
        // The worker thread inherits this thread's network namespace, and serves the connection between requests.
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build().expect("a runtime");
        Self {
            runtime: Arc::new(runtime),
            server: Arc::new(Server {
                address: kubernetes_address(&access, member).expect("the member's address"),
                access,
                has_certificate: true,
                connection: Mutex::default(),
            }),
            headers: Vec::new(),
        }
    }

    /// Returns a client that adds a header to each request.
    pub fn with_header(&self, name: &str, value: &str) -> Self {
        let mut client = self.clone();
        client.headers.push((name.to_owned(), value.to_owned()));
        client
    }

    /// Returns a client that impersonates a user.
    pub fn impersonate(&self, user: &str) -> Self {
        self.with_header("impersonate-user", user)
    }

    /// Returns a client without credentials.
    pub fn anonymous(&self) -> Self {
        Self {
            runtime: self.runtime.clone(),
            server: Arc::new(Server {
                address: self.server.address,
                access: self.server.access.clone(),
                has_certificate: false,
                connection: Mutex::default(),
            }),
            headers: Vec::new(),
        }
    }

    /// Returns a client that authenticates with a bearer token instead of the certificate.
    pub fn with_token(&self, token: &str) -> Self {
        let credentials = format!("Bearer {token}");
        self.anonymous().with_header("authorization", &credentials)
    }

    /// Sends a GET.
    #[track_caller]
    pub fn get(&self, path: &str) -> Reply {
        self.send("GET", path, &[], Vec::new())
    }

    /// Sends a POST.
    #[track_caller]
    pub fn post(&self, path: &str, body: &Value) -> Reply {
        self.send("POST", path, &[("content-type", JSON)], body.to_string())
    }

    /// Sends a PUT.
    #[track_caller]
    pub fn put(&self, path: &str, body: &Value) -> Reply {
        self.send("PUT", path, &[("content-type", JSON)], body.to_string())
    }

    /// Sends a PATCH.
    #[track_caller]
    pub fn patch(&self, path: &str, patch_type: PatchType, patch: &Value) -> Reply {
        let headers = [("content-type", patch_type.media_type())];
        self.send("PATCH", path, &headers, patch.to_string())
    }

    /// Sends a server-side apply that fails on conflicts.
    #[track_caller]
    pub fn apply(&self, path: &str, manager: &str, manifest: &Value) -> Reply {
        let separator = if path.contains('?') { '&' } else { '?' };
        let path = format!("{path}{separator}fieldManager={manager}");
        self.patch(&path, PatchType::Apply, manifest)
    }

    /// Sends a server-side apply that takes over conflicting fields.
    #[track_caller]
    pub fn force_apply(&self, path: &str, manager: &str, manifest: &Value) -> Reply {
        self.apply(path, &format!("{manager}&force=true"), manifest)
    }

    /// Sends a DELETE.
    #[track_caller]
    pub fn delete(&self, path: &str) -> Reply {
        self.send("DELETE", path, &[], Vec::new())
    }

    /// Sends a DELETE with `DeleteOptions`.
    #[track_caller]
    pub fn delete_with(&self, path: &str, options: &Value) -> Reply {
        self.send("DELETE", path, &[("content-type", JSON)], options.to_string())
    }

    /// Sends any request. Header names must be in lower case.
    #[track_caller]
    pub fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Vec<u8>>,
    ) -> Reply {
        match self.try_send(method, path, headers, body) {
            Ok(reply) => reply,
            Err(cause) => panic!("{method} {path}: {cause:#}"),
        }
    }

    /// As [`KubeClient::send`], but returns a connection failure instead of panicking.
    pub fn try_send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Vec<u8>>,
    ) -> anyhow::Result<Reply> {
        run_with_timeout(&self.runtime, patient(TIMEOUT), async {
            let response = self.open(method, path, headers, body.into()).await?;
            Ok(Reply {
                code: response.code,
                headers: response.headers.clone(),
                bytes: response.bytes().await?,
                request: format!("{method} {path}"),
            })
        })
    }

    /// Starts a watch, which must succeed. The path includes `watch=1`.
    #[track_caller]
    pub fn watch(&self, path: &str) -> Watch {
        match self.try_watch(path) {
            Ok(watch) => watch,
            Err((code, status)) => panic!("GET {path}: {code} {status}"),
        }
    }

    /// As [`KubeClient::watch`], but returns the status code and the body of a refusal.
    #[track_caller]
    pub fn try_watch(&self, path: &str) -> Result<Watch, (u16, Value)> {
        let opened = run_with_timeout(
            &self.runtime,
            patient(TIMEOUT),
            self.open("GET", path, &[], Vec::new()),
        );
        let response = opened.expect(path);
        if response.code != 200 {
            return Err((response.code, self.runtime.block_on(response.json()).expect(path)));
        }
        let runtime = self.runtime.clone();
        Ok(Watch { response, runtime })
    }

    /// Waits until an object or a list exists and meets the condition, and returns it.
    #[track_caller]
    pub fn wait_until(&self, path: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let deadline = Instant::now() + patient(TIMEOUT);
        // The deadline expires before the limit of `wait_for`, so that the failure shows the last response.
        wait_for(path, 2 * TIMEOUT, || {
            let reply = self.get(path);
            let found = (reply.code == 200).then(|| reply.json()).filter(&condition);
            let has_time = Instant::now() < deadline;
            assert!(found.is_some() || has_time, "timed out waiting for {reply}");
            found
        })
    }

    /// Waits until an object does not exist.
    #[track_caller]
    pub fn wait_deleted(&self, path: &str) {
        wait_for(&format!("the deletion of {path}"), TIMEOUT, || {
            (self.get(path).code == 404).then_some(())
        });
    }

    async fn open(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Vec<u8>,
    ) -> anyhow::Result<RestResponse> {
        let own = self.headers.iter();
        let own = own.map(|(name, value)| (name.as_str(), value.as_str()));
        let headers: Vec<(&str, &str)> = own.chain(headers.iter().copied()).collect();
        let connection = self.server.connection().await?;
        connection.send(method, path, &headers, Bytes::from(body)).await
    }
}

impl Server {
    async fn connection(&self) -> anyhow::Result<RestClient> {
        let cached = || self.connection.lock().unwrap_or_else(PoisonError::into_inner);
        let open = cached().clone();
        if let Some(open) = open
            && open.0.clone().ready().await.is_ok()
        {
            return Ok(open);
        }
        let Access { ca, cert, key, .. } = &self.access;
        let identity = self.has_certificate.then_some((cert.as_str(), key.as_str()));
        let config = rpc::tls::client_config(ca, identity)?;
        let opened = RestClient::handshake(super::connect_to(self.address, config).await?).await?;
        *cached() = Some(opened.clone());
        Ok(opened)
    }
}

impl Reply {
    /// Asserts that the request succeeded, and returns the body.
    #[track_caller]
    pub fn ok(&self) -> Value {
        assert!((200..300).contains(&self.code), "{self}");
        self.json()
    }

    /// Asserts the status code and that the `message` contains `wanted`. Returns the `Status`.
    #[track_caller]
    pub fn fails(&self, code: u16, wanted: &str) -> Value {
        let status = self.json();
        let message = status["message"].as_str().unwrap_or_default();
        assert!(
            self.code == code && message.contains(wanted),
            "expected {code} with `{wanted}` from {self}"
        );
        status
    }

    /// Parses the body.
    #[track_caller]
    pub fn json(&self) -> Value {
        match serde_json::from_slice(&self.bytes) {
            Ok(value) => value,
            Err(cause) => panic!("not JSON ({cause}): {self}"),
        }
    }

    /// Returns the body as a string.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes).into_owned()
    }

    /// Returns the values of the `Warning` headers.
    pub fn warnings(&self) -> Vec<String> {
        let values = self.headers.get_all(WARNING).into_iter();
        let values = values.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
        values.collect()
    }
}

impl std::fmt::Display for Reply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {} {}", self.request, self.code, self.text())
    }
}

impl Watch {
    /// Returns the next event, or `None` if the server has closed the watch.
    #[track_caller]
    pub fn next_event(&mut self) -> Option<Value> {
        self.try_next_event(patient(TIMEOUT)).expect("a watch event")
    }

    /// As [`Watch::next_event`], but returns an error if no event arrives within the time limit.
    pub fn try_next_event(&mut self, limit: Duration) -> anyhow::Result<Option<Value>> {
        let line = run_with_timeout(&self.runtime, limit, self.response.read_line())?;
        Ok(line.map(|line| serde_json::from_slice(&line)).transpose()?)
    }

    /// Returns the next event that meets the condition.
    #[track_caller]
    pub fn wait_until(&mut self, condition: impl Fn(&Value) -> bool) -> Value {
        let (deadline, mut last) = (Instant::now() + patient(TIMEOUT), Value::Null);
        loop {
            match self.try_next_event(deadline.saturating_duration_since(Instant::now())) {
                Ok(Some(event)) if condition(&event) => return event,
                Ok(Some(event)) => last = event,
                Ok(None) => panic!("the watch closed after {last}"),
                Err(cause) => panic!("no matching event ({cause:#}) after {last}"),
            }
        }
    }
}

fn run_with_timeout<T>(
    runtime: &Runtime,
    limit: Duration,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    runtime.block_on(async { tokio::time::timeout(limit, work).await.context("timed out")? })
}
