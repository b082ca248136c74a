use std::collections::BTreeMap;

use model::{Kind, csi};
use proto::state::v1::{Bind, BindClaim, RegisteredDriver};
use proto::v1::{
    Condition, CsiNode, Node, NodeStatus, Object, PersistentVolumeClaim, Quantity, VolumeAttachment,
};
use rpc::v1::{CsiVolumeView, PodVolume};
use testkit_state::{TestState, delete, join, node, node_report, parse, put, transaction};
use tonic::Code;

use super::report::{
    DRIVERS_MAX, NODE_LABELS_MAX, TOPOLOGY_KEYS_MAX, VOLUME_NAMES_BYTES_MAX, remove_foreign_volumes, restrict,
};
use super::*;

const VOLUME: &str = "kubernetes.io/csi/disk^h1";
const OBJECTS: [&str; 5] = [
    "{apiVersion: v1, kind: ServiceAccount, metadata: {name: db-account, namespace: default}}",
    "{apiVersion: v1, kind: Secret, metadata: {name: key, namespace: default}, data: {password: b3Blbg==}}",
    "{apiVersion: v1, kind: PersistentVolume, metadata: {name: pv}, spec: {capacity: {storage: 2Gi}, \
     accessModes: [ReadWriteOnce], storageClassName: disk, \
     csi: {driver: disk, volumeHandle: h1, nodeStageSecretRef: {namespace: default, name: key}}}}",
    "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data, namespace: default}, spec: {volumeName: pv, \
     storageClassName: disk, accessModes: [ReadWriteOnce], resources: {requests: {storage: 2Gi}}}}",
    "{apiVersion: v1, kind: Pod, metadata: {name: db, namespace: default}, spec: {containers: [{name: db, image: db}], \
     serviceAccountName: db-account, volumes: [{name: data, persistentVolumeClaim: {claimName: data}}, {name: inline, csi: {driver: disk}}]}}",
];

fn driver(name: &str, key: &str) -> RegisteredDriver {
    RegisteredDriver {
        name: name.to_owned(),
        node_id: "id".to_owned(),
        topology: [(key.to_owned(), "x".to_owned())].into(),
        max_volumes: 4,
    }
}

fn report(sequence: u64, volumes: &[&str]) -> CsiReport {
    CsiReport {
        node: "a".to_owned(),
        sequence,
        volumes_in_use: volumes.iter().map(|it| (*it).to_owned()).collect(),
        drivers_known: true,
        drivers: vec![driver("disk", "rack")],
        ..CsiReport::default()
    }
}

fn write_status(state: &mut TestState, object: Object) {
    state.write(Op::WriteStatus(Put { object: Some(object) }));
}

/// Returns a cluster whose node `a` has sent one report and runs the pod `db`.
fn cluster() -> TestState {
    let mut state = TestState::at_level(0, proto::SCHEMA_LEVEL);
    state.execute(join(node("a", "uid-a")));
    let mut ready = state.node("a").unwrap().clone();
    let status = ready.status.get_or_insert_default();
    status.node_info.get_or_insert_default().schema_level = proto::SCHEMA_LEVEL;
    status.allocatable.insert(
        "pods".to_owned(),
        Quantity {
            text: "10".to_owned(),
        },
    );
    status.conditions = vec![Condition {
        r#type: "Ready".to_owned(),
        status: "True".to_owned(),
        ..Condition::default()
    }];
    write_status(&mut state, object::from(ready));
    state.write(Op::ReportCsi(report(0, &[])));
    state.execute(transaction(OBJECTS.map(parse).map(put)));
    let key = |kind, name| Some(object::make_key(kind, "default", name));
    state.write(Op::BindClaim(BindClaim {
        claim: key(Kind::PersistentVolumeClaim, "data"),
        ..BindClaim::default()
    }));
    state.write(Op::Bind(Bind {
        pod: key(Kind::Pod, "db"),
        uid: "uid-db".to_owned(),
        node: "a".to_owned(),
    }));
    state
}

fn pod_volume(name: &str) -> PodVolume {
    PodVolume {
        pod_uid: "uid-db".to_owned(),
        name: name.to_owned(),
    }
}

fn fetch(state: &TestState, node: &str, volume: &str) -> Result<CsiVolumeView, Code> {
    describe_volume(state, node, &pod_volume(volume), 0, &|_| "signed".to_owned())
        .map_err(|status| status.code())
}

fn refusals(node: &Node, drivers: Vec<RegisteredDriver>) -> BTreeMap<String, String> {
    let count = drivers.len();
    let mut report = CsiReport {
        node: "other".to_owned(),
        drivers,
        ..CsiReport::default()
    };
    let refused = restrict(&mut report, node);
    assert_eq!(
        (report.node.as_str(), report.drivers.len()),
        ("a", count - refused.len())
    );
    refused
}

#[test]
fn delayed_reports_cannot_release_a_volume() {
    let mut state = cluster();
    state.write(Op::ReportCsi(report(1, &[VOLUME])));
    let late = testkit_state::command(0, transaction([Op::ReportCsi(report(1, &[]))]));
    assert!(!state.apply(&late).is_applied());
    state.execute(node_report("a", NodeStatus::default()));
    let status = state.node("a").unwrap().status.clone().unwrap();
    assert_eq!(
        (status.volumes_in_use, status.csi_reports),
        (vec![VOLUME.to_owned()], 2)
    );
}

#[test]
fn drivers_stay_until_the_agent_reports_their_removal() {
    let mut state = cluster();
    for (sequence, drivers_known, ids) in [(1, false, Some(r#"{"disk":"id"}"#)), (2, true, None)] {
        state.write(Op::ReportCsi(CsiReport {
            drivers_known,
            drivers: Vec::new(),
            ..report(sequence, &[])
        }));
        let meta = state.node("a").unwrap().metadata.as_ref().unwrap();
        assert_eq!(
            meta.annotations.get(csi::NODE_ID_ANNOTATION).map(String::as_str),
            ids
        );
        assert_eq!(meta.labels["rack"], "x");
        let spec = state
            .find_typed::<CsiNode>("", "a")
            .unwrap()
            .spec
            .as_ref()
            .unwrap();
        assert_eq!(spec.drivers.is_empty(), drivers_known);
    }
}

#[test]
fn driver_cannot_set_reserved_labels_or_change_existing_ones() {
    let mut node = node("a", "uid-a");
    let labels = [("kubernetes.io/hostname", "x"), ("rack", "y")];
    node.metadata.as_mut().unwrap().labels = labels
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
    for (key, is_allowed) in [
        ("topology.kubernetes.io/zone", true),
        ("kubernetes.io/hostname", true),
        ("my-k8s.io/rack", true),
        ("rack", false),
        ("not a key", false),
        ("node-role.kubernetes.io/control-plane", false),
        ("node-restriction.kubernetes.io/tenant", false),
        ("bulkhead.io/ingress", false),
    ] {
        assert_eq!(
            refusals(&node, vec![driver("disk", key)]).is_empty(),
            is_allowed,
            "{key}"
        );
    }
}

#[test]
fn drivers_beyond_a_limit_are_refused() {
    let mut node = node("a", "uid-a");
    let labels = |count: usize| (0..count).map(|it| (format!("k{it}"), String::new())).collect();
    let many = (0..=DRIVERS_MAX).map(|it| driver(&format!("d{it}"), "rack"));
    assert_eq!(refusals(&node, many.collect()).len(), 1);
    let wide = RegisteredDriver {
        topology: labels(TOPOLOGY_KEYS_MAX + 1),
        ..driver("wide", "rack")
    };
    let long = RegisteredDriver {
        node_id: "x".repeat(257),
        ..driver("long", "rack")
    };
    assert_eq!(
        refusals(&node, vec![wide, long, driver("../disk", "rack")]).len(),
        3
    );
    node.metadata.as_mut().unwrap().labels = labels(NODE_LABELS_MAX);
    assert!(refusals(&node, vec![driver("disk", "rack")])["disk"].contains("labels"));
}

#[test]
fn only_the_first_report_may_name_foreign_volumes() {
    let mut state = cluster();
    state.write(Op::ReportCsi(report(1, &["listed"])));
    let all = [VOLUME, "listed", "foreign"];
    for (node, sequence, expected) in [("a", 2, &all[..2]), ("b", 2, &all[..0]), ("b", 0, &all[..])] {
        let mut report = report(sequence, &all);
        remove_foreign_volumes(&mut report, &state, node);
        assert_eq!(report.volumes_in_use, expected);
    }
}

#[test]
fn volume_limit_drops_only_new_volumes() {
    let stored = "z".repeat(VOLUME_NAMES_BYTES_MAX - 1);
    let mut node = node("a", "uid-a");
    node.status.get_or_insert_default().volumes_in_use = vec![stored.clone()];
    let mut report = report(0, &["aa", "b", &stored]);
    restrict(&mut report, &node);
    assert!(report.volumes_in_use == ["b", stored.as_str()]);
}

#[test]
fn node_receives_only_the_secrets_of_its_own_pods() {
    let mut state = cluster();
    let view = fetch(&state, "a", "data").unwrap();
    assert_eq!(view.stage_secrets["password"], "open");
    assert!(!format!("{view:?}").contains("open"));
    assert_eq!(fetch(&state, "b", "data"), Err(Code::NotFound));
    assert_eq!(fetch(&state, "a", "other"), Err(Code::NotFound));
    state.write(delete(Kind::Secret, "key"));
    assert_eq!(fetch(&state, "a", "data"), Err(Code::FailedPrecondition));
}

#[test]
fn inline_volume_needs_the_ephemeral_mode_and_receives_tokens() {
    let mut state = cluster();
    assert_eq!(fetch(&state, "a", "inline"), Err(Code::FailedPrecondition));
    state.write(put(parse(
        "{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: disk}, \
         spec: {volumeLifecycleModes: [Ephemeral], tokenRequests: [{audience: vault, expirationSeconds: 999999}]}}",
    )));
    let tokens: serde_json::Value = fetch(&state, "a", "inline")
        .unwrap()
        .service_account_tokens
        .parse()
        .unwrap();
    assert_eq!(tokens["vault"]["token"], "signed");
    assert_eq!(tokens["vault"]["expirationTimestamp"], "1970-01-02T00:00:00Z");
}

#[test]
fn staging_needs_a_committed_report_and_an_intact_attachment() {
    let mut state = cluster();
    let obstacle = |state: &TestState| fetch(state, "a", "data").unwrap().obstacle;
    let name = csi::attachment_name("h1", "disk", "a");
    let mut attachment = parse(&format!(
        "{{apiVersion: storage.k8s.io/v1, kind: VolumeAttachment, metadata: {{name: {name}, finalizers: [example.com/attacher]}}, \
         spec: {{attacher: disk, nodeName: a, source: {{persistentVolumeName: pv}}}}}}"
    ));
    object::meta_mut(&mut attachment).uid = "uid-attachment".to_owned();
    state.write(Op::ReportCsi(report(1, &[VOLUME])));
    assert!(obstacle(&state).contains("no VolumeAttachment"));
    state.write(put(attachment));
    assert!(obstacle(&state).contains("has not attached"));
    let mut attached = state.find_typed::<VolumeAttachment>("", &name).unwrap().clone();
    attached.status.get_or_insert_default().attached = true;
    write_status(&mut state, object::from(attached));
    assert_eq!(obstacle(&state), "");

    let mut changed = TestState::new(0);
    *changed = (*state).clone();
    changed.write(put(parse(
        "{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: disk}, spec: {attachRequired: false}}",
    )));
    assert_eq!(
        fetch(&changed, "a", "data").unwrap().attachment_uid,
        "uid-attachment"
    );

    // The lost members may have moved the volume since.
    state.write(put(parse(
        "{apiVersion: v1, kind: Namespace, metadata: {name: kube-system}}",
    )));
    let mut recovered = TestState::new(0);
    *recovered = (*state).clone().recovered();
    assert!(obstacle(&recovered).contains(csi::RESTORE_HOLD_ANNOTATION));
    let mut namespace = object::from(recovered.namespace("kube-system").unwrap().clone());
    object::meta_mut(&mut namespace).annotations.clear();
    recovered.write(put(namespace));
    assert!(obstacle(&recovered).contains("delete the volume's pods on node a"));

    state.write(Op::ReportCsi(report(2, &[])));
    assert!(obstacle(&state).contains("volumesInUse"));
    state.execute_as(
        "admin",
        "delete",
        transaction([delete(Kind::VolumeAttachment, &name)]),
    );
    state.write(Op::ReportCsi(report(3, &[VOLUME])));
    assert!(obstacle(&state).contains("being deleted"));
}

#[test]
fn node_completes_only_the_expansion_that_is_due() {
    let mut state = cluster();
    let update = |state: &TestState, node: &str, bytes: i64, failure: Option<&str>| {
        let report = ExpansionReport {
            volume: Some(pod_volume("data")),
            bytes,
            failure: failure.map(str::to_owned),
        };
        expansion::updated_claim(state, node, &report, &timestamp(0)).map_err(|status| status.code())
    };
    let mark = |state: &mut TestState, step: &str| {
        let mut claim: PersistentVolumeClaim = state.claim("default", "data").unwrap().clone();
        let status = claim.status.as_mut().unwrap();
        status.capacity.insert(
            "storage".to_owned(),
            Quantity {
                text: "1Gi".to_owned(),
            },
        );
        status
            .allocated_resource_statuses
            .insert("storage".to_owned(), step.to_owned());
        write_status(state, object::from(claim));
    };
    mark(&mut state, "ControllerResizeInProgress");
    assert!(fetch(&state, "a", "data").unwrap().is_resizing);
    assert_eq!(update(&state, "a", 2 << 30, None), Ok(None));

    mark(&mut state, "NodeResizePending");
    assert_eq!(update(&state, "b", 2 << 30, None), Err(Code::NotFound));
    assert_eq!(update(&state, "a", 3 << 30, None), Ok(None));
    for (failure, size, due) in [(Some("busy"), "1Gi", 2 << 30), (None, "2Gi", 0)] {
        let claim = update(&state, "a", 2 << 30, failure).unwrap().unwrap();
        let status = claim.status.clone().unwrap();
        assert_eq!(status.capacity["storage"].text, size);
        assert_eq!(status.conditions.first().map(|it| it.message.as_str()), failure);
        write_status(&mut state, object::from(claim));
        assert_eq!(fetch(&state, "a", "data").unwrap().expand_to_bytes, due);
    }
}

#[test]
fn failed_expansion_returns_to_the_resizer_once_the_request_is_lowered() {
    for (allocated, step, is_resizing) in [
        ("2Gi", "NodeResizeInProgress", false),
        ("3Gi", "NodeResizeInfeasible", true),
    ] {
        let mut state = cluster();
        let size = |text: &str| {
            BTreeMap::from([(
                "storage".to_owned(),
                Quantity {
                    text: text.to_owned(),
                },
            )])
        };
        let mut claim = state.claim("default", "data").unwrap().clone();
        let status = claim.status.as_mut().unwrap();
        (status.capacity, status.allocated_resources) = (size("1Gi"), size(allocated));
        status.allocated_resource_statuses = [("storage".to_owned(), "NodeResizePending".to_owned())].into();
        write_status(&mut state, object::from(claim));
        let report = ExpansionReport {
            volume: Some(pod_volume("data")),
            bytes: 2 << 30,
            failure: Some("too large".to_owned()),
        };
        let claim = expansion::updated_claim(&state, "a", &report, &timestamp(0))
            .unwrap()
            .unwrap();
        assert_eq!(
            claim.status.as_ref().unwrap().allocated_resource_statuses["storage"],
            step
        );
        write_status(&mut state, object::from(claim));
        assert_eq!(fetch(&state, "a", "data").unwrap().is_resizing, is_resizing);
    }
}

#[test]
fn every_node_expands_a_shared_volume_unless_the_resizer_objects() {
    let mut claim = PersistentVolumeClaim::default();
    for (mode, applies) in [("ReadWriteOnce", false), ("ReadWriteMany", true)] {
        claim.spec.get_or_insert_default().access_modes = vec![mode.to_owned()];
        assert_eq!(expansion::applies_to_every_node(&claim), applies);
    }
    let key = "volume.kubernetes.io/node-expansion-not-required".to_owned();
    claim.metadata.get_or_insert_default().annotations = [(key, "true".to_owned())].into();
    assert!(!expansion::applies_to_every_node(&claim));
}

#[test]
fn older_agent_is_refused_while_its_node_uses_a_volume_or_a_plugins_device() {
    let (mut state, mut hello) = (cluster(), rpc::v1::Hello::default());
    let pod = object::into::<proto::v1::Pod>(parse(
        "{apiVersion: v1, kind: Pod, metadata: {name: gpu, namespace: default}, spec: {containers: \
         [{name: main, image: main, resources: {limits: {cpu: 1, example.com/gpu: 1}}}]}}",
    ));
    let is_accepted = |state: &TestState, hello: &rpc::v1::Hello| {
        check_downgrade(hello, state.node("a").unwrap(), pod.iter().cloned()).is_ok()
    };
    assert!(!is_accepted(&state, &hello));
    hello.node.get_or_insert_default().capacity =
        [("example.com/gpu".to_owned(), Quantity::default())].into();
    assert!(is_accepted(&state, &hello));
    state.write(Op::ReportCsi(report(1, &[VOLUME])));
    assert!(!is_accepted(&state, &hello));
    hello.schema_level = proto::SCHEMA_LEVEL;
    assert!(is_accepted(&state, &hello));
}

#[test]
fn node_receives_the_update_period_of_its_driver() {
    let (mut state, sent) = (cluster(), report(1, &[]));
    assert!(report::update_periods(&sent, &state).is_empty());
    state.execute(transaction([put(parse(
        "{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: disk}, spec: {nodeAllocatableUpdatePeriodSeconds: 10}}",
    ))]));
    assert_eq!(report::update_periods(&sent, &state)["disk"], 10);
}
