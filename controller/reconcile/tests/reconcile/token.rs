//! Join tokens.

use proto::state::v1::command::Kind as Body;
use proto::state::v1::token_change::Change;
use proto::state::v1::{Command, NodeJoin, Revocation, Token, TokenChange, UseToken};
use proto::v1::{Node, ObjectMeta};
use state::{SCHEMA_LEVEL, State, level};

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

fn usage(now: i64, id: &str, role: &str, name: &str) -> Command {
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
fn a_token_is_for_one_role_one_name_and_one_use() {
    let mut state = cluster();
    applied(&state.apply(&change(0, Change::Create(token("t")))));
    assert_eq!(
        refused(&state.apply(&change(0, Change::Create(token("t"))))).0,
        "AlreadyExists"
    );
    assert_eq!(refused(&state.apply(&usage(1, "x", "node", "n1"))).0, "NotFound");
    assert_eq!(
        refused(&state.apply(&usage(1, "t", "member", "n1"))).0,
        "Forbidden"
    );
    assert_eq!(refused(&state.apply(&usage(1, "t", "node", "n2"))).0, "Forbidden");
    applied(&state.apply(&usage(1, "t", "node", "n1")));
    assert_eq!(
        refused(&state.apply(&usage(2, "t", "node", "n1"))),
        ("Forbidden".to_owned(), "the token has been used".to_owned())
    );
}

#[test]
fn an_expired_or_revoked_token_opens_nothing() {
    let mut state = cluster();
    applied(&state.apply(&change(0, Change::Create(token("t")))));
    assert_eq!(
        refused(&state.apply(&usage(60_000, "t", "node", "n1"))).0,
        "Expired"
    );
    applied(&state.apply(&change(1, Change::Revoke("t".to_owned()))));
    assert_eq!(refused(&state.apply(&usage(2, "t", "node", "n1"))).0, "NotFound");
    assert_eq!(
        refused(&state.apply(&change(3, Change::Revoke("t".to_owned())))).0,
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
            refused(&state.apply(&change(0, Change::Create(token)))).0,
            "Invalid"
        );
    }
}

/// Builds the command with which a machine uses a token and joins as this node.
fn joining(id: &str, name: &str, machine: u8) -> Command {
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
    raise(&mut state, SCHEMA_LEVEL);
    for id in ids {
        let token = Token {
            name: String::new(),
            ..token(id)
        };
        applied(&state.apply(&change(0, Change::Create(token))));
    }
    state
}

#[test]
fn the_machine_that_used_a_token_may_use_it_again_and_nobody_else() {
    let mut state = with_tokens(&["t", "u"]);
    assert_eq!(level::of(&joining("t", "n1", 1)), 7);
    applied(&state.apply(&joining("t", "n1", 1)));
    assert_eq!(state.token("t").unwrap().uses_left, 0);
    // A retry after a lost reply.
    applied(&state.apply(&joining("t", "n1", 1)));
    assert_eq!(state.nodes().count(), 1);
    for (name, machine) in [("n1", 2), ("n2", 1)] {
        let (reason, message) = refused(&state.apply(&joining("t", name, machine)));
        assert_eq!(
            (reason.as_str(), message.as_str()),
            ("Forbidden", "the token has been used")
        );
    }
    // A join that is rejected for its name does not use up the token.
    assert_eq!(refused(&state.apply(&joining("u", "n1", 2))).0, "AlreadyExists");
    applied(&state.apply(&joining("u", "n2", 2)));
}

#[test]
fn whose_name_is_gone_or_revoked_or_anothers_needs_another_token() {
    let used = |state: &mut State| {
        assert_eq!(
            refused(&state.apply(&joining("t", "n1", 1))).1,
            "the token has been used"
        );
    };
    let joined = || {
        let mut state = with_tokens(&["t"]);
        applied(&state.apply(&joining("t", "n1", 1)));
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
    applied(&revoked.apply(&command(2, Body::Revocation(revocation))));
    used(&mut revoked);

    let mut taken_over = joined();
    applied(&taken_over.apply(&change(1, Change::Create(token("made-out")))));
    applied(&taken_over.apply(&joining("made-out", "n1", 2)));
    used(&mut taken_over);
    applied(&taken_over.apply(&joining("made-out", "n1", 2)));
}
