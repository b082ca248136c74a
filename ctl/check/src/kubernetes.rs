//! Reads the objects of a Kubernetes cluster as input for a check. It sends only GET requests.

mod client;
mod config;
mod exec;
mod objects;

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use crate::Source;
use crate::report::Unchecked;
use client::Client;
pub use client::RequestError;
pub use config::ConfigError;
use config::Connection;

/// Objects per page. A page of the largest objects stays below the limit of a response.
const PAGE_OBJECTS: usize = 100;
/// Most pages of one resource: a million objects.
const PAGES_MAX: usize = 10_000;
/// Most bytes of all exported objects. They are checked together in memory, which takes about ten times as much.
const EXPORT_BYTES_MAX: usize = 512 << 20;

/// The objects of a cluster that its users have created.
#[derive(Debug, Default)]
pub struct Export {
    /// One source for each object, without the fields that the cluster has set.
    pub sources: Vec<Source>,
    /// The resources that could not be listed.
    pub unchecked: Vec<Unchecked>,
    /// The number of objects that were left out because Kubernetes itself creates them.
    pub generated: usize,
    bytes: usize,
}

/// The cluster could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The kubeconfig is unusable.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The API server is unreachable, or rejects the credentials or the discovery.
    #[error("cannot read {server} (context {context}): {source}")]
    Request {
        /// The URL of the API server.
        server: String,
        /// The context of the kubeconfig.
        context: String,
        /// The failure.
        source: RequestError,
    },
    /// The objects exceed the size limit.
    #[error("the cluster's objects exceed {} MiB; check one namespace at a time with -n", EXPORT_BYTES_MAX >> 20)]
    TooLarge,
}

/// The part of a cluster to read.
#[derive(Clone, Copy, Debug)]
pub struct Selection<'a> {
    /// The context of the kubeconfig. `None`: its current context.
    pub context: Option<&'a str>,
    /// Read only this namespace, and the cluster-scoped objects that its objects may need. `None`: everything.
    pub namespace: Option<&'a str>,
}

/// A type of objects that the API server lists.
#[derive(Debug)]
struct Resource {
    api_version: String,
    kind: String,
    /// The plural with the API group, such as `deployments.apps`.
    name: String,
    /// The path of the list.
    path: String,
}

/// Lists every resource. `progress` receives the name of the next resource, the number of finished resources, and their total.
pub async fn export(
    kubeconfig: &Path,
    selection: Selection<'_>,
    progress: &dyn Fn(&str, usize, usize),
) -> Result<Export, ExportError> {
    let connection = Connection::load(kubeconfig, selection.context)?;
    let (server, context) = (connection.server.to_string(), connection.context.clone());
    let failed = |source| ExportError::Request {
        server: server.clone(),
        context: context.clone(),
        source,
    };
    let mut client = Client::new(connection).await?;
    let mut export = Export::default();
    let resources = discover(&mut client, selection.namespace, &mut export.unchecked).await;
    let resources = resources.map_err(failed)?;
    for (done, resource) in resources.iter().enumerate() {
        progress(&resource.name, done, resources.len());
        let listed = export.list(&mut client, resource, selection.namespace).await;
        skip_if_denied(listed, &resource.name, &mut export.unchecked).map_err(failed)?;
        if export.bytes > EXPORT_BYTES_MAX {
            return Err(ExportError::TooLarge);
        }
    }
    Ok(export)
}

impl Export {
    /// Adds the objects of a resource, page by page. It stops early at the size limit.
    async fn list(
        &mut self,
        client: &mut Client,
        resource: &Resource,
        namespace: Option<&str>,
    ) -> Result<(), RequestError> {
        let mut token = String::new();
        for _ in 0..PAGES_MAX {
            let path = format!(
                "{}?limit={PAGE_OBJECTS}&continue={}",
                resource.path,
                escape(&token)
            );
            let mut page = client.get(&path).await?;
            let items = page.get_mut("items").and_then(Value::as_array_mut);
            for item in items.map(std::mem::take).unwrap_or_default() {
                if resource.name == "namespaces" && namespace.is_some_and(|it| item["metadata"]["name"] != it)
                {
                    continue;
                }
                match objects::to_manifest(item, &resource.api_version, &resource.kind) {
                    Some(manifest) => {
                        let bytes = manifest.to_string().into_bytes();
                        self.bytes += bytes.len();
                        self.sources.push(Source { file: None, bytes });
                    }
                    None => self.generated += 1,
                }
            }
            text(&page["metadata"], "continue").clone_into(&mut token);
            if token.is_empty() || self.bytes > EXPORT_BYTES_MAX {
                return Ok(());
            }
        }
        Err(RequestError::Response(format!("more than {PAGES_MAX} pages")))
    }
}

/// Returns the resources that users can create, each in the most preferred version that serves it.
async fn discover(
    client: &mut Client,
    namespace: Option<&str>,
    unchecked: &mut Vec<Unchecked>,
) -> Result<Vec<Resource>, RequestError> {
    let groups = client.get("/apis").await?;
    let mut api_versions = vec!["v1"];
    for group in array(&groups, "groups") {
        let preferred = text(&group["preferredVersion"], "groupVersion");
        let others = array(group, "versions").iter().map(|it| text(it, "groupVersion"));
        api_versions.push(preferred);
        api_versions.extend(others.filter(|version| *version != preferred));
    }
    let (mut resources, mut seen) = (Vec::new(), BTreeSet::new());
    for api_version in api_versions.into_iter().filter(|it| !objects::is_metrics_api(it)) {
        let (prefix, suffix) = match api_version.split_once('/') {
            Some((group, _)) => (format!("/apis/{api_version}"), format!(".{group}")),
            None => (format!("/api/{api_version}"), String::new()),
        };
        let list = skip_if_denied(client.get(&prefix).await, api_version, unchecked)?.unwrap_or_default();
        for entry in array(&list, "resources") {
            let plural = text(entry, "name");
            let name = format!("{plural}{suffix}");
            let allows = |verb: &str| array(entry, "verbs").iter().any(|it| it == verb);
            let scope = match (namespace, entry["namespaced"] == true) {
                (Some(namespace), true) => format!("/namespaces/{}", escape(namespace)),
                (Some(_), false) if !objects::is_needed_by_namespaces(&name) => continue,
                _ => String::new(),
            };
            let is_wanted = allows("list") && allows("create") && !objects::is_runtime_state(&name);
            if is_wanted && !plural.contains('/') && seen.insert(name.clone()) {
                resources.push(Resource {
                    api_version: api_version.to_owned(),
                    kind: text(entry, "kind").to_owned(),
                    path: format!("{prefix}{scope}/{plural}"),
                    name,
                });
            }
        }
    }
    Ok(resources)
}

/// Records a failure that concerns only `subject`. Returns an error if other requests would fail too.
fn skip_if_denied<T>(
    result: Result<T, RequestError>,
    subject: &str,
    unchecked: &mut Vec<Unchecked>,
) -> Result<Option<T>, RequestError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error @ (RequestError::Forbidden | RequestError::Status { .. } | RequestError::Response(_))) => {
            let (subject, reason) = (subject.to_owned(), error.to_string());
            unchecked.push(Unchecked { subject, reason });
            Ok(None)
        }
        Err(
            error @ (RequestError::Unreachable(_) | RequestError::Unauthorized | RequestError::Refresh(_)),
        ) => Err(error),
    }
}

fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object[key].as_str().unwrap_or_default()
}

fn array<'a>(object: &'a Value, key: &str) -> &'a [Value] {
    object[key].as_array().map_or(&[], Vec::as_slice)
}

/// Percent-encodes everything except the unreserved characters (RFC 3986, 2.3).
fn escape(text: &str) -> String {
    let escaped = text.bytes().map(|byte| match byte {
        b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' | b'-' | b'.' | b'_' | b'~' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    });
    escaped.collect()
}
