//! Replays the fuzzer corpora, so that every finding of `tests/fuzz` remains a regression test.

#[path = "../../../../../tests/fuzz/checks/runtime.rs"]
mod runtime_checks;

use testkit::corpus::replay;

use crate::support::filter;

#[test]
fn config_corpus_round_trips() {
    replay("config", runtime_checks::config);
}

#[test]
fn seccomp_corpus_compiles_to_matching_filters() {
    replay("seccomp", runtime_checks::seccomp);
}

#[test]
fn mount_option_corpus_parses_consistently() {
    replay("options", runtime_checks::options);
}

#[test]
fn state_corpus_round_trips() {
    replay("state", runtime_checks::state);
}

#[test]
#[should_panic(expected = "part of the repository")]
fn a_corpus_that_is_missing_fails() {
    replay("nothing", |_| {});
}

#[test]
#[should_panic(expected = "inputs of")]
fn a_corpus_that_is_empty_fails() {
    let empty = tempfile::tempdir().unwrap();
    replay(empty.path().to_str().unwrap(), |_| {});
}
