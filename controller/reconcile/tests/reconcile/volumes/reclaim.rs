//! A reclaim policy that changes after the volume was provisioned.

use super::*;

fn edit_volume(state: &mut State, change: impl FnOnce(&mut PersistentVolumeSpec)) {
    let mut volume = volumes(state).remove(0);
    change(volume.spec.as_mut().unwrap());
    run(state, 4, vec![put(from(volume))]);
    reconcile_until_idle(state);
}

fn set_policy(state: &mut State, policy: &str) {
    edit_volume(state, |spec| {
        policy.clone_into(&mut spec.persistent_volume_reclaim_policy)
    });
}

fn cluster_with_released_volume(level: u32) -> State {
    let mut state = cluster();
    raise_level(&mut state, level);
    assert_applied(&state.apply(&join(0, "n1")));
    assert_applied(&state.apply(&node_report(0, "n1", |_| {})));
    make_ready(&mut state, "n1");
    reconcile_until_idle(&mut state);
    run(
        &mut state,
        1,
        vec![
            put(from(claim("db", "1Gi"))),
            put(from(pod_with_claims("a", &["db"]))),
        ],
    );
    schedule_all(&mut state);
    for policy in ["Retain", "Delete", "Retain"] {
        set_policy(&mut state, policy);
        assert_volume(&state, "Bound", false);
    }
    run(
        &mut state,
        4,
        vec![delete("Pod", "a"), delete("PersistentVolumeClaim", "db")],
    );
    assert_applied(&state.apply(&report_cleaned_up(4, "a", "n1")));
    reconcile_until_idle(&mut state);
    assert_volume(&state, "Released", false);
    state
}

#[track_caller]
fn assert_volume(state: &State, wanted: &str, is_deleted: bool) {
    assert_eq!(phase(&volumes(state)[0]), (wanted, is_deleted));
    assert_eq!(removals(state), usize::from(is_deleted));
}

#[test]
fn released_volume_is_deleted_when_its_policy_changes() {
    let mut state = cluster_with_released_volume(SCHEMA_LEVEL);
    set_policy(&mut state, "Delete");
    assert_volume(&state, "Released", true);
}

#[test]
fn volume_that_is_offered_to_another_claim_keeps_its_data() {
    for (is_reserved, wanted) in [(false, "Available"), (true, "Released")] {
        let mut state = cluster_with_released_volume(SCHEMA_LEVEL);
        let next = claim("next", "1Gi");
        let meta = next.metadata.clone().unwrap();
        run(&mut state, 4, vec![put(from(next))]);
        let mut volume = volumes(&state).remove(0);
        let spec = volume.spec.as_mut().unwrap();
        "Delete".clone_into(&mut spec.persistent_volume_reclaim_policy);
        let mut owner = spec.claim_ref.take().unwrap();
        (owner.name, owner.uid) = (meta.name, meta.uid);
        spec.claim_ref = is_reserved.then_some(owner);
        run(&mut state, 4, vec![put(from(volume))]);
        assert_volume(&state, wanted, false);
    }
}

#[test]
fn upgrade_deletes_no_released_volume() {
    let mut state = cluster_with_released_volume(20);
    set_policy(&mut state, "Delete");
    raise_level(&mut state, SCHEMA_LEVEL);
    edit_volume(&mut state, |spec| {
        spec.access_modes.push("ReadOnlyMany".to_owned())
    });
    assert_volume(&state, "Released", false);
}
