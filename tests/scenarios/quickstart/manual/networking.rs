//! Runs the commands of the Ingress guide. The scenarios in `networking` apply the manifests of all networking guides.

use tests::{Cluster, can_run};

use super::run_page;

#[test]
fn ingress_guide_publishes_a_service() {
    if !can_run("ingress_guide_publishes_a_service", &["ip", "nft", "curl"]) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    let output = run_page(&cluster, "docs/guides/ingress.md", &[]);
    for expected in ["shop.example.com", "<h1>Hello from Bulkhead</h1>"] {
        assert!(output.contains(expected), "no `{expected}` in\n{output}");
    }
    let class = cluster.get("ingressclass/bulkhead");
    let annotations = &class["metadata"]["annotations"];
    assert_eq!(
        annotations["ingress.bulkhead.io/trusted-proxies"],
        "198.51.100.0/24"
    );
    assert_eq!(annotations["ingress.bulkhead.io/access-log"], "true");
}
