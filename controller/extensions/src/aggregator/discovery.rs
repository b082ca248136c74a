//! Caches the discovery documents of aggregated APIs, so that a slow or dead server does not delay `kubectl`.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_ok;
use http::Method;
use nodes::tunnel::{Route, TunnelError};
use proto::v1::ApiService;
use rpc::v1::AggregatedApi;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Aggregator, name_of, remote_api_services, root_path, unavailability};

/// An older document is still served, and refreshed in the background. Kubernetes refreshes once a minute.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The pause before a failed download is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long after the first download began a request may still wait for it.
const FIRST_DOWNLOAD_WAIT: Duration = Duration::from_secs(2);
/// The total size of the documents in one response. Further APIs are reported as stale.
const TOTAL_BYTES_MAX: usize = 16 << 20;
/// The most replicas that are tried after a failed download. Kubernetes sends as many probes, and needs one success.
const REPLICAS_MAX: usize = 5;
/// A download that takes longer continues, but the replicas are tried beside it.
const FAILOVER_DELAY: Duration = Duration::from_secs(1);

/// The documents by APIService name.
#[derive(Default)]
pub(super) struct DiscoveryCache(Mutex<HashMap<String, Entry>>);

struct Entry {
    /// Any change of the APIService, including its availability, invalidates the entry.
    resource_version: String,
    created: Instant,
    /// The start of the latest download.
    requested: Instant,
    document: watch::Sender<Document>,
}

#[derive(Clone, PartialEq)]
enum Document {
    Pending,
    Failed,
    Downloaded(Bytes),
}

impl DiscoveryCache {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Aggregator {
    /// Returns all aggregated APIs. Those whose server is unavailable have no resources.
    pub async fn list_apis(&self) -> Vec<AggregatedApi> {
        let apis: Vec<ApiService> = remote_api_services(&self.node.local_state()).cloned().collect();
        self.documents
            .lock()
            .retain(|name, _| apis.iter().any(|api| name_of(api) == name));
        // Start all downloads before waiting for any.
        let downloads: Vec<_> = apis.iter().map(|api| self.subscribe(api)).collect();
        let (mut listed, mut total) = (Vec::new(), 0);
        for (api, download) in apis.into_iter().zip(downloads) {
            let mut resources = Vec::new();
            if let Some((mut document, deadline)) = download {
                let finished = async { document.wait_for(|it| *it != Document::Pending).await.is_ok() };
                let is_finished = tokio::time::timeout_at(deadline, finished).await == Ok(true);
                if is_finished
                    && let Document::Downloaded(bytes) = &*document.borrow()
                    && total + bytes.len() <= TOTAL_BYTES_MAX
                {
                    total += bytes.len();
                    resources = bytes.to_vec();
                }
            }
            let spec = api.spec.unwrap_or_default();
            listed.push(AggregatedApi {
                group: spec.group,
                version: spec.version,
                group_priority: spec.group_priority_minimum,
                version_priority: spec.version_priority,
                resources,
            });
        }
        listed
    }

    /// Downloads the APIResourceList of an API from any replica that serves it.
    pub(super) async fn download_resources(&self, api: &ApiService) -> Result<Bytes, TunnelError> {
        let mut first = pin!(self.download_from(api, None));
        let mut replicas = pin!(self.download_from_replicas(api));
        let result = match tokio::time::timeout(FAILOVER_DELAY, &mut first).await {
            Ok(result) => result,
            Err(_) => tokio::select! {
                biased;
                result = &mut first => result,
                document = &mut replicas => return match document {
                    Some(document) => Ok(document),
                    None => first.await,
                },
            },
        };
        match result {
            Ok(document) => Ok(document),
            Err(cause) => replicas.await.ok_or(cause),
        }
    }

    /// Returns the first document that a replica serves. The caller reports the error of its own attempt, so there is none here.
    async fn download_from_replicas(&self, api: &ApiService) -> Option<Bytes> {
        let (service, _) = self.connection_settings(api).ok()?;
        let pods = self
            .tunnel
            .pod_routes(&service)
            .await
            .ok()
            .filter(|pods| pods.len() > 1)?;
        let mut downloads = Vec::new();
        for pod in pods.iter().take(REPLICAS_MAX) {
            downloads.push(Box::pin(self.download_from(api, Some(pod))));
        }
        let (document, _) = select_ok(downloads).await.ok()?;
        Some(document)
    }

    async fn download_from(&self, api: &ApiService, replica: Option<&Route>) -> Result<Bytes, TunnelError> {
        let response = self
            .request_from(api, replica, Method::GET, "", super::REQUEST_TIMEOUT)
            .await?;
        match response.status().is_success() {
            true => Ok(response.into_body()),
            false => Err(TunnelError::Request(format!(
                "bad status from {}: {}",
                root_path(api),
                response.status().as_u16()
            ))),
        }
    }

    /// Starts a download if one is due. Returns the document and the time until which to wait for it, or `None` for an unavailable API.
    fn subscribe(&self, api: &ApiService) -> Option<(watch::Receiver<Document>, Instant)> {
        if unavailability(api).is_some() {
            return None;
        }
        let version = api.metadata.as_ref().map_or("", |meta| &meta.resource_version);
        let now = Instant::now();
        let mut entries = self.documents.lock();
        if let Some(entry) = entries
            .get_mut(name_of(api))
            .filter(|entry| entry.resource_version == version)
        {
            let interval = match *entry.document.borrow() {
                Document::Failed => RETRY_INTERVAL,
                Document::Pending | Document::Downloaded(_) => REFRESH_INTERVAL,
            };
            if now > entry.requested + interval {
                entry.requested = now;
                self.start_download(api, entry.document.clone());
            }
            return Some((entry.document.subscribe(), entry.created + FIRST_DOWNLOAD_WAIT));
        }
        let (document, receiver) = watch::channel(Document::Pending);
        self.start_download(api, document.clone());
        let entry = Entry {
            resource_version: version.to_owned(),
            created: now,
            requested: now,
            document,
        };
        entries.insert(name_of(api).to_owned(), entry);
        Some((receiver, now + FIRST_DOWNLOAD_WAIT))
    }

    fn start_download(&self, api: &ApiService, document: watch::Sender<Document>) {
        let (aggregator, api) = (self.clone(), api.clone());
        tokio::spawn(async move {
            document.send_replace(match aggregator.download_resources(&api).await {
                Ok(bytes) => Document::Downloaded(bytes),
                Err(cause) => {
                    tracing::debug!(%cause, api = name_of(&api), "cannot download a discovery document");
                    Document::Failed
                }
            });
        });
    }
}
