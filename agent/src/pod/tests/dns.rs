//! Tests DNS resolution with the C library of a real container.

use std::sync::Arc;

use proto::v1::HostAlias;
use rpc::v1::ServiceView;
use tokio::sync::watch;

use crate::items::ClusterItems;
use crate::network::dns;
use crate::pod::lifecycle::tests::{
    TestNode, delete, exec_output, is_ready, pod, run_in_netns, wait_for_status,
};

/// Runs a DNS server with one Service, inside the test's network namespace.
fn serve(fixture: &TestNode, resolvers: &std::path::Path) -> watch::Sender<Arc<ClusterItems>> {
    let shop = ServiceView {
        namespace: "default".to_owned(),
        name: "shop".to_owned(),
        cluster_ip: "10.96.0.7".to_owned(),
        ..ServiceView::default()
    };
    let (sender, services) = watch::channel(Arc::new(ClusterItems {
        revision: 1,
        services: imbl::OrdMap::unit("Service/default/shop".to_owned(), shop.into()),
        ..ClusterItems::default()
    }));
    let facts = fixture.node.cluster.borrow().clone().unwrap();
    dns::serve_in_process(&facts, services, resolvers);
    sender
}

#[test]
fn services_resolve_by_short_and_qualified_names() {
    run_in_netns("programs_find_services", |program| async move {
        let fixture = TestNode::new(program).await;
        // Nothing listens at this upstream address, so queries to it fail at once.
        let resolvers = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&resolvers, "nameserver 127.0.0.2\n").unwrap();
        let _services = serve(&fixture, resolvers.path());
        let mut wanted = pod("trap 'exit 0' TERM; while true; do sleep 0.1; done");
        if let Some(spec) = &mut wanted.spec {
            spec.subdomain = "pets".to_owned();
            spec.host_aliases = vec![HostAlias {
                ip: "192.0.2.9".to_owned(),
                hostnames: vec!["beside".to_owned()],
            }];
        }
        let (sender, handle) = fixture.start(&wanted);
        let address = wait_for_status(&handle, "ready", is_ready).await.pod_ip;
        let resolver = exec_output(&handle, &["cat", "/etc/resolv.conf"]).await;
        assert!(
            resolver.starts_with("nameserver 10.244.9.1\nsearch default.svc.cluster.local "),
            "{resolver}"
        );
        for (name, wanted) in [
            ("shop", "10.96.0.7"),
            ("shop.default", "10.96.0.7"),
            ("shop.default.svc", "10.96.0.7"),
            ("SHOP.default.svc.cluster.local", "10.96.0.7"),
            ("beside", "192.0.2.9"),
            ("web.pets.default.svc.cluster.local", &address),
        ] {
            let found = exec_output(&handle, &["getent", "ahostsv4", name]).await;
            assert_eq!(found.split(' ').next(), Some(wanted), "{name}: {found}");
        }
        for name in ["none", "none.default.svc.cluster.local", "shop.default."] {
            assert_eq!(
                exec_output(&handle, &["getent", "ahostsv4", name]).await,
                "",
                "{name}"
            );
        }
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}
