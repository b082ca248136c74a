//! The node's subsystems other than pods. Each one follows the table of items and implements it, in the kernel or in a server.
//!
//! To add a subsystem, write a module with a function `run`, and add it to `ALL`.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::ingress;
use crate::items::ClusterItems;
use crate::network::{conntrack_cleanup, dns, encryption, load_balancer, policy, services};
use crate::node::Node;
use crate::volumes;

/// Delay before a subsystem that exited is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Runs a subsystem until the future is dropped. It reports through the sender the revision of the table that it has applied. It
/// must adopt or repair the state that an earlier run has left.
type StartSubsystem =
    fn(Arc<Node>, watch::Receiver<Arc<ClusterItems>>, watch::Sender<u64>) -> SubsystemFuture;
type SubsystemFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// All subsystems, with their names for logs.
const ALL: &[(&str, StartSubsystem)] = &[
    ("connections", |_, services, reached| {
        Box::pin(conntrack_cleanup::run(services, reached))
    }),
    ("dns", |node, services, reached| {
        Box::pin(dns::run(
            node.context.settings.run_dir.clone(),
            node.context.cluster.clone(),
            services,
            reached,
        ))
    }),
    ("encryption", |node, services, reached| {
        Box::pin(encryption::run(
            node.context.name.clone(),
            node.context.network_changes(),
            node.context.settled.clone(),
            node.pod_transport.clone(),
            services,
            reached,
        ))
    }),
    ("ingress", |node, services, reached| {
        Box::pin(ingress::run(node, services, reached))
    }),
    ("load balancer", |node, services, reached| {
        let context = &node.context;
        let announcer = load_balancer::AnnouncerIdentity {
            node: context.name.clone(),
            cluster_id: context.token_client.cluster_id(),
        };
        Box::pin(load_balancer::run(
            announcer,
            context.network_changes(),
            node.announcements.clone(),
            services,
            reached,
        ))
    }),
    ("policies", |node, services, reached| {
        Box::pin(policy::run(node.context.network_changes(), services, reached))
    }),
    ("services", |node, services, reached| {
        Box::pin(services::run(
            node.context.name.clone(),
            node.context.network_changes(),
            services,
            reached,
        ))
    }),
    ("volumes", |node, services, reached| {
        let context = &node.context;
        Box::pin(volumes::run(
            context.name.clone(),
            context.volumes.clone(),
            context.ledger.clone(),
            services,
            reached,
        ))
    }),
];

/// Runs all subsystems, and reports in `reached` the revision that all of them have applied. It does not return.
pub(crate) async fn run(
    node: Arc<Node>,
    services: watch::Receiver<Arc<ClusterItems>>,
    reached: watch::Sender<u64>,
) {
    run_subsystems(ALL, node, services, reached).await;
}

async fn run_subsystems(
    subsystems: &'static [(&'static str, StartSubsystem)],
    node: Arc<Node>,
    mut services: watch::Receiver<Arc<ClusterItems>>,
    reached: watch::Sender<u64>,
) {
    let mut tasks = tokio::task::JoinSet::new(); // dropping the set cancels the tasks
    let mut each = Vec::new();
    for (name, run) in subsystems {
        let (sender, receiver) = watch::channel(0);
        tasks.spawn(supervise(name, *run, node.clone(), services.clone(), sender));
        each.push(receiver);
    }
    loop {
        let revision = services.borrow_and_update().revision;
        for subsystem in &mut each {
            if subsystem.wait_for(|at| *at >= revision).await.is_err() {
                return; // the agent is stopping
            }
        }
        reached.send_replace(revision);
        if services.changed().await.is_err() {
            return;
        }
    }
}

/// Restarts a subsystem when it exits or panics, without affecting the other subsystems.
async fn supervise(
    name: &'static str,
    run: StartSubsystem,
    node: Arc<Node>,
    services: watch::Receiver<Arc<ClusterItems>>,
    reached: watch::Sender<u64>,
) {
    loop {
        let running = run(node.clone(), services.clone(), reached.clone());
        let mut task = tokio::task::JoinSet::new();
        task.spawn(running);
        let ended = task.join_next().await;
        tracing::error!(
            ?ended,
            "the node's {name} subsystem exited unexpectedly; restarting it"
        );
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use tokio::sync::Semaphore;

    use super::*;
    use crate::tests::stub_node::StubNode;

    static START_PERMIT: Semaphore = Semaphore::const_new(0);
    static HAS_FAILED: AtomicBool = AtomicBool::new(false);

    async fn follow(mut services: watch::Receiver<Arc<ClusterItems>>, reached: watch::Sender<u64>) {
        loop {
            let revision = services.borrow_and_update().revision;
            reached.send_replace(revision);
            if services.changed().await.is_err() {
                return;
            }
        }
    }

    /// A subsystem that waits for the test's permission to start.
    fn slow(
        _: Arc<Node>,
        services: watch::Receiver<Arc<ClusterItems>>,
        reached: watch::Sender<u64>,
    ) -> SubsystemFuture {
        Box::pin(async move {
            let _permit = START_PERMIT.acquire().await.unwrap();
            follow(services, reached).await;
        })
    }

    /// A subsystem that panics once.
    fn broken(
        _: Arc<Node>,
        services: watch::Receiver<Arc<ClusterItems>>,
        reached: watch::Sender<u64>,
    ) -> SubsystemFuture {
        Box::pin(async move {
            assert!(HAS_FAILED.swap(true, Ordering::Relaxed), "a bug");
            follow(services, reached).await;
        })
    }

    #[tokio::test(start_paused = true)]
    async fn revision_is_reached_only_after_every_subsystem_applied_it() {
        let stub = StubNode::new();
        let at = |revision| {
            Arc::new(ClusterItems {
                revision,
                ..ClusterItems::default()
            })
        };
        let (told, services) = watch::channel(at(5));
        let (sender, mut reached) = watch::channel(0);
        let running = run_subsystems(
            &[("slow", slow), ("broken", broken)],
            stub.full_node(),
            services,
            sender,
        );
        let running = tokio::spawn(running);
        tokio::time::sleep(10 * RESTART_DELAY).await;
        assert_eq!(*reached.borrow(), 0);
        START_PERMIT.add_permits(1);
        reached.wait_for(|reached| *reached == 5).await.unwrap();
        told.send_replace(at(9));
        reached.wait_for(|reached| *reached == 9).await.unwrap();
        running.abort();
    }
}
