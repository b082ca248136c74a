//! Updates of claims that depend on their volume or their StorageClass.

use model::{Kind, object, read};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{BindClaim, Operation, Transaction};
use proto::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimStatus, Quantity};
use rpc::apply_mode::ApplyMode;
use rpc::v1::ApplyItem;

use super::{Body, Cluster, item, item_with_mode};

const CSI: &str = "csi: {driver: csi.example.com, volumeHandle: a}";
const SETUP: &str = "
{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: csi.example.com}}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: fast}, provisioner: csi.example.com, allowVolumeExpansion: true}
---
{apiVersion: v1, kind: ResourceQuota, metadata: {name: q}, spec: {hard: {requests.storage: 10Gi}}}
";

fn items(text: &str) -> Vec<ApplyItem> {
    let manifests = read::manifests("test", text.as_bytes()).unwrap();
    manifests
        .into_iter()
        .map(|manifest| item(manifest.object))
        .collect()
}

fn claim(name: &str, size: &str, class: &str) -> Vec<ApplyItem> {
    items(&format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}}}, spec: {{accessModes: [ReadWriteOnce], resources: \
         {{requests: {{storage: {size}}}}}, storageClassName: {class}}}}}"
    ))
}

fn volume(size: &str, source: &str) -> Vec<ApplyItem> {
    items(&format!(
        "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: v}}, spec: {{accessModes: [ReadWriteOnce], storageClassName: fast, \
         capacity: {{storage: {size}}}, {source}}}}}"
    ))
}

fn with_pending_claim() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.apply(&items(SETUP), "setup");
    cluster.apply(&claim("db", "1Gi", "fast"), "claim");
    cluster
}

fn with_bound_claim(source: &str) -> Cluster {
    let mut cluster = with_pending_claim();
    cluster.apply(&volume("1Gi", source), "volume");
    let claim = cluster.get(Kind::PersistentVolumeClaim, "db");
    let operation = Some(Op::BindClaim(BindClaim {
        claim: Some(object::key(&claim)),
        uid: object::meta(&claim).uid.clone(),
        node: String::new(),
    }));
    cluster.apply_command(Body::Transaction(Transaction {
        operations: vec![Operation { operation }],
        ..Transaction::default()
    }));
    cluster
}

fn stored_claim(cluster: &Cluster) -> PersistentVolumeClaim {
    object::into(cluster.get(Kind::PersistentVolumeClaim, "db")).unwrap()
}

fn status_write(cluster: &Cluster, change: impl FnOnce(&mut PersistentVolumeClaimStatus)) -> [ApplyItem; 1] {
    let mut claim = stored_claim(cluster);
    change(claim.status.as_mut().unwrap());
    [item_with_mode(ApplyMode::Status.as_str(), object::from(claim))]
}

fn storage(size: &str) -> std::collections::BTreeMap<String, Quantity> {
    [(
        "storage".to_owned(),
        Quantity {
            text: size.to_owned(),
        },
    )]
    .into()
}

#[test]
fn csi_claim_grows_only_when_its_resizer_reports_the_capacity() {
    let mut cluster = with_bound_claim(CSI);
    cluster.apply(&claim("db", "2Gi", "fast"), "request");
    cluster.apply(&volume("2Gi", CSI), "expanded");
    cluster.apply(&claim("db, labels: {a: b}", "2Gi", "fast"), "label");
    let volume: PersistentVolume = object::into(cluster.get(Kind::PersistentVolume, "v")).unwrap();
    assert_eq!(volume.spec.unwrap().capacity, storage("2Gi"));
    assert_eq!(stored_claim(&cluster).status.unwrap().capacity, storage("1Gi"));
    cluster.apply(
        &status_write(&cluster, |status| status.capacity = storage("2Gi")),
        "done",
    );
    assert_eq!(stored_claim(&cluster).status.unwrap().capacity, storage("2Gi"));
}

#[test]
fn other_claims_accept_neither_a_capacity_nor_an_attributes_class() {
    let cluster = with_bound_claim("hostPath: {path: /a}");
    let write = status_write(&cluster, |status| status.capacity = storage("2Gi"));
    assert_eq!(cluster.refusals(&write)[0].1, "status.capacity[storage]");
    let modified = claim("db", "1Gi", "fast, volumeAttributesClassName: gold");
    assert_eq!(cluster.refusals(&modified)[0].1, "spec.volumeAttributesClassName");
    with_bound_claim(CSI).apply(&modified, "modify");
}

#[test]
fn lowering_a_failed_expansion_releases_no_quota() {
    let mut cluster = with_bound_claim(CSI);
    cluster.apply(&claim("db", "9Gi", "fast"), "request");
    cluster.apply(
        &status_write(&cluster, |status| status.allocated_resources = storage("9Gi")),
        "attempt",
    );
    assert_eq!(
        cluster.refusals(&claim("db", "1Gi", "fast"))[0].1,
        "spec.resources.requests[storage]"
    );
    cluster.apply(&claim("db", "2Gi", "fast"), "retry");
    let refusals = cluster
        .admit(&claim("other", "2Gi", "fast"), "other")
        .expect_err("the quota is exceeded");
    assert!(refusals[0].message.contains("quota"), "{refusals:?}");
}

#[test]
fn claim_cannot_change_while_a_csi_driver_provisions_it() {
    let mut cluster = with_pending_claim();
    for (size, class) in [("1Mi", "fast"), ("1Gi", "local")] {
        assert_eq!(cluster.refusals(&claim("db", size, class))[0].1, "spec");
    }
    cluster.apply(&claim("db, labels: {a: b}", "1024Mi", "fast"), "label");
}
