//! What evaluating costs. A step is a node of the tree, an item of a list, or ten bytes of a text, about as in Kubernetes, whose limits
//! these are.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::library::{Pattern, pattern};
use super::{Error, Outcome};

pub(super) const RULE_STEPS_MAX: usize = 1_000_000;
/// Kubernetes has it for each object, and one object in a request.
pub(super) const REQUEST_STEPS_MAX: usize = 10_000_000;
const BYTES_A_STEP: usize = 10;
/// Patterns that are kept compiled; with one more all are forgotten.
const PATTERNS_MAX: usize = 32;

/// What the rules of one request have cost so far.
#[derive(Debug, Default)]
pub struct Meter {
    all: usize,
    rule: usize,
    patterns: BTreeMap<Arc<str>, Arc<Pattern>>,
}

impl Meter {
    /// Another expression begins.
    pub(super) fn begin(&mut self) {
        self.rule = 0;
    }

    pub(super) fn steps(&mut self, steps: usize) -> Outcome<()> {
        // What is refused is not done, and costs the others nothing.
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

    pub(super) fn bytes(&mut self, bytes: usize) -> Outcome<()> {
        self.steps(bytes / BYTES_A_STEP)
    }

    /// A pattern, compiled.
    pub(super) fn pattern(&mut self, text: &Arc<str>) -> Outcome<Arc<Pattern>> {
        self.bytes(text.len())?;
        if let Some(known) = self.patterns.get(text) {
            return Ok(known.clone());
        }
        let made = pattern(text);
        self.steps(text.len() + made.as_ref().map_or(Pattern::STATES_MAX, |made| made.states))?;
        let made = Arc::new(made.map_err(Error::Wrong)?);
        if self.patterns.len() == PATTERNS_MAX {
            self.patterns.clear();
        }
        self.patterns.insert(text.clone(), made.clone());
        Ok(made)
    }
}
