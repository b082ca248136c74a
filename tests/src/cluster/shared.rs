//! One cluster for all tests of a process that need only a Namespace.

use std::fs::File;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use nix::sched::{CloneFlags, setns};

use super::{Cluster, current_netns};
use crate::wait_until;

/// The reference is weak because a static is never dropped. The last test that uses the cluster removes it and checks for leaks.
static RUNNING: Mutex<Weak<SharedCluster>> = Mutex::new(Weak::new());
static NAMESPACE_COUNT: AtomicU32 = AtomicU32::new(0);

/// A test's Namespace on the shared cluster.
pub(super) struct Tenant {
    pub(super) namespace: String,
    shared: Arc<SharedCluster>,
}

struct SharedCluster {
    cluster: Cluster,
    netns: File,
}

impl Cluster {
    /// Returns a new Namespace on a cluster with one controller, one node and `hello:1`, which the tests of this process share.
    ///
    /// Every `ctl` command gets `--namespace`, and the test has its own directory. The test must not stop processes, change nodes or
    /// cluster-scoped objects, use fixed ports of the node, or count anything outside its Namespace.
    pub fn shared() -> Self {
        let original_netns = current_netns().into();
        let shared = SharedCluster::enter();
        let owner = &shared.cluster;
        let namespace = format!("test-{}", NAMESPACE_COUNT.fetch_add(1, Ordering::Relaxed));
        owner.ctl_ok(&["create", "namespace", &namespace]);
        let directory = tempfile::tempdir().expect("a directory");
        let config = owner.directory().join("config.yaml");
        std::fs::copy(config, directory.path().join("config.yaml")).expect("the configuration");
        let cluster = Self {
            name: owner.name.clone(),
            controllers: owner.controllers,
            nodes: owner.nodes,
            arguments: owner.arguments.clone(),
            programs: owner.programs.clone(),
            directory,
            original_netns,
            initial_resources: owner.initial_resources.clone(),
            tenant: Some(Tenant { namespace, shared }),
            _registration: None,
        };
        for object in ["serviceaccount/default", "configmap/kube-root-ca.crt"] {
            wait_until(object, || !cluster.get(object).is_null());
        }
        cluster
    }

    /// Deletes the test's Namespace, or the cluster if no other test uses it. Then the thread leaves the cluster's network namespace.
    pub(super) fn leave(&self, tenant: Tenant) {
        let Tenant { namespace, shared } = tenant;
        let failed = std::thread::panicking();
        // The last user drops the cluster here, which prints the diagnostics after a failure.
        let is_last = Arc::strong_count(&shared) == 1;
        if failed {
            eprintln!("--- the test's namespace is {namespace}");
            if !is_last {
                shared.cluster.print_diagnostics();
            }
        }
        let target = format!("namespace/{namespace}");
        let deleted = (!is_last).then(|| shared.cluster.ctl(&["delete", &target, "--no-wait"]));
        drop(shared);
        let back = setns(&self.original_netns, CloneFlags::CLONE_NEWNET);
        if !failed {
            assert!(
                deleted.as_ref().is_none_or(|output| output.code == 0),
                "{deleted:?}"
            );
            back.expect("the original network namespace");
        }
    }
}

impl SharedCluster {
    /// Starts the cluster unless it is running, and moves the calling thread into its network namespace.
    fn enter() -> Arc<Self> {
        // After a failed start, the next test tries again.
        let mut running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(shared) = running.upgrade() {
            setns(&shared.netns, CloneFlags::CLONE_NEWNET).expect("the cluster's network namespace");
            return shared;
        }
        let cluster = Cluster::up(1, 1);
        let netns = current_netns();
        let shared = Arc::new(Self { cluster, netns });
        *running = Arc::downgrade(&shared);
        shared
    }
}
