//! A lightweight node for tests: temporary directories, no network, and a stub runtime that never starts anything.

use std::path::Path;
use std::sync::Arc;

use runtime::cgroup::Layout;
use tokio::sync::watch;

use crate::auth::identity::Identity;
use crate::auth::token_client::TokenClient;
use crate::cluster::ClusterSettings;
use crate::events::Events;
use crate::ledger::Ledger;
use crate::network::{Backend, Network};
use crate::node::Node;
use crate::pod::NodeContext;
use crate::settings::Settings;
use agent_image::{Registries, Store};

pub(crate) struct StubNode {
    pub(crate) node: Arc<NodeContext>,
    pub(crate) cluster_settings: watch::Sender<Option<ClusterSettings>>,
    pub(crate) lease: watch::Sender<u64>,
    _network: watch::Sender<Option<Arc<Network>>>,
    _top: tempfile::TempDir,
}

fn settings(top: &Path) -> Settings {
    Settings {
        data_dir: top.join("data"),
        config_dir: top.join("config"),
        run_dir: top.join("run"),
        log_dir: top.join("log"),
        kubelet_log_dir: None,
        kubelet_dir: agent_plugin::KubeletDir::new(top.join("kubelet")),
        cdi_dirs: Vec::new(),
        cgroup_parent: format!("/bulkhead-test-light-{}", std::process::id()).into(),
        runtime: "/bin/false".into(),
        node_address: std::net::Ipv4Addr::LOCALHOST,
        underlay: Default::default(),
        bridge: "bhtest0".to_owned(),
        backend: Backend::HostGateway,
        metrics_address: ([127, 0, 0, 1], 0).into(),
        resources: Default::default(),
        thresholds: Default::default(),
        pids_limit_max: 4_096,
    }
}

impl StubNode {
    /// Wraps the context in a `Node`, as the session and the subsystems need it.
    pub(crate) fn full_node(&self) -> Arc<Node> {
        Arc::new(Node::new(self.node.clone(), Default::default()))
    }

    pub(crate) fn new() -> Self {
        let top = tempfile::tempdir().unwrap();
        let settings = settings(top.path());
        for directory in [&settings.data_dir, &settings.config_dir, &settings.run_dir] {
            std::fs::create_dir_all(directory).unwrap();
        }
        let known = ClusterSettings {
            pod_range: "10.244.9.0/24".parse().unwrap(),
            cluster_range: "10.244.0.0/16".parse().unwrap(),
            domain: "cluster.local".to_owned(),
            service_range: Some("10.96.0.0/16".parse().unwrap()),
        };
        let ledger = Ledger::open(&settings.ledger_file(), &top.path().join("claims")).unwrap();
        ledger.put_cluster_settings(&known).unwrap();
        let (facts, cluster) = watch::channel(Some(known));
        let (_network, network) = watch::channel(None);
        let (lease, leased) = watch::channel(0);
        let node = NodeContext {
            devices: crate::devices::open(&settings),
            name: "n1".to_owned(),
            layout: Layout::V2 {
                mount: top.path().join("cgroup"),
            },
            idmapped_mounts: true,
            volumes: Arc::new(crate::volumes::VolumeStore::new(&settings)),
            images: Arc::new(Store::open(&settings.images_dir()).unwrap()),
            registries: Registries {
                dir: settings.registries_dir(),
            },
            ledger: Arc::new(ledger),
            events: Events::new("n1"),
            cluster,
            lease: leased,
            settled: watch::channel(0).1,
            items: watch::channel(Arc::default()).1,
            csi_link: Default::default(),
            csi: crate::csi::disconnected_manager(&settings),
            token_client: TokenClient::new(watch::channel(Identity::default()).1).0,
            allocations: Default::default(),
            spares: Default::default(),
            quota_support: Default::default(),
            network,
            settings,
        };
        Self {
            node: Arc::new(node),
            cluster_settings: facts,
            lease,
            _network,
            _top: top,
        }
    }
}
