//! Join tokens.

use proto::state::v1::command::Kind as Body;
use proto::state::v1::token_change::Change;
use proto::state::v1::{Command, NodeJoin, Revocation, Token, TokenChange, UseToken};
use proto::v1::{Node, ObjectMeta};
use state::{SCHEMA_LEVEL, State, schema_level};

use crate::support::*;

fn change(now: i64, change: Change) -> Command {
    command(now, Body::Token(TokenChange { change: Some(change) }))
}

fn token(id: &str) -> Token {
    Token {
        id: id.to_owned(),
        secret_hash: vec![1; 32],
        role: "node".to_owned(),
        name: "n1".to_owned(),
        expires: Some(time(60_000)),
        uses_left: 1,
        created: Some(time(0)),
        users: Vec::new(),
    }
}

fn use_token(now: i64, id: &str, role: &str, name: &str) -> Command {
    change(
        now,
        Change::Use(UseToken {
            id: id.to_owned(),
            role: role.to_owned(),
            name: name.to_owned(),
            ..Default::default()
        }),
    )
}

#[test]
fn token_is_limited_to_its_role_name_and_uses() {
    let mut state = cluster();
    assert_applied(&state.apply(&change(0, Change::Create(token("t")))));
    assert_eq!(
        expect_rejection(&state.apply(&change(0, Change::Create(token("t"))))).0,
        "AlreadyExists"
    );
    assert_eq!(
        expect_rejection(&state.apply(&use_token(1, "x", "node", "n1"))).0,
        "NotFound"
    );
    assert_eq!(
        expect_rejection(&state.apply(&use_token(1, "t", "member", "n1"))).0,
        "Forbidden"
    );
    assert_eq!(
        expect_rejection(&state.apply(&use_token(1, "t", "node", "n2"))).0,
        "Forbidden"
    );
    assert_applied(&state.apply(&use_token(1, "t", "node", "n1")));
    assert_eq!(
        expect_rejection(&state.apply(&use_token(2, "t", "node", "n1"))),
        ("Forbidden".to_owned(), "the token has been used".to_owned())
    );
}

#[test]
fn expired_or_revoked_token_is_rejected() {
    let mut state = cluster();
    assert_applied(&state.apply(&change(0, Change::Create(token("t")))));
    assert_eq!(
        expect_rejection(&state.apply(&use_token(60_000, "t", "node", "n1"))).0,
        "Expired"
    );
    assert_applied(&state.apply(&change(1, Change::Revoke("t".to_owned()))));
    assert_eq!(
        expect_rejection(&state.apply(&use_token(2, "t", "node", "n1"))).0,
        "NotFound"
    );
    assert_eq!(
        expect_rejection(&state.apply(&change(3, Change::Revoke("t".to_owned())))).0,
        "NotFound"
    );
}

#[test]
fn a_token_without_a_hash_or_role_is_refused() {
    let mut state = cluster();
    let hashless = Token {
        secret_hash: Vec::new(),
        ..token("t")
    };
    let roleless = Token {
        role: "admin".to_owned(),
        ..token("t")
    };
    for token in [hashless, roleless] {
        assert_eq!(
            expect_rejection(&state.apply(&change(0, Change::Create(token)))).0,
            "Invalid"
        );
    }
}

/// Builds the command with which a machine uses a token and joins as this node.
fn join_with_token(id: &str, name: &str, machine: u8) -> Command {
    let metadata = ObjectMeta {
        name: name.to_owned(),
        uid: format!("uid-{name}-{machine}"),
        ..Default::default()
    };
    let node = Node {
        metadata: Some(metadata),
        ..Default::default()
    };
    change(
        1,
        Change::Use(UseToken {
            id: id.to_owned(),
            role: "node".to_owned(),
            name: name.to_owned(),
            machine: vec![machine; 32],
            join: Some(NodeJoin { node: Some(node) }),
            revocation: None,
        }),
    )
}

/// Creates a cluster with single-use tokens for any name.
fn with_tokens(ids: &[&str]) -> State {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    for id in ids {
        let token = Token {
            name: String::new(),
            ..token(id)
        };
        assert_applied(&state.apply(&change(0, Change::Create(token))));
    }
    state
}

#[test]
fn only_the_same_machine_can_reuse_a_token() {
    let mut state = with_tokens(&["t", "u"]);
    assert_eq!(schema_level::for_command(&join_with_token("t", "n1", 1)), 7);
    assert_applied(&state.apply(&join_with_token("t", "n1", 1)));
    assert_eq!(state.token("t").unwrap().uses_left, 0);
    // A retry after a lost reply.
    assert_applied(&state.apply(&join_with_token("t", "n1", 1)));
    assert_eq!(state.nodes().count(), 1);
    for (name, machine) in [("n1", 2), ("n2", 1)] {
        let (reason, message) = expect_rejection(&state.apply(&join_with_token("t", name, machine)));
        assert_eq!(
            (reason.as_str(), message.as_str()),
            ("Forbidden", "the token has been used")
        );
    }
    // A join that is rejected for its name does not use up the token.
    assert_eq!(
        expect_rejection(&state.apply(&join_with_token("u", "n1", 2))).0,
        "AlreadyExists"
    );
    assert_applied(&state.apply(&join_with_token("u", "n2", 2)));
}

#[test]
fn deletion_revocation_or_takeover_prevents_token_reuse() {
    let used = |state: &mut State| {
        assert_eq!(
            expect_rejection(&state.apply(&join_with_token("t", "n1", 1))).1,
            "the token has been used"
        );
    };
    let joined = || {
        let mut state = with_tokens(&["t"]);
        assert_applied(&state.apply(&join_with_token("t", "n1", 1)));
        state
    };
    let mut deleted = joined();
    run(&mut deleted, 2, vec![delete("Node", "n1")]);
    used(&mut deleted);

    let mut revoked = joined();
    let revocation = Revocation {
        identity: "system:node:n1".to_owned(),
        issued_until: Some(time(2_000)),
        expires: Some(time(9_000)),
    };
    assert_applied(&revoked.apply(&command(2, Body::Revocation(revocation))));
    used(&mut revoked);

    let mut taken_over = joined();
    assert_applied(&taken_over.apply(&change(1, Change::Create(token("made-out")))));
    assert_applied(&taken_over.apply(&join_with_token("made-out", "n1", 2)));
    used(&mut taken_over);
    assert_applied(&taken_over.apply(&join_with_token("made-out", "n1", 2)));
}
