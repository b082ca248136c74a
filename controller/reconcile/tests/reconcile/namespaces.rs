//! The system namespaces.

use model::Kind;
use model::object::{from, meta};
use proto::state::v1::command::Kind as Body;
use state::{SCHEMA_LEVEL, State};

use crate::support::*;

const ALL: [&str; 4] = ["default", "kube-node-lease", "kube-public", "kube-system"];

fn names(state: &State) -> Vec<String> {
    let namespaces = state.list(Kind::Namespace, None, None);
    namespaces.map(|object| meta(&object).name.clone()).collect()
}

#[test]
fn system_namespaces_are_created_at_init_or_upgrade() {
    let mut new = State::new();
    raise_level(&mut new, SCHEMA_LEVEL);
    assert_applied(&new.apply(&command(0, Body::Settings(settings()))));
    assert_eq!(names(&new), ALL);

    let mut upgraded = cluster();
    reconcile_until_idle(&mut upgraded);
    assert_eq!(
        names(&upgraded),
        ["default"],
        "older levels have no other system namespaces"
    );
    // A namespace that a user created is kept.
    run(&mut upgraded, 1, vec![put(namespace("kube-public"))]);
    raise_level(&mut upgraded, SCHEMA_LEVEL);
    reconcile_until_idle(&mut upgraded);
    assert_eq!(names(&upgraded), ALL);
    assert_eq!(
        meta(&get(&upgraded, "Namespace", "kube-public")).uid,
        uid("kube-public")
    );
    for name in ALL {
        let account = model::object::make_key(Kind::ServiceAccount, name, "default");
        assert!(upgraded.contains(&account), "{name}");
        let labels = meta(&get(&upgraded, "Namespace", name)).labels.clone();
        assert_eq!(labels["kubernetes.io/metadata.name"], name, "selectors find it");
    }
    assert!(
        upgraded.restore_obstacle().is_none(),
        "a backup can be restored into it"
    );
}

#[test]
fn system_namespaces_are_protected_or_recreated() {
    let mut state = cluster();
    run(&mut state, 1, vec![put(namespace("kube-system"))]);
    let mut within = pod("a");
    within.metadata.as_mut().unwrap().namespace = "kube-system".to_owned();
    run(&mut state, 1, vec![put(from(within))]);
    // The deletion begins at a level at which the namespace is not yet protected.
    run(&mut state, 2, vec![delete("Namespace", "kube-system")]);
    raise_level(&mut state, SCHEMA_LEVEL);
    reconcile_until_idle(&mut state);
    assert_eq!(names(&state), ALL);
    let again = get(&state, "Namespace", "kube-system");
    assert!(meta(&again).deletion_timestamp.is_none() && meta(&again).uid != uid("kube-system"));

    for name in ["default", "kube-system", "kube-public"] {
        let (reason, message) =
            expect_rejection(&state.apply(&transaction(3, vec![delete("Namespace", name)])));
        assert_eq!(reason, "Forbidden");
        assert_eq!(message, format!("the namespace {name} cannot be deleted"));
    }
    run(&mut state, 4, vec![delete("Namespace", "kube-node-lease")]);
    reconcile_until_idle(&mut state);
    assert_eq!(names(&state), ALL);
    assert!(
        meta(&get(&state, "Namespace", "kube-node-lease"))
            .deletion_timestamp
            .is_none()
    );
}
