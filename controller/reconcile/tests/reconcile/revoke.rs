//! Certificate revocations.

use proto::Feature;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::{Command, RaiseLevel, Revocation};
use state::State;

use crate::support::*;

fn revoke(now: i64, identity: &str, until: i64, expires: i64) -> Command {
    let revocation = Revocation {
        identity: identity.to_owned(),
        issued_until: Some(time(until)),
        expires: Some(time(expires)),
    };
    command(now, Body::Revocation(revocation))
}

fn revoked_identities(state: &State) -> Vec<(&str, i64)> {
    let all = state.revocations().values();
    all.map(|one| (one.identity.as_str(), one.issued_until.unwrap().seconds))
        .collect()
}

#[test]
fn later_revocation_wins() {
    let mut state = cluster();
    assert_applied(&state.apply(&revoke(0, "ann", 5_000, 90_000)));
    assert_applied(&state.apply(&revoke(0, "system:node:n1", 5_000, 60_000)));
    assert_applied(&state.apply(&revoke(0, "ann", 3_000, 95_000)));
    assert_eq!(revoked_identities(&state), [("ann", 5), ("system:node:n1", 5)]);
    assert_applied(&state.apply(&revoke(60_000, "ann", 60_000, 150_000)));
    assert_eq!(revoked_identities(&state), [("ann", 60), ("system:node:n1", 5)]);
    assert_eq!(
        expect_rejection(&state.apply(&revoke(0, "", 5_000, 90_000))).0,
        "Invalid"
    );
    let endless = Revocation {
        expires: None,
        identity: "bob".to_owned(),
        issued_until: Some(time(1)),
    };
    assert_eq!(
        expect_rejection(&state.apply(&command(0, Body::Revocation(endless)))).0,
        "Invalid"
    );
}

#[test]
fn revocations_are_bounded_and_part_of_a_snapshot() {
    let mut state = cluster();
    for number in 0..10_000 {
        assert_applied(&state.apply(&revoke(0, &format!("user{number}"), 5_000, 90_000)));
    }
    assert_eq!(
        expect_rejection(&state.apply(&revoke(0, "ann", 5_000, 90_000))).0,
        "Forbidden"
    );
    assert_applied(&state.apply(&revoke(0, "user7", 6_000, 90_000)));
    let copy = State::decode(state.encode()).unwrap();
    assert_eq!(copy.revocations(), state.revocations());
    // Expired revocations are dropped at the limit.
    assert_applied(&state.apply(&revoke(90_000, "ann", 90_000, 180_000)));
    assert_eq!(revoked_identities(&state), [("ann", 90)]);
}

#[test]
fn a_nodes_revocation_is_kept_for_the_longest_renewal_window() {
    const YEAR_MS: i64 = 365 * 24 * 60 * 60 * 1000;
    let mut state = cluster();
    let level = Feature::ExpiredCertificates.level();
    assert_applied(&state.apply(&command(0, Body::RaiseLevel(RaiseLevel { level }))));
    assert_applied(&state.apply(&revoke(0, "system:node:n1", 5_000, 90_000)));
    for (now, is_kept) in [(YEAR_MS, true), (YEAR_MS + 5_000, false)] {
        while state.revocations().len() < 10_000 {
            let user = format!("user{}", state.revocations().len());
            assert_applied(&state.apply(&revoke(0, &user, 5_000, 90_000)));
        }
        assert_applied(&state.apply(&revoke(now, &format!("ann{now}"), now, now + 1)));
        assert_eq!(state.revocations().contains_key("system:node:n1"), is_kept);
    }
}
