//! Validation of PersistentVolumeClaims, PersistentVolumes and StorageClasses, and of updates to them.

use crate::helpers::assert_single_error;
use model::{default, object, read, validate};
use proto::v1::{Object, StatefulSet};

fn read(text: &str) -> Object {
    let mut all =
        read::manifests("f.yaml", text.as_bytes()).unwrap_or_else(|refused| panic!("{refused}\n{text}"));
    let mut object = all.remove(0).object;
    default::apply_defaults(&mut object);
    object
}

fn claim(more: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: db}}, spec: {{accessModes: [ReadWriteOnce]{more}}}}}\n"
    )
}

fn volume(more: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: db}}, spec: {{accessModes: [ReadWriteOnce], capacity: \
         {{storage: 1Gi}}{more}}}}}\n"
    )
}

fn class(provisioner: &str) -> String {
    format!(
        "{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: c}}, provisioner: {provisioner}}}\n"
    )
}

const SIZE: &str = ", resources: {requests: {storage: 1Gi}}";

#[test]
fn common_storage_manifests_are_accepted() {
    for text in [
        claim(SIZE),
        claim(&format!(
            "{SIZE}, storageClassName: standard, volumeMode: Filesystem"
        )),
        claim(&format!(
            "{SIZE}, storageClassName: '', selector: {{matchLabels: {{a: b}}}}"
        )),
        volume(", hostPath: {path: /mnt/data, type: DirectoryOrCreate}, storageClassName: manual"),
        volume(
            ", local: {path: /mnt/disks/1, fsType: ext4}, nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: \
             kubernetes.io/hostname, operator: In, values: [n1]}]}]}}",
        ),
        class("rancher.io/local-path"),
        class("kubernetes.io/no-provisioner"),
    ] {
        read(&text);
    }
}

#[test]
fn invalid_or_unsupported_storage_is_rejected() {
    let storage = "spec.resources.requests[storage]";
    for (more, path, message) in [
        (", resources: {requests: {}}", storage, "is required"),
        (
            ", resources: {requests: {storage: 0}}",
            storage,
            "must be above 0",
        ),
        (
            &format!("{SIZE}, dataSource: {{kind: VolumeSnapshot, name: s}}"),
            "spec.dataSource",
            "needs an apiGroup",
        ),
    ] {
        assert_single_error(&claim(more), path, message);
    }
    assert_single_error(&volume(""), "spec", "needs csi, hostPath, local or nfs");
    assert_single_error(
        &volume(", hostPath: {path: /a}, volumeMode: Block"),
        "spec.volumeMode",
        "Block is not supported",
    );
    assert_single_error(
        &volume(", local: {path: /mnt/1}"),
        "spec.nodeAffinity",
        "is required with local",
    );
    assert_single_error(
        &volume(", hostPath: {path: /a}, mountOptions: [soft]"),
        "spec.mountOptions",
        "is for nfs",
    );
    assert_single_error(
        &volume(", nfs: {server: files, path: /b}, mountOptions: ['soft,addr=1']"),
        "spec.mountOptions[0]",
        "must be one option",
    );
    assert_single_error(
        &class("bulkhead.io/local, mountOptions: [soft]"),
        "mountOptions",
        "has no effect",
    );
}

#[test]
fn bound_claim_may_only_grow() {
    let paths = |bound: bool, size: &str, more: &str| {
        let name = if bound { ", volumeName: v" } else { "" };
        let old = read(&claim(&format!("{SIZE}{name}")));
        let new = read(&claim(&format!(
            ", resources: {{requests: {{storage: {size}}}}}{more}"
        )));
        let changed = validate::update(&old, &new).into_iter();
        changed.map(|error| error.path).collect::<Vec<_>>()
    };
    assert_eq!(paths(true, "2Gi", ""), [""; 0]);
    assert_eq!(paths(true, "500Mi", ""), ["spec.resources.requests[storage]"]);
    let other = ", storageClassName: other";
    assert_eq!(paths(true, "1Gi", other), ["spec.storageClassName"]);
    assert_eq!(paths(false, "500Mi", other), [""; 0]);
}

fn stateful_set(templates: &str) -> String {
    format!(
        "{{apiVersion: apps/v1, kind: StatefulSet, metadata: {{name: db}}, spec: {{selector: {{matchLabels: {{a: b}}}}, template: \
         {{metadata: {{labels: {{a: b}}}}, spec: {{containers: [{{name: c, image: i, volumeMounts: [{{name: data, mountPath: \
         /data}}]}}]}}}}, volumeClaimTemplates: [{templates}]}}}}\n"
    )
}

#[test]
fn stateful_set_mounts_claim_templates_by_name() {
    let spec = format!("spec: {{accessModes: [ReadWriteOnce]{SIZE}}}");
    let named =
        |name: &str, more: &str| stateful_set(&format!("{{metadata: {{name: {name}}}, {spec}{more}}}"));
    // A template as exported from a cluster.
    let written = read(&named(
        "data",
        ", apiVersion: v1, kind: PersistentVolumeClaim, status: {phase: Pending}",
    ));
    let template = object::into::<StatefulSet>(written.clone())
        .unwrap()
        .spec
        .unwrap();
    let template = &template.volume_claim_templates[0];
    assert_eq!((template.kind.as_str(), &template.status), ("", &None));
    assert_single_error(
        &named("other", ""),
        "spec.template.spec.containers[0].volumeMounts[0].name",
        "the pod has no volume `data`",
    );
    assert_single_error(
        &stateful_set(
            "{metadata: {name: data}, spec: {accessModes: [], resources: {requests: {storage: 1Gi}}}}",
        ),
        "spec.volumeClaimTemplates[0].spec.accessModes",
        "is required",
    );
    let larger = read(&named("data", "").replace("1Gi", "2Gi"));
    assert_eq!(validate::update(&written, &larger), []);
    let smaller = validate::update(&larger, &written);
    assert_eq!(
        smaller[0].path,
        "spec.volumeClaimTemplates[0].spec.resources.requests[storage]"
    );
    let other = read(&named("data", "").replace("ReadWriteOnce", "ReadWriteMany"));
    assert_eq!(
        validate::update(&written, &other)[0].path,
        "spec.volumeClaimTemplates"
    );
}

#[test]
fn storage_class_provisioning_fields_are_immutable() {
    let with = |more: &str| read(&class(&format!("bulkhead.io/local{more}")));
    let plain = object::into::<proto::v1::StorageClass>(with("")).unwrap();
    assert_eq!(
        [plain.reclaim_policy, plain.volume_binding_mode],
        ["Delete", "Immediate"]
    );
    for (new, changed) in [
        (with(", allowVolumeExpansion: true"), &[][..]),
        (with(", reclaimPolicy: Retain"), &["reclaimPolicy"]),
        (with(", parameters: {backing: directory}"), &[]),
        (with(", parameters: {backing: image}"), &["parameters"]),
        (
            with(", volumeBindingMode: WaitForFirstConsumer"),
            &["volumeBindingMode"],
        ),
        (read(&class("kubernetes.io/no-provisioner")), &["provisioner"]),
    ] {
        let errors = validate::update(&with(""), &new).into_iter();
        assert_eq!(errors.map(|error| error.path).collect::<Vec<_>>(), changed);
    }
    for provisioner in ["bulkhead.io/local", "docker.io/hostpath"] {
        assert_single_error(
            &class(&format!("{provisioner}, parameters: {{backing: file}}")),
            "parameters",
            "backing must be directory or image",
        );
    }
}
