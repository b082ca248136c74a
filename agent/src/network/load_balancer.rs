//! The node's part of the built-in load balancer: it announces pool addresses by ARP, and serves `healthCheckNodePort`.
//!
//! The table of Services translates a pool address on every node, so the announcement only decides which node receives the traffic. As in
//! kube-vip, and unlike in MetalLB, the address is added to an interface. The kernel therefore answers ARP requests, also while the agent
//! restarts. The node follows its stored assignments and needs no controller; only a newer epoch on the wire makes it yield.
//!
//! | file | job |
//! |---|---|
//! | `claim.rs` | when to probe, announce, defend and yield one address; pure |
//! | `arp.rs` | the frames; pure |
//! | `announcer.rs` | executes the claims |
//! | `interface.rs` | the node's interfaces, their addresses and ARP sockets |
//! | `rules.rs` | the table `ip bh-lb` |
//! | `health_check.rs` | the HTTP server of `healthCheckNodePort` |
//! | `prober.rs` | finds the controllers that respond |
//! | `subset.rs` | follows the Services that have a property |

mod announcer;
mod arp;
mod claim;
mod health_check;
mod interface;
mod prober;
mod rules;
mod subset;

use std::net::Ipv4Addr;
use std::sync::Arc;

use proto::v1::AnnouncementReport;
use rpc::v1::ServiceView;
use tokio::sync::watch;

pub(super) use interface::remove_addresses;
pub(super) use prober::EndpointProber;
pub(super) use rules::POOL_ADDRESS_MARK;

use super::Network;
use crate::items::ClusterItems;
use announcer::Announcer;
use health_check::HealthChecks;

/// The names that identify this node's announcements.
#[derive(Debug)]
pub(crate) struct AnnouncerIdentity {
    pub(crate) node: String,
    pub(crate) cluster_id: String,
}

/// Runs until the sender of `items` is dropped. `applied` receives the revision whose addresses the node has announced or withdrawn.
pub(crate) async fn run(
    identity: AnnouncerIdentity,
    mut network: watch::Receiver<Option<Arc<Network>>>,
    reports: watch::Sender<Vec<AnnouncementReport>>,
    mut items: watch::Receiver<Arc<ClusterItems>>,
    applied: watch::Sender<u64>,
) {
    // The addresses of an earlier agent stay until the assignments are known.
    if items.wait_for(|items| items.revision > 0).await.is_err() {
        return;
    }
    let mut health_checks = HealthChecks::new(&identity.node);
    loop {
        let config = network
            .borrow_and_update()
            .as_ref()
            .map(|network| network.config.clone());
        let mut announcer = config.map(|config| Announcer::new(&identity, config, reports.clone()));
        loop {
            let (views, revision) = {
                let items = items.borrow_and_update();
                (items.services.clone(), items.revision)
            };
            health_checks.update(&views);
            if let Some(announcer) = &mut announcer {
                announcer.set_services(&views);
                announcer.run_due_work().await;
                applied.send_if_modified(|applied| std::mem::replace(applied, revision) != revision);
            }
            let work = async {
                match &mut announcer {
                    Some(announcer) => announcer.wait_for_work().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                changed = network.changed() => if changed.is_err() { return } else { break },
                changed = items.changed() => if changed.is_err() { return },
                () = work => {}
            }
        }
    }
}

/// Returns the pool address of a Service once it is verified. Until then it may belong to another machine, whose traffic no node may take.
pub(super) fn verified_address(view: &ServiceView) -> Option<Ipv4Addr> {
    let assignment = view
        .assignment
        .as_ref()
        .filter(|assignment| assignment.verified)?;
    assignment.address.parse().ok()
}

fn is_announced_by(view: &ServiceView, node: &str) -> bool {
    let announcer = view
        .assignment
        .as_ref()
        .and_then(|assignment| assignment.announcer.as_ref());
    announcer.is_some_and(|announcer| announcer.node == node)
}
