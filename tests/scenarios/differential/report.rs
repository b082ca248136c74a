//! Groups the undocumented differences of a run, so that one cause appears once.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::json;

use super::compare::Difference;
use super::exchange::Outcome;
use super::requests::Sequence;

/// Longer values and requests are truncated.
const TEXT_BYTES_MAX: usize = 600;
/// The number of sequence names that are printed for a group.
const NAMES_MAX: usize = 4;

/// The part of a path that leads to an object in a response.
static CONTAINER: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"^(\.body(\.items\[[^\]]*\]|\.rows\[\d+\]\.object)?|\.events\[\d+\]\.object)\.")
        .expect("a pattern")
});
/// The parts of a value that vary between occurrences of one difference.
static VARYING: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"[0-9a-f-]{36}|\d{2,}").expect("a pattern"));

#[derive(Default)]
pub(super) struct Report {
    groups: BTreeMap<(String, String), Group>,
    /// Further reasons to fail, and replay scripts.
    pub(super) notes: Vec<String>,
    sequences: usize,
    steps: usize,
    accepted: usize,
}

struct Group {
    first: Difference,
    request: String,
    sequences: BTreeSet<String>,
}

impl Report {
    /// Returns whether the sequence shows a difference that no earlier one did.
    pub(super) fn add(&mut self, sequence: &Sequence, outcome: Outcome) -> bool {
        self.sequences += 1;
        self.steps += outcome.steps;
        self.accepted += outcome.accepted;
        let known = self.groups.len();
        for (index, difference) in outcome.findings {
            let values = format!("{} {}", difference.bulkhead, difference.kubernetes);
            let key = (
                CONTAINER.replace(&difference.path, ".").into_owned(),
                VARYING.replace_all(&values, "").into_owned(),
            );
            let group = self.groups.entry(key).or_insert_with(|| Group {
                first: difference,
                request: describe_step(sequence, index),
                sequences: BTreeSet::new(),
            });
            group.sequences.insert(sequence.name.clone());
        }
        self.groups.len() > known
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.notes.is_empty()
    }

    pub(super) fn summary(&self) -> String {
        format!(
            "{} sequences with {} requests, of which kube-apiserver accepted {}: {} undocumented differences",
            self.sequences,
            self.steps,
            self.accepted,
            self.groups.len()
        )
    }
}

/// Omits a body that has changes, because that body is the same in many steps.
fn describe_step(sequence: &Sequence, index: usize) -> String {
    let step = &sequence.steps[index];
    let content = if step.with.is_null() {
        &step.body
    } else {
        &step.with
    };
    format!(
        "{}, step {index}: {} {}",
        sequence.name,
        step.send,
        json!(content)
    )
}

fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for group in self.groups.values() {
            let names = Vec::from_iter(group.sequences.iter().take(NAMES_MAX));
            writeln!(f, "\n{}", group.first.path)?;
            writeln!(f, "  bulkhead:   {}", truncate(&group.first.bulkhead))?;
            writeln!(f, "  kubernetes: {}", truncate(&group.first.kubernetes))?;
            writeln!(f, "  first in:   {}", truncate(&group.request))?;
            writeln!(f, "  sequences:  {} {names:?}", group.sequences.len())?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "\n{note}"))
    }
}
