//! Cost accounting. One step is a syntax tree node, a list item or ten bytes of a string, approximately as in Kubernetes. The limits are
//! those of Kubernetes.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Error, Outcome};
use crate::pattern::{PATTERN_BYTES_MAX, Pattern};

pub(crate) const RULE_STEPS_MAX: usize = 1_000_000;
/// Kubernetes applies this limit to each object, and has only one object per request.
pub(crate) const REQUEST_STEPS_MAX: usize = 10_000_000;
const BYTES_A_STEP: usize = 10;
/// Compiling this many bytes of automaton costs one step.
const PATTERN_BYTES_A_STEP: usize = 32;
/// The compiled size that is charged for each byte of an invalid pattern.
const INVALID_BYTES_A_BYTE: usize = 1 << 10;
/// The cache of compiled patterns is emptied when it would exceed this many entries, or the memory of the largest pattern.
const PATTERNS_MAX: usize = 32;

/// The accumulated evaluation cost of one request.
#[derive(Debug, Default)]
pub struct Meter {
    all: usize,
    rule: usize,
    patterns: BTreeMap<Arc<str>, Arc<Pattern>>,
}

impl Meter {
    /// Starts the accounting for the next expression.
    pub(crate) fn begin(&mut self) {
        self.rule = 0;
    }

    pub(crate) fn steps(&mut self, steps: usize) -> Outcome<()> {
        // A rejected operation does not run, so it is not charged against later rules.
        if steps > RULE_STEPS_MAX - self.rule {
            return Err(Error::Dear);
        }
        if steps > REQUEST_STEPS_MAX - self.all {
            return Err(Error::Spent);
        }
        self.rule += steps;
        self.all += steps;
        Ok(())
    }

    pub(crate) fn bytes(&mut self, bytes: usize) -> Outcome<()> {
        self.steps(bytes / BYTES_A_STEP)
    }

    /// Returns a pattern, and charges for its compilation unless it is cached.
    pub(crate) fn pattern(&mut self, text: &Arc<str>) -> Outcome<Arc<Pattern>> {
        self.bytes(text.len())?;
        if let Some(known) = self.patterns.get(text) {
            return Ok(known.clone());
        }
        self.steps(text.len())?;
        let pattern = Pattern::parse(text);
        // An invalid pattern may have been parsed almost completely.
        let bytes = pattern
            .as_ref()
            .map_or(text.len() * INVALID_BYTES_A_BYTE, |pattern| pattern.bytes);
        self.steps(bytes / PATTERN_BYTES_A_STEP)?;
        let pattern = Arc::new(pattern.map_err(Error::Wrong)?);
        let cached: usize = self.patterns.values().map(|pattern| pattern.bytes).sum();
        if self.patterns.len() == PATTERNS_MAX || cached + bytes > PATTERN_BYTES_MAX {
            self.patterns.clear();
        }
        self.patterns.insert(text.clone(), pattern.clone());
        Ok(pattern)
    }
}
