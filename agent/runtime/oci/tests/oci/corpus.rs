//! Replays the fuzzer corpora, so that every finding of `tests/fuzz` remains a regression test.

#[path = "../../../../../tests/fuzz/checks/replay.rs"]
mod replay;
#[path = "../../../../../tests/fuzz/checks/runtime.rs"]
mod runtime_checks;

use replay::replay;

use crate::support::filter;

const CORPORA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/fuzz/corpus");

#[test]
fn config_corpus_round_trips() {
    replay(CORPORA, "config", runtime_checks::config);
}

#[test]
fn seccomp_corpus_compiles_to_matching_filters() {
    replay(CORPORA, "seccomp", runtime_checks::seccomp);
}

#[test]
fn mount_option_corpus_parses_consistently() {
    replay(CORPORA, "options", runtime_checks::options);
}

#[test]
fn state_corpus_round_trips() {
    replay(CORPORA, "state", runtime_checks::state);
}

#[test]
#[should_panic(expected = "part of the repository")]
fn a_corpus_that_is_missing_fails() {
    replay(CORPORA, "nothing", |_| {});
}

#[test]
#[should_panic(expected = "inputs of")]
fn a_corpus_that_is_empty_fails() {
    let empty = tempfile::tempdir().unwrap();
    std::fs::create_dir(empty.path().join("config")).unwrap();
    replay(empty.path().to_str().unwrap(), "config", |_| {});
}
