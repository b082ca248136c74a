//! CA rotation: its phases, and its place in snapshots and backups.

use proto::state::v1::ca_step::Step;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::{CaBegin, CaHolder, CaStep, Command};
use state::rotation::{FINISHED, ISSUING, SPREADING};
use state::{State, schema_level};

use crate::support::*;

/// Returns the hash that identifies test CA `number`.
pub(crate) fn ca_id(number: u8) -> String {
    format!("{number:064x}")
}

pub(crate) fn ca_holder(number: u8, member: u64) -> CaHolder {
    let ca = ca_id(number);
    CaHolder { ca, member }
}

pub(crate) fn ca_begin(number: u8, member: u64, before: u8) -> Step {
    Step::Begin(CaBegin {
        ca: ca_id(number),
        member,
        before: ca_id(before),
    })
}

fn step(now: i64, step: Step) -> Command {
    command(now, Body::CaStep(CaStep { step: Some(step) }))
}

/// Returns the phase and the members that have the key.
fn phase_and_holders(state: &State) -> (&str, &[u64]) {
    let rotation = state.ca_rotation().unwrap();
    (&rotation.phase, &rotation.members)
}

#[test]
fn rotation_phases_advance_in_order() {
    let mut state = cluster();
    assert!(state.ca_rotation().is_none());
    for early in [
        Step::Hold(ca_holder(1, 2)),
        Step::Issue(ca_id(1)),
        Step::Finish(ca_id(1)),
    ] {
        assert_eq!(expect_rejection(&state.apply(&step(0, early))).0, "Conflict");
    }
    assert_applied(&state.apply(&step(1000, ca_begin(1, 2, 0))));
    for member in [3, 1, 3] {
        assert_applied(&state.apply(&step(2000, Step::Hold(ca_holder(1, member)))));
    }
    assert_eq!(phase_and_holders(&state), (SPREADING, &[1, 2, 3][..]));
    assert_eq!(
        expect_rejection(&state.apply(&step(0, Step::Finish(ca_id(1))))).0,
        "Conflict"
    );
    for _again in 0..2 {
        assert_applied(&state.apply(&step(3000, Step::Issue(ca_id(1)))));
    }
    assert_applied(&state.apply(&step(4000, Step::Hold(ca_holder(1, 4)))));
    assert_eq!(phase_and_holders(&state), (ISSUING, &[1, 2, 3, 4][..]));
    assert_eq!(state.ca_rotation().unwrap().since, Some(time(3000)));
    // Another rotation now would need two old CAs to be trusted.
    assert_eq!(
        expect_rejection(&state.apply(&step(0, ca_begin(2, 1, 1)))).0,
        "Conflict"
    );
    for _again in 0..2 {
        assert_applied(&state.apply(&step(5000, Step::Finish(ca_id(1)))));
    }
    assert_eq!(phase_and_holders(&state), (FINISHED, &[][..]));
    assert_eq!(
        expect_rejection(&state.apply(&step(0, ca_begin(1, 1, 0)))).0,
        "AlreadyExists"
    );
    // A request that names the previous CA as the current one is rejected.
    assert_eq!(
        expect_rejection(&state.apply(&step(0, ca_begin(2, 1, 0)))).0,
        "Conflict"
    );
    assert_applied(&state.apply(&step(6000, ca_begin(2, 1, 1))));
    assert_eq!(phase_and_holders(&state), (SPREADING, &[1][..]));
}

#[test]
fn spreading_rotation_can_be_replaced() {
    let mut state = cluster();
    assert_applied(&state.apply(&step(0, ca_begin(1, 1, 0))));
    assert_applied(&state.apply(&step(0, ca_begin(2, 3, 0))));
    assert_eq!(phase_and_holders(&state), (SPREADING, &[3][..]));
    for late in [Step::Hold(ca_holder(1, 2)), Step::Issue(ca_id(1))] {
        assert_eq!(expect_rejection(&state.apply(&step(0, late))).0, "Conflict");
    }
    for ca in ["", "ca", &"g".repeat(64)] {
        let named = Step::Begin(CaBegin {
            ca: ca.to_owned(),
            member: 1,
            before: ca_id(0),
        });
        assert_eq!(expect_rejection(&state.apply(&step(0, named))).0, "Invalid");
    }
}

#[test]
fn rejoin_updates_the_certificate_issuer() {
    let by = |issuer: &str| {
        let mut joins = join(0, "n1");
        let Some(Body::NodeJoin(joining)) = &mut joins.kind else {
            unreachable!("it is one");
        };
        let status = joining.node.as_mut().unwrap().status.get_or_insert_default();
        let info = status.node_info.get_or_insert_default();
        info.certificate_issuer = issuer.to_owned();
        joins
    };
    let mut state = cluster();
    for issuer in ["old", "new"] {
        assert_eq!(schema_level::for_command(&by(issuer)), 6);
        assert_applied(&state.apply(&by(issuer)));
        let node = state.nodes().next().unwrap().status.clone().unwrap();
        assert_eq!(node.node_info.unwrap().certificate_issuer, issuer);
    }
}

#[test]
fn rotation_needs_level_6_and_is_in_snapshots_but_not_backups() {
    let begin = step(0, ca_begin(1, 1, 0));
    assert_eq!(schema_level::for_command(&begin), 6);
    let mut state = cluster();
    assert_applied(&state.apply(&begin));
    let copy = State::decode(state.encode()).unwrap();
    assert_eq!(copy.ca_rotation(), state.ca_rotation());
    assert!(state.for_backup().ca_rotation().is_none());
}
