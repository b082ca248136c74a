//! The methods that a tab can call. `assets/api.js` has one function for each.

mod actions;
mod backups;
mod cluster;
mod edit;
mod objects;
mod pods;
mod rollouts;
mod simulate;
mod traffic;

use std::rc::Rc;
use std::time::Duration;

use client::cluster::Cluster;
use client::error::is_connection_lost;
use rpc::v1::ReviewAccessRequest;
use serde_json::{Value, from_value};
use tokio::sync::{mpsc, watch};
use tonic::Code;

pub(crate) use self::pods::PodParams;
use crate::error::{ApiError, ErrorCode};
use crate::live::{self, Caches};
use crate::socket::Output;
use crate::terminal;

/// The interval at which the connection to the cluster is checked while a tab is open.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// The state that all tabs share.
pub(crate) struct Backend {
    cluster: Rc<Cluster>,
    /// From `ctl ui -n`.
    namespace: String,
    pub(crate) caches: Caches,
    /// The reason why the cluster cannot serve requests.
    pub(crate) unreachable: watch::Sender<Option<String>>,
}

impl Backend {
    pub(crate) fn new(cluster: Cluster, namespace: &str) -> Self {
        let cluster = Rc::new(cluster);
        Self {
            caches: Caches::new(cluster.clone()),
            cluster,
            namespace: namespace.to_owned(),
            unreachable: watch::Sender::new(None),
        }
    }

    /// Keeps `unreachable` current. A silent watch alone does not show whether its data is stale.
    pub(crate) async fn monitor_cluster(self: Rc<Self>) {
        // Every user may make this call, and it needs a quorum.
        let probe = ReviewAccessRequest {
            verb: "list".to_owned(),
            resource: "pods".to_owned(),
            ..ReviewAccessRequest::default()
        };
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            if self.unreachable.is_closed() {
                continue;
            }
            let response = self
                .cluster
                .call(probe.clone(), async |mut api, probe| {
                    api.review_access(probe).await
                })
                .await;
            let cause = response
                .err()
                .filter(|status| is_connection_lost(status) || status.code() == Code::Unauthenticated)
                .map(|status| self.cluster.convert_status(status).to_string());
            if *self.unreachable.borrow() != cause {
                self.unreachable.send_replace(cause);
            }
        }
    }

    /// Returns a backend for tests that make no API call.
    #[cfg(test)]
    pub(crate) fn unconnected() -> Self {
        let key = rcgen::KeyPair::generate().unwrap();
        let context = client::config::Context {
            endpoints: vec!["127.0.0.1:1".to_owned()],
            ca: rcgen::CertificateParams::default()
                .self_signed(&key)
                .unwrap()
                .pem(),
            token: "token".to_owned(),
            ..Default::default()
        };
        Self::new(Cluster::connect(&context, None).unwrap(), "")
    }
}

/// Runs one call or stream to its end.
pub(crate) async fn run(
    backend: &Backend,
    method: &str,
    params: Value,
    input: mpsc::Receiver<Value>,
    output: &Output,
) -> Result<(), ApiError> {
    let cluster = &backend.cluster;
    // Logs and terminals are read at the browser's pace. On the shared connection, their unread data would block all watches.
    if method == "terminal" {
        return terminal::run(&cluster.with_own_connection(), from_value(params)?, input, output).await;
    }
    drop(input);
    match method {
        "logs" => pods::follow_log(&cluster.with_own_connection(), from_value(params)?, output).await,
        "table" => live::watch_table(&backend.caches, from_value(params)?, output).await,
        "objects" => live::watch_objects(&backend.caches, from_value(params)?, output).await,
        "drain" => actions::drain(cluster, from_value(params)?, output).await,
        "simulate" => simulate::run(cluster, from_value(params)?, output).await,
        _ => {
            output.send(call(backend, method, params).await?).await;
            Ok(())
        }
    }
}

async fn call(backend: &Backend, method: &str, params: Value) -> Result<Value, ApiError> {
    let cluster = &backend.cluster;
    match method {
        "session" => cluster::session(cluster, &backend.namespace).await,
        "resources" => cluster::resources(cluster).await,
        "canI" => cluster::can_i(cluster, from_value(params)?).await,
        "members" => cluster::members(cluster).await,
        "usage" => cluster::usage(cluster, from_value(params)?).await,
        "why" => objects::why(cluster, from_value(params)?).await,
        "yaml" => objects::yaml(cluster, from_value(params)?).await,
        "secretValue" => objects::secret_value(cluster, from_value(params)?).await,
        "history" => objects::history(cluster, from_value(params)?).await,
        "historyDiff" => objects::history_diff(cluster, from_value(params)?).await,
        "revisions" => objects::revisions(cluster, from_value(params)?).await,
        "editableYaml" => edit::editable_yaml(cluster, from_value(params)?).await,
        "apply" => edit::apply(cluster, from_value(params)?).await,
        "delete" => actions::delete(cluster, from_value(params)?).await,
        "undo" => actions::undo(cluster, from_value(params)?).await,
        "rollback" => actions::rollback(cluster, from_value(params)?).await,
        "controlRollout" => rollouts::control(cluster, from_value(params)?).await,
        "failureLogs" => rollouts::failure_logs(cluster, from_value(params)?).await,
        "backUp" => backups::back_up(cluster, from_value(params)?).await,
        "snapshots" => backups::snapshots(cluster, from_value(params)?).await,
        "scale" => actions::scale(cluster, from_value(params)?).await,
        "restart" => actions::restart(cluster, from_value(params)?).await,
        "cordon" => actions::cordon(cluster, from_value(params)?).await,
        "inspect" => pods::inspect(cluster, from_value(params)?).await,
        "usageHistory" => pods::usage_history(cluster, from_value(params)?).await,
        "routeMetrics" => traffic::route_metrics(cluster, from_value(params)?).await,
        _ => Err(ApiError::new(
            ErrorCode::Invalid,
            format!("unknown method `{method}`; reload the page"),
        )),
    }
}

/// Converts microseconds of CPU time per second to cores.
fn to_cores(cpu: u64) -> f64 {
    cpu as f64 / 1e6
}

/// Returns Unix seconds, or 0 for an unknown time.
pub(crate) fn to_seconds(time: Option<proto::Timestamp>) -> i64 {
    time.map_or(0, |time| time.seconds)
}
