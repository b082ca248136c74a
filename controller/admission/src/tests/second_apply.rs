//! Applying a manifest again writes nothing, so `ctl diff` is empty after `ctl apply`.

use model::read;

use super::{Cluster, item};
use crate::*;

/// One object of every kind. The API's permission test fails if a kind is missing.
const EXAMPLES: &str = include_str!("../../../../tests/clients/kinds.yaml");

/// Manifests that omit their spec or leave it empty.
const MINIMAL: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: bare}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: empty}, spec: {}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: exported}, spec: {finalizers: [kubernetes]}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: held}, spec: {finalizers: [example.com/a]}}
---
{apiVersion: v1, kind: ResourceQuota, metadata: {name: empty}, spec: {}}
---
{apiVersion: v1, kind: Secret, metadata: {name: bare}}
---
{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: bare}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: bare}}
";

/// Quantities that Kubernetes clients read in another notation, in the kinds without a status.
const QUANTITIES: &str = "
{apiVersion: v1, kind: LimitRange, metadata: {name: half}, spec: {limits: [{type: Container, max: {cpu: '0.5', memory: 1024Mi}}]}}
---
{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: half}, handler: runc, overhead: {podFixed: {cpu: '0.5'}}}
---
{apiVersion: v1, kind: PodTemplate, metadata: {name: half}, template: {spec: {containers: [{name: c, image: i, resources: {limits: {cpu: '0.5'}}}]}}}
";

#[test]
fn second_apply_of_any_kind_writes_nothing() {
    let mut cluster = Cluster::new();
    let manifests =
        [EXAMPLES, MINIMAL, QUANTITIES].map(|text| read::manifests("test", text.as_bytes()).unwrap());
    let mut rewritten = Vec::new();
    for manifest in manifests.into_iter().flatten() {
        let name = object::display(&manifest.object);
        let items = [ApplyItem {
            empty: manifest.empty,
            ..item(manifest.object)
        }];
        cluster.apply(&items, &name);
        let second = cluster.admit(&items, "second").unwrap();
        let revision = cluster.0.revision();
        if !second.transaction.operations.is_empty() {
            cluster.apply_command(Body::Transaction(second.transaction));
        }
        if second.results[0].outcome != "unchanged" || cluster.0.revision() != revision {
            rewritten.push(name);
        }
    }
    assert_eq!(rewritten, [""; 0]);
}
