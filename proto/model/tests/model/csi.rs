//! The CSI rules that differ from Kubernetes or need a bound claim. `tests/differential` compares the other rules with kube-apiserver.

use model::encoding::level;
use model::{csi, default, object, read, status, validate};
use proto::v1::{Object, PersistentVolumeClaim};

use crate::helpers::{assert_single_error, pod};

const SNAPSHOT: &str = "{apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: s}";

fn parse(text: &str) -> Object {
    let mut all =
        read::manifests("f.yaml", text.as_bytes()).unwrap_or_else(|refused| panic!("{refused}\n{text}"));
    let mut object = all.remove(0).object;
    default::apply_defaults(&mut object);
    object
}

fn claim(more: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: db}}, spec: {{accessModes: [ReadWriteOnce], resources: \
         {{requests: {{storage: 1Gi}}}}, {more}}}}}"
    )
}

fn driver(revokes: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {{name: d, annotations: {{bulkhead.io/detach-revokes-access: \
         '{revokes}'}}}}, spec: {{{spec}}}}}"
    )
}

#[test]
fn attachment_name_is_the_digest_of_handle_driver_and_node() {
    // FIPS 180-2, appendix B.1: the SHA-256 digest of "abc".
    let digest = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    assert_eq!(csi::attachment_name("a", "b", "c"), format!("csi-{digest}"));
}

#[test]
fn driver_without_an_object_attaches_and_has_no_inline_volumes() {
    assert!(csi::requires_attachment(None) && !csi::detach_revokes_access(None));
    assert!(csi::supports_mode(None, csi::PERSISTENT) && !csi::supports_mode(None, csi::EPHEMERAL));
}

#[test]
fn only_an_attaching_driver_can_declare_that_detach_revokes_access() {
    assert!(csi::detach_revokes_access(object::of(&parse(&driver(
        "true", ""
    )))));
    assert!(!csi::detach_revokes_access(object::of(&parse(&driver(
        "false", ""
    )))));
    let path = "metadata.annotations[bulkhead.io/detach-revokes-access]";
    assert_single_error(&driver("yes", ""), path, "");
    assert_single_error(
        &driver("true", "attachRequired: false"),
        path,
        "needs attachRequired",
    );
    assert_single_error(
        &driver("true", "").replace("CSIDriver", "CSINode"),
        path,
        "has no effect here",
    );
}

#[test]
fn token_requests_are_limited() {
    let with = |count| {
        let tokens = Vec::from_iter((0..count).map(|index| format!("{{audience: a{index}}}")));
        driver("false", &format!("tokenRequests: [{}]", tokens.join(", ")))
    };
    parse(&with(16));
    assert_single_error(&with(17), "spec.tokenRequests[16]", "is one too many");
}

#[test]
fn csi_fields_of_a_claim_need_a_driver_and_schema_level_21() {
    for (more, field) in [
        ("volumeMode: Filesystem", None),
        ("volumeMode: Block", Some("volumeMode")),
        (
            "volumeAttributesClassName: gold",
            Some("volumeAttributesClassName"),
        ),
        (&format!("dataSource: {SNAPSHOT}"), Some("dataSource")),
        (&format!("dataSourceRef: {SNAPSHOT}"), Some("dataSource")),
    ] {
        let claim = parse(&claim(more));
        assert_eq!(
            level::required(&claim, "bulkhead.v1.Object") == 21,
            field.is_some(),
            "{more}"
        );
        let spec = object::into::<PersistentVolumeClaim>(claim)
            .unwrap()
            .spec
            .unwrap();
        assert_eq!(csi::field_requiring_driver(&spec), field);
    }
}

#[test]
fn claim_from_a_template_can_be_updated_but_keeps_its_data_source() {
    let updated = parse(&claim(&format!("dataSource: {SNAPSHOT}")));
    let mut stored = object::into::<PersistentVolumeClaim>(updated.clone()).unwrap();
    stored.spec.as_mut().unwrap().data_source_ref.take().unwrap();
    let stored = object::from(stored);
    assert_eq!(validate::update(&stored, &updated), []);
    assert_eq!(
        validate::update(&stored, &parse(&claim("")))[0].path,
        "spec.dataSource"
    );
}

#[test]
fn claims_and_inline_volumes_cannot_refer_to_another_namespace() {
    let foreign = claim("dataSourceRef: {kind: PersistentVolumeClaim, name: db, namespace: other}");
    assert_single_error(&foreign, "spec.dataSourceRef.namespace", "not supported");
    let inline = |more: &str| {
        pod(
            "",
            &format!(", volumes: [{{name: v, csi: {{driver: d, {more}}}}}]"),
        )
    };
    let path = "spec.volumes[0].csi";
    for (secret, field) in [
        ("name: s, namespace: other", "namespace"),
        ("name: other/s", "name"),
    ] {
        let text = inline(&format!("nodePublishSecretRef: {{{secret}}}"));
        assert_single_error(&text, &format!("{path}.nodePublishSecretRef.{field}"), "");
    }
    for name in [
        "pod.namespace",
        "POD.namespace",
        "serviceAccount.name",
        "serv\u{130}ceAccount.name",
        "ephemeral",
    ] {
        let key = format!("csi.storage.k8s.io/{name}");
        let text = inline(&format!("volumeAttributes: {{{key}: other}}"));
        assert_single_error(
            &text,
            &format!("{path}.volumeAttributes[{key}]"),
            "is set by the node",
        );
    }
}

#[test]
fn status_write_cannot_release_the_volumes_of_a_node() {
    let node = |volumes: &[&str]| {
        let mut node = proto::v1::Node::default();
        node.metadata.get_or_insert_default();
        node.status.get_or_insert_default().volumes_in_use =
            volumes.iter().map(ToString::to_string).collect();
        object::from(node)
    };
    let live = node(&["a", "b"]);
    assert_eq!(status::merge_write(&live, &node(&[])).unwrap(), live);
    assert_eq!(
        status::merge_write(&live, &node(&["a"])).unwrap_err()[0].path,
        "status.volumesInUse"
    );
}
