//! Concurrent claims to one host.

use super::*;

#[test]
fn write_must_be_admitted_again_after_another_namespace_claims_its_host() {
    for may_skip_dry_run in [false, true] {
        let claim = |cluster: &Cluster, namespace: &str| {
            let ingress = testkit_state::parse(&format!(
                "{{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {{name: web, namespace: {namespace}}}, \
                 spec: {{rules: [{{host: a.test}}]}}}}"
            ));
            let request = AdmissionRequest {
                items: &[item(ingress)],
                id: namespace,
                manager: "ctl",
                prune: None,
                undo: None,
                may_skip_dry_run,
            };
            Body::Transaction(admit(&cluster.0, &request, NOW).unwrap().transaction)
        };
        let mut cluster = Cluster::new();
        cluster.apply(
            &[item(object::with_key(Kind::Namespace, "", "other"))],
            "namespace",
        );
        let (first, second) = (claim(&cluster, "default"), claim(&cluster, "other"));
        cluster.apply_command(first);
        assert!(!cluster.0.apply(&testkit_state::command(0, second)).is_applied());
        cluster.apply_command(claim(&cluster, "other"));
    }
}
