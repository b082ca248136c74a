//! The leader's task for one aggregated API: it maintains the Available condition, and deletes the API's objects in deleted namespaces.
//!
//! Unlike in Kubernetes, the deletion of a namespace never waits for a server. The leader remembers the deleted namespaces instead, and
//! cleans them up when the server responds.

use std::collections::BTreeSet;
use std::time::Duration;

use http::{Method, StatusCode};
use model::Kind;
use model::kinds::api_service;
use nodes::tunnel::TunnelError;
use proto::v1::{ApiService, Condition};
use raft::{StateChange, Term};
use serde::Deserialize;
use state::{ChangeType, State};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;

use super::{Aggregator, find_remote, leader, name_of, objects, root_path};

/// The time between checks of an available server. Kubernetes checks every 30 seconds.
const AVAILABLE_INTERVAL: Duration = Duration::from_secs(10);
/// The time between checks of an unavailable server. Its API returns 503 until a check succeeds.
const UNAVAILABLE_INTERVAL: Duration = Duration::from_secs(1);
/// The deleted namespaces that wait for one server. Further ones are not cleaned up.
const PENDING_NAMESPACES_MAX: usize = 1024;
/// The resources of one API that are cleaned up.
const RESOURCES_MAX: usize = 256;

#[derive(Deserialize)]
struct ResourceList {
    resources: Vec<Resource>,
}

#[derive(Deserialize)]
struct Resource {
    name: String,
    #[serde(default)]
    namespaced: bool,
    verbs: Option<Vec<String>>,
}

impl Aggregator {
    /// Runs until it is aborted, which happens when the APIService's spec changes.
    pub(super) async fn monitor_server(self, term: Term, api: ApiService) {
        let pending = watch::Sender::new(BTreeSet::new());
        tokio::join!(
            collect_deleted_namespaces(self.node.changes(), &pending),
            self.check_repeatedly(&term, &api, &pending),
        );
    }

    async fn check_repeatedly(
        &self,
        term: &Term,
        api: &ApiService,
        pending: &watch::Sender<BTreeSet<String>>,
    ) {
        let mut deletions = pending.subscribe();
        loop {
            deletions.mark_unchanged();
            let checked = self.download_resources(api).await;
            let condition = to_condition(api, checked.as_ref().err());
            let update = {
                let state = self.node.local_state();
                current_version(&state, api).and_then(|current| objects::set_availability(current, condition))
            };
            if let Some(update) = update {
                leader::propose(term, update).await;
            }
            let Ok(document) = checked else {
                tokio::time::sleep(UNAVAILABLE_INTERVAL).await;
                continue;
            };
            self.clean_up_namespaces(api, &document, pending).await;
            tokio::select! {
                () = tokio::time::sleep(AVAILABLE_INTERVAL) => {}
                _ = deletions.changed() => {}
            }
        }
    }

    async fn clean_up_namespaces(
        &self,
        api: &ApiService,
        document: &[u8],
        pending: &watch::Sender<BTreeSet<String>>,
    ) {
        let namespaces = pending.borrow().clone();
        if namespaces.is_empty() {
            return;
        }
        let resources = deletable_resources(document);
        for namespace in namespaces {
            match self.delete_objects(api, &resources, &namespace).await {
                // Removing a name must not wake the loop, so the change is reported as none.
                Ok(()) => {
                    pending.send_if_modified(|all| {
                        all.remove(&namespace);
                        false
                    });
                }
                Err(cause) => {
                    tracing::warn!(%cause, api = name_of(api), namespace, "cannot delete a namespace's objects; retrying");
                }
            }
        }
    }

    async fn delete_objects(
        &self,
        api: &ApiService,
        resources: &[String],
        namespace: &str,
    ) -> Result<(), TunnelError> {
        for resource in resources {
            // A new namespace of the same name may have objects of its own by now.
            if is_active(&self.node.local_state(), namespace) {
                return Ok(());
            }
            let path = format!("/namespaces/{namespace}/{resource}");
            let status = self.request(api, Method::DELETE, &path).await?.status();
            if !status.is_success()
                && ![StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED].contains(&status)
            {
                return Err(TunnelError::Request(format!(
                    "DELETE {}{path} returned {status}",
                    root_path(api)
                )));
            }
        }
        Ok(())
    }
}

/// Adds each namespace to `pending` when its deletion begins and when it ends.
async fn collect_deleted_namespaces(
    mut changes: Receiver<StateChange>,
    pending: &watch::Sender<BTreeSet<String>>,
) {
    loop {
        let transactions = match changes.recv().await {
            Ok(StateChange::Transactions(transactions)) => transactions,
            Ok(StateChange::Replaced) => continue,
            Err(RecvError::Lagged(_)) => {
                tracing::warn!("missed changes: aggregated APIs may keep the objects of a deleted namespace");
                continue;
            }
            Err(RecvError::Closed) => return,
        };
        for change in transactions
            .iter()
            .flatten()
            .filter(|change| change.kind() == Some(Kind::Namespace))
        {
            let meta = model::object::meta(change.object());
            if change.change_type == ChangeType::Deleted || meta.deletion_timestamp.is_some() {
                pending.send_if_modified(|all| {
                    all.len() < PENDING_NAMESPACES_MAX && all.insert(meta.name.clone())
                });
            }
        }
    }
}

fn is_active(state: &State, namespace: &str) -> bool {
    let meta = state
        .namespace(namespace)
        .and_then(|namespace| namespace.metadata.as_ref());
    meta.is_some_and(|meta| meta.deletion_timestamp.is_none())
}

/// Returns the stored APIService if it still has the spec that was checked.
fn current_version<'a>(state: &'a State, checked: &ApiService) -> Option<&'a ApiService> {
    let spec = checked.spec.as_ref()?;
    find_remote(state, &spec.group, &spec.version).filter(|current| current.spec == checked.spec)
}

/// Returns the namespaced resources that support `deletecollection`. A document that is not an APIResourceList has none.
fn deletable_resources(document: &[u8]) -> Vec<String> {
    let listed = serde_json::from_slice::<ResourceList>(document).map(|list| list.resources);
    let deletable = listed.unwrap_or_default().into_iter().filter(|resource| {
        resource.namespaced
            && resource
                .verbs
                .iter()
                .flatten()
                .any(|verb| verb == "deletecollection")
            && model::name::validate_dns1123_subdomain(&resource.name).is_ok()
    });
    deletable
        .map(|resource| resource.name)
        .take(RESOURCES_MAX)
        .collect()
}

/// The reasons are those of Kubernetes (kube-aggregator, pkg/controllers/status/available_controller.go).
fn to_condition(api: &ApiService, failure: Option<&TunnelError>) -> Condition {
    let Some(failure) = failure else {
        return objects::availability(true, "Passed", "all checks passed".to_owned());
    };
    let reference = api_service::service(api).cloned().unwrap_or_default();
    let service = format!("service/{} in {:?}", reference.name, reference.namespace);
    let (reason, message) = match failure {
        TunnelError::NotFound { .. } => ("ServiceNotFound", format!("{service} is not present")),
        TunnelError::NoServicePort { port, .. } => (
            "ServicePortError",
            format!("{service} is not listening on port {port}"),
        ),
        TunnelError::NoEndpoints { .. } => ("MissingEndpoints", format!("{service} has no ready pod")),
        other => (
            "FailedDiscoveryCheck",
            format!("failing or missing response from {service}: {other}"),
        ),
    };
    objects::availability(false, reason, message)
}
