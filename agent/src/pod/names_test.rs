//! Tests DNS resolution with the C library of a real container.

use std::sync::Arc;

use proto::v1::HostAlias;
use rpc::v1::ServiceView;
use tokio::sync::watch;

use super::real_test::{Ground, delete, in_own_network, is_ready, output, pod, until};
use crate::network::dns;
use crate::objects::Services;

/// Runs a DNS server with one Service, inside the test's network namespace.
fn serve(ground: &Ground, resolvers: &std::path::Path) -> watch::Sender<Arc<Services>> {
    let shop = ServiceView {
        namespace: "default".to_owned(),
        name: "shop".to_owned(),
        cluster_ip: "10.96.0.7".to_owned(),
        ..ServiceView::default()
    };
    let (sender, services) = watch::channel(Arc::new(Services {
        revision: 1,
        by_key: imbl::OrdMap::unit("Service/default/shop".to_owned(), shop.into()),
        ..Services::default()
    }));
    let facts = ground.node.cluster.borrow().clone().unwrap();
    dns::serve_in_process(&facts, services, resolvers);
    sender
}

#[test]
fn programs_find_services_by_short_and_by_long_names() {
    in_own_network("programs_find_services", |program| async move {
        let ground = Ground::new(program).await;
        // Nothing listens at this upstream address, so queries to it fail at once.
        let resolvers = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&resolvers, "nameserver 127.0.0.2\n").unwrap();
        let _services = serve(&ground, resolvers.path());
        let mut wanted = pod("trap 'exit 0' TERM; while true; do sleep 0.1; done");
        if let Some(spec) = &mut wanted.spec {
            spec.subdomain = "pets".to_owned();
            spec.host_aliases = vec![HostAlias {
                ip: "192.0.2.9".to_owned(),
                hostnames: vec!["beside".to_owned()],
            }];
        }
        let (sender, handle) = ground.start(&wanted);
        let address = until(&handle, "ready", is_ready).await.pod_ip;
        let resolver = output(&handle, &["cat", "/etc/resolv.conf"]).await;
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
            let found = output(&handle, &["getent", "ahostsv4", name]).await;
            assert_eq!(found.split(' ').next(), Some(wanted), "{name}: {found}");
        }
        for name in ["none", "none.default.svc.cluster.local", "shop.default."] {
            assert_eq!(output(&handle, &["getent", "ahostsv4", name]).await, "", "{name}");
        }
        delete(&sender, handle).await;
        ground.end();
    });
}
