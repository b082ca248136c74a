//! The built-in ingress controller: routes HTTP and HTTPS from the node's ports 80 and 443 to Services.
//!
//! A separate process, `bulkhead-agent ingress`, is the proxy. It runs this same program without root and without the node's files. The agent
//! opens the ports, starts the proxy while it has something to serve, and sends it routes, endpoints and Secrets. The proxy keeps
//! running without an agent, and the next agent adopts it. A proxy of another version hands its ports over and exits with its last
//! connection. Certificates exist only in memory, so that handover waits until a controller has sent them to the new agent.
//!
//! | file | job |
//! |---|---|
//! | `updates.rs` | computes the messages to the proxy; pure |
//! | `external_name.rs`, `resolver.rs` | the endpoints of ExternalName backends |
//! | `process.rs` | starts, adopts and replaces the proxy |
//! | `reports.rs`, `traffic.rs` | the access log and the request metrics |
//!
//! The proxy itself and its control protocol are in the crate `agent-ingress`.

mod external_name;
mod process;
mod reports;
mod resolver;
mod traffic;
mod updates;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use model::kinds::ingress::NODE_UNAVAILABLE_CONDITION;
use proto::v1::Condition;
use rpc::v1::{Desired, item};
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};

use crate::events::now;
use crate::items::ClusterItems;
use crate::node::Node;
use process::{Directories, ProxyProcess};
use reports::ReportSink;
use resolver::Resolver;
pub(crate) use traffic::SharedTraffic;
use updates::UpdateTracker;

/// The delay between two attempts to open the ports or to start the proxy.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The delay before a proxy that has exited is replaced. It prevents a tight crash loop.
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// The time limit for the proxy to apply a message. Terminating pods wait for the proxy, so the limit is short.
const ACK_TIMEOUT: Duration = Duration::from_secs(2);
/// The additional time for each object of a message: the first message contains all of them.
const ACK_TIMEOUT_PER_OBJECT: Duration = Duration::from_millis(1);

/// Keeps the node's proxy up to date, and reports in `applied` the revision that the proxy has applied.
pub(crate) async fn run(
    node: Arc<Node>,
    mut services: watch::Receiver<Arc<ClusterItems>>,
    applied: watch::Sender<u64>,
) {
    let directories = Directories {
        control: node.context.settings.run_dir.join("ingress"),
        spool: node.context.settings.data_dir.join("ingress"),
    };
    loop {
        let cause = match sync_proxy(&node, &directories, &mut services, &applied).await {
            Ok(()) => return, // the agent exits, and the proxy keeps running
            Err(cause) => cause.to_string(),
        };
        if set_unavailable_condition(&node, Some(&cause)) {
            tracing::error!(cause, "the ingress proxy is unavailable on this node; retrying");
            node.context.events.record_node_warning(
                NODE_UNAVAILABLE_CONDITION,
                format!("the ingress proxy is unavailable on this node: {cause}"),
            );
        }
        // No requests are routed, so terminating pods need not wait for the proxy.
        let begun = tokio::time::Instant::now();
        while let Some(left) = RETRY_DELAY.checked_sub(begun.elapsed()) {
            let revision = services.borrow_and_update().revision;
            applied.send_replace(revision);
            match timeout(left, services.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                Err(_) => break,
            }
        }
    }
}

/// A proxy, and the state that this agent has sent to it.
struct Connection {
    process: ProxyProcess,
    updates: UpdateTracker,
}

/// Sends changes to the proxy until the agent exits or an operation fails.
async fn sync_proxy(
    node: &Node,
    directories: &Directories,
    services: &mut watch::Receiver<Arc<ClusterItems>>,
    applied: &watch::Sender<u64>,
) -> io::Result<()> {
    let mut proxy: Option<Connection> = None;
    let mut resolver = Resolver::default();
    let mut reports = ReportSink::new(node.traffic.clone(), &node.context.settings.log_dir);
    let mut lease = node.context.lease.clone();
    loop {
        // A controller grants the first lease only after it has sent all certificates. Read the lease before the items, so that a lease
        // proves that the items include the certificates.
        let has_certificates = *lease.borrow_and_update() > 0;
        let now = services.borrow_and_update().clone();
        let is_excluded = now
            .excluded_nodes
            .contains(&format!("Node/{}", node.context.name));
        // At revision 0 the Ingresses are unknown, and a running proxy keeps serving.
        if now.revision > 0 {
            if now.needs_proxy() && !is_excluded {
                let mut connection = connect(proxy.take(), directories, has_certificates).await?;
                send_changes(node, &mut connection, &now, &mut resolver).await?;
                proxy = Some(connection);
            } else {
                stop(proxy.take(), directories, &mut reports).await?;
            }
            set_unavailable_condition(node, None);
        }
        applied.send_replace(now.revision);
        let (process, updates) = proxy
            .as_mut()
            .map(|proxy| (&mut proxy.process, &proxy.updates))
            .unzip();
        let is_needed = |name: &str| updates.is_some_and(|updates| updates.needs_name(name));
        let change = async {
            tokio::select! {
                changed = services.changed() => return changed.is_ok(),
                Ok(()) = lease.changed(), if !has_certificates => {}
                warning = resolver.refresh(is_needed) => if let Some(warning) = warning {
                    tracing::warn!("{warning}");
                    node.context.events.record_node_warning("ExternalNameUnresolved", warning);
                },
            }
            true
        };
        match fetch_reports_until(change, process, &mut reports).await {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(cause) => {
                tracing::warn!(%cause, "the ingress proxy has exited or does not respond; restarting it");
                proxy = None;
                sleep(RESTART_DELAY).await;
            }
        }
    }
}

/// Returns the connection to a proxy. An outdated proxy is replaced once the agent has the certificates for the new one.
async fn connect(
    existing: Option<Connection>,
    directories: &Directories,
    has_certificates: bool,
) -> io::Result<Connection> {
    let new = |process| Connection {
        process,
        updates: UpdateTracker::default(),
    };
    let connection = match existing {
        Some(connection) => connection,
        None => new(ProxyProcess::adopt_or_start(directories).await?),
    };
    match connection.process.is_outdated() && has_certificates {
        true => connection.process.replace(directories).await.map(new),
        false => Ok(connection),
    }
}

/// Fetches the last report of a proxy, and stops the proxy.
async fn stop(
    existing: Option<Connection>,
    directories: &Directories,
    reports: &mut ReportSink,
) -> io::Result<()> {
    if let Some(mut connection) = existing.filter(|connection| !connection.process.is_outdated())
        && let Err(cause) = reports.fetch(&mut connection.process).await
    {
        tracing::warn!(%cause, "cannot fetch the last report of the ingress proxy");
    }
    ProxyProcess::stop(directories).await
}

async fn send_changes(
    node: &Node,
    proxy: &mut Connection,
    now: &ClusterItems,
    resolver: &mut Resolver,
) -> io::Result<()> {
    let facts = node.context.cluster.borrow().clone();
    if let Some(facts) = &facts {
        resolver.cluster_ranges = vec![facts.cluster_range];
        resolver.cluster_ranges.extend(facts.service_range);
    }
    let domain = facts.map(|facts| facts.domain).unwrap_or_default();
    let Some(message) = proxy.updates.next_message(now, &resolver.addresses, &domain) else {
        return Ok(());
    };
    external_names(&message).for_each(|name| resolver.add(name));
    send(&mut proxy.process, &message).await?;
    if message.items_complete {
        tracing::info!(
            is_outdated = proxy.process.is_outdated(),
            "sent all Ingresses to the proxy"
        );
    }
    Ok(())
}

/// Fetches the proxy's reports until `event` has happened, and returns the event's result. Fails if the proxy exits.
async fn fetch_reports_until(
    event: impl Future<Output = bool>,
    process: Option<&mut ProxyProcess>,
    reports: &mut ReportSink,
) -> io::Result<bool> {
    let Some(process) = process else {
        return Ok(event.await);
    };
    let mut event = pin!(event);
    loop {
        tokio::select! {
            biased; // constant changes must not starve the reports
            () = sleep_until(reports.due), if !process.is_outdated() => {}
            () = process.exited() => return Err(io::ErrorKind::UnexpectedEof.into()),
            result = &mut event => return Ok(result),
        }
        reports.fetch(process).await?;
    }
}

async fn send(process: &mut ProxyProcess, message: &Desired) -> io::Result<()> {
    let objects = u32::try_from(message.items.len() + message.secrets.len()).unwrap_or(u32::MAX);
    let sent = timeout(
        ACK_TIMEOUT + ACK_TIMEOUT_PER_OBJECT * objects,
        process.send(message),
    )
    .await;
    sent.map_err(|_| io::Error::other("the ingress proxy does not respond"))?
}

/// Returns the DNS names outside the cluster that the backends in a message refer to.
fn external_names(message: &Desired) -> impl Iterator<Item = &str> {
    message.items.iter().filter_map(|item| match &item.item {
        Some(item::Item::Service(view)) if !view.external_name.is_empty() => {
            Some(view.external_name.as_str())
        }
        _ => None,
    })
}

/// Sets the node condition `IngressUnavailable`, which removes the node from the addresses of Ingresses. Returns whether the
/// condition changed.
fn set_unavailable_condition(node: &Node, cause: Option<&str>) -> bool {
    let (status, reason) = match cause {
        Some(_) => ("True", "NotServed"),
        None => ("False", "Served"),
    };
    let message = cause.unwrap_or_default();
    node.ingress_condition.send_if_modified(|condition| {
        let is_unchanged = match condition {
            Some(condition) => condition.status == status && condition.message == message,
            None => cause.is_none(), // the condition appears with the first failure
        };
        if !is_unchanged {
            *condition = Some(Condition {
                r#type: NODE_UNAVAILABLE_CONDITION.to_owned(),
                status: status.to_owned(),
                reason: reason.to_owned(),
                message: message.to_owned(),
                last_transition_time: Some(now()),
                ..Condition::default()
            });
        }
        !is_unchanged
    })
}
