//! Changes of the node lease in the replicated state.

use proto::state::v1::command::Kind as Body;
use state::{SCHEMA_LEVEL, State, schema_level};

use crate::restore::restored_into;
use crate::support::*;

fn cluster_after(leases: &[u32]) -> State {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    for lease_ms in leases {
        assert_applied(&state.apply(&command(0, Body::SetLease(*lease_ms))));
    }
    state
}

fn current_and_longest(state: &State) -> (u32, u32) {
    (state.lease_ms(), state.longest_lease_ms())
}

#[test]
fn longest_lease_survives_further_changes_snapshots_and_a_recovery() {
    let state = cluster_after(&[60_000, 20_000, 3000, 9000]);
    let decoded = State::decode(state.encode()).unwrap();
    assert_eq!(current_and_longest(&decoded.recovered()), (9000, 60_000));
}

#[test]
fn previous_lease_is_forgotten_only_if_no_change_has_followed() {
    // The repeated value is not a change.
    let mut state = cluster_after(&[3000, 6000, 3000, 3000]);
    let late = state.apply(&command(0, Body::ForgetPreviousLease(1)));
    assert_eq!(expect_rejection(&late).0, "Conflict");
    assert_eq!(current_and_longest(&state), (3000, 6000));
    assert_applied(&state.apply(&command(0, Body::ForgetPreviousLease(3))));
    assert_eq!(current_and_longest(&state), (3000, 3000));
}

#[test]
fn restore_keeps_the_leases_that_the_new_cluster_has_granted() {
    let restored = restored_into(cluster_after(&[60_000, 9000]), &cluster_after(&[3000]));
    assert_eq!(current_and_longest(&restored), (9000, 60_000));
}

#[test]
fn lease_change_needs_a_valid_length_and_schema_level_21() {
    for lease_ms in [0, 2999, 180_001] {
        let outcome = cluster_after(&[]).apply(&command(0, Body::SetLease(lease_ms)));
        assert_eq!(expect_rejection(&outcome).0, "Invalid");
    }
    for body in [Body::SetLease(3000), Body::ForgetPreviousLease(1)] {
        assert_eq!(schema_level::for_command(&command(0, body)), 21);
    }
}
