//! Schema levels of commands, agents and the state.

use model::object::from;
use proto::Feature;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::{Bind, ClusterSettings, NodeStatusUpdate, RaiseLevel, StatusBatch};
use proto::v1::{NodeStatus, NodeSystemInfo, Pod, PodSpec};
use state::{SCHEMA_LEVEL, SCHEMA_LEVEL_MIN, State, schema_level};

use crate::support::*;

/// Builds a pod that requests a token, which needs level 4.
fn with_token(name: &str) -> Pod {
    Pod {
        spec: Some(PodSpec {
            automount_service_account_token: Some(true),
            ..pod_spec("web:1", &[])
        }),
        ..pod(name)
    }
}

fn agent_of_level(name: &str, level: u32) -> proto::state::v1::Command {
    let info = NodeSystemInfo {
        schema_level: level,
        ..Default::default()
    };
    let update = NodeStatusUpdate {
        name: name.to_owned(),
        status: Some(NodeStatus {
            node_info: Some(info),
            ..Default::default()
        }),
    };
    let batch = StatusBatch {
        nodes: vec![update],
        ..Default::default()
    };
    command(1, Body::Status(batch))
}

#[test]
fn command_level_follows_its_fields() {
    let plain = transaction(0, vec![put(from(pod("a"))), put(config_map("b", "c"))]);
    assert_eq!(schema_level::for_command(&plain), SCHEMA_LEVEL_MIN);
    let newer = transaction(0, vec![put(config_map("b", "c")), put(from(with_token("a")))]);
    assert_eq!(schema_level::for_command(&newer), 4);
    assert_eq!(
        schema_level::for_command(&agent_of_level("n1", 0)),
        SCHEMA_LEVEL_MIN
    );
    assert_eq!(
        schema_level::for_command(&agent_of_level("n1", SCHEMA_LEVEL_MIN)),
        4
    );
    assert_eq!(
        schema_level::for_command(&command(0, Body::Settings(settings()))),
        SCHEMA_LEVEL_MIN
    );
    let longer = ClusterSettings {
        lease_ms: 60_000,
        ..settings()
    };
    assert_eq!(schema_level::for_command(&command(0, Body::Settings(longer))), 6);
    let raise = command(0, Body::RaiseLevel(RaiseLevel { level: 7 }));
    assert_eq!(schema_level::for_command(&raise), 7);
}

#[test]
fn level_survives_snapshots_and_never_falls() {
    let mut state = cluster();
    assert_eq!(state.level(), SCHEMA_LEVEL_MIN);
    raise_level(&mut state, SCHEMA_LEVEL);
    raise_level(&mut state, SCHEMA_LEVEL_MIN);
    assert_eq!(state.level(), SCHEMA_LEVEL);
    let again = State::decode(state.encode()).unwrap();
    assert_eq!(again.level(), SCHEMA_LEVEL);
}

#[test]
fn pod_needs_an_agent_of_its_level() {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    for name in ["n1", "n2"] {
        assert_applied(&state.apply(&join(0, name)));
        make_ready(&mut state, name);
    }
    run(
        &mut state,
        1,
        vec![put(from(with_token("a"))), put(from(pod("b")))],
    );
    let place = |state: &mut State| {
        let (commands, unplaced) = full_schedule(state, 2);
        for command in commands {
            assert_applied(&state.apply(&command));
        }
        unplaced
    };
    assert_eq!(
        place(&mut state),
        ["0 of 2 nodes fit: 2 with an agent too old for the pod's spec"]
    );
    assert_ne!(get_pod(&state, "b").spec.unwrap().node_name, "");
    // A binding that was decided on an older state is rejected.
    let bind = Bind {
        pod: Some(key("Pod", "a")),
        uid: uid("a"),
        node: "n1".to_owned(),
    };
    let late = transaction(2, vec![proto::state::v1::operation::Operation::Bind(bind)]);
    assert_eq!(expect_rejection(&state.apply(&late)).0, "Conflict");
    assert_applied(&state.apply(&agent_of_level("n2", SCHEMA_LEVEL)));
    assert_eq!(place(&mut state), [""; 0]);
    assert_eq!(get_pod(&state, "a").spec.unwrap().node_name, "n2");
    assert_eq!(
        [state.level_needed_on("n1"), state.level_needed_on("n2")],
        [SCHEMA_LEVEL_MIN, 4]
    );
}

#[test]
fn late_binding_is_rejected_if_the_node_is_full() {
    let mut state = cluster();
    assert_applied(&state.apply(&join(0, "n1")));
    assert_applied(&state.apply(&node_status(0, "n1", &[("cpu", "1"), ("memory", "1Gi")])));
    make_ready(&mut state, "n1");
    let asking = |name: &str| Pod {
        spec: Some(pod_spec("web:1", &[("cpu", "600m")])),
        ..pod(name)
    };
    run(
        &mut state,
        1,
        ["a", "b", "c"].map(|name| put(from(asking(name)))).to_vec(),
    );
    let bind = |name: &str| {
        let bind = Bind {
            pod: Some(key("Pod", name)),
            uid: uid(name),
            node: "n1".to_owned(),
        };
        transaction(2, vec![proto::state::v1::operation::Operation::Bind(bind)])
    };
    assert_applied(&state.apply(&bind("a")));
    // Below the level of the fit check, apply does not check capacity.
    assert_applied(&state.apply(&bind("b")));
    raise_level(&mut state, SCHEMA_LEVEL);
    let (reason, message) = expect_rejection(&state.apply(&bind("c")));
    assert_eq!(reason, "Conflict");
    assert!(message.contains("lack cpu (need 600m"), "{message}");
}

#[test]
fn object_needs_the_highest_level_of_its_features() {
    let mut service = model::object::with_key(model::Kind::Service, "default", "kubernetes");
    assert_eq!(
        schema_level::for_object(&service),
        Feature::ApiAccessObjects.level()
    );
    let annotations = &mut model::object::meta_mut(&mut service).annotations;
    annotations.insert("bulkhead.io/address-pool".to_owned(), "lan".to_owned());
    assert_eq!(schema_level::for_object(&service), Feature::AddressPools.level());
}
