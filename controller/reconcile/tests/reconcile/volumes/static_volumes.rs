//! PersistentVolumes that an administrator has created.

use super::*;

fn static_volume(name: &str, class: &str, size: &str, source: VolumeSource) -> PersistentVolume {
    let size = Quantity {
        text: size.to_owned(),
    };
    PersistentVolume {
        metadata: Some(proto::v1::ObjectMeta {
            namespace: String::new(),
            uid: uid(&format!("volume-{name}")),
            ..meta(name)
        }),
        spec: Some(PersistentVolumeSpec {
            capacity: [("storage".to_owned(), size)].into(),
            access_modes: vec!["ReadWriteOnce".to_owned()],
            storage_class_name: class.to_owned(),
            source: Some(source),
            persistent_volume_reclaim_policy: "Delete".to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

#[test]
fn claim_binds_the_smallest_static_volume_and_keeps_its_data() {
    let mut state = cluster_with_nodes(&["n1", "n2"]);
    let host = || {
        VolumeSource::HostPath(HostPathVolumeSource {
            path: "/srv".to_owned(),
            ..Default::default()
        })
    };
    let mut wanted = claim("db", "5Gi");
    wanted.spec.as_mut().unwrap().storage_class_name = Some("manual".to_owned());
    run(&mut state, 1, vec![put(from(wanted))]);
    reconcile_until_idle(&mut state);
    let volumes_of = |name, class, size| put(from(static_volume(name, class, size, host())));
    run(
        &mut state,
        2,
        vec![
            volumes_of("large", "manual", "50Gi"),
            volumes_of("small", "manual", "1Gi"),
            volumes_of("other", "", "5Gi"),
            volumes_of("fits", "manual", "10Gi"),
        ],
    );
    // The claim is bound without a pod, because no node has to be chosen.
    reconcile_until_idle(&mut state);
    let bound: PersistentVolumeClaim = object::into(get(&state, "PersistentVolumeClaim", "db")).unwrap();
    assert_eq!(bound.spec.unwrap().volume_name, "fits");
    assert_eq!(bound.status.unwrap().capacity["storage"].text, "10Gi");
    run(&mut state, 3, vec![put(from(pod_with_claims("a", &["db"])))]);
    assert_eq!(schedule_all(&mut state), [""; 0]);
    let result = state.resolve_volumes(get_pod(&state, "a")).spec.unwrap();
    assert!(matches!(&result.volumes[0].source, Some(Source::HostPath(host)) if host.path == "/srv"));
    run(
        &mut state,
        4,
        vec![delete("Pod", "a"), delete("PersistentVolumeClaim", "db")],
    );
    let node = node_of(&state, "a");
    assert_applied(&state.apply(&report_cleaned_up(5, "a", &node)));
    reconcile_until_idle(&mut state);
    let phases: Vec<_> = volumes(&state)
        .iter()
        .map(|one| phase(one).0.to_owned())
        .collect();
    assert_eq!(phases, ["Released", "Available", "Available", "Available"]);
    assert_eq!(removals(&state), 0);
}

#[test]
fn pods_follow_static_local_volumes() {
    let mut state = cluster_with_nodes(&["n1", "n2", "n3"]);
    let local = |name: &str, node: &str| {
        let path = "/mnt/disk".to_owned();
        let mut volume = static_volume(
            name,
            "disks",
            "10Gi",
            VolumeSource::Local(LocalVolumeSource { path, fs_type: None }),
        );
        let is_there = NodeSelectorRequirement {
            key: "kubernetes.io/hostname".to_owned(),
            operator: "In".to_owned(),
            values: vec![node.to_owned()],
        };
        let term = NodeSelectorTerm {
            match_expressions: vec![is_there],
            ..NodeSelectorTerm::default()
        };
        volume.spec.as_mut().unwrap().node_affinity = Some(VolumeNodeAffinity {
            required: Some(NodeSelector {
                node_selector_terms: vec![term],
            }),
        });
        put(from(volume))
    };
    let disks = storage_class("disks", |class| {
        "kubernetes.io/no-provisioner".clone_into(&mut class.provisioner);
    });
    run(
        &mut state,
        1,
        vec![put(disks), local("v2", "n2"), local("v3", "n3")],
    );
    let mut result = Vec::new();
    for name in ["a", "b", "c"] {
        let mut wanted = claim(name, "1Gi");
        wanted.spec.as_mut().unwrap().storage_class_name = Some("disks".to_owned());
        run(
            &mut state,
            2,
            vec![put(from(wanted)), put(from(pod_with_claims(name, &[name])))],
        );
        result = schedule_all(&mut state);
    }
    assert!(
        result[0].contains("no free PersistentVolume of the class disks"),
        "{result:?}"
    );
    let mut there = ["a", "b", "c"].map(|name| node_of(&state, name));
    there.sort();
    assert_eq!(there, ["", "n2", "n3"]);
}
