//! Cost accounting. One step is a syntax tree node, a list item or ten bytes of a string, approximately as in Kubernetes. The limits are
//! those of Kubernetes.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Error, EvalResult};
use crate::pattern::{PATTERN_BYTES_MAX, Pattern};

pub(crate) const RULE_STEPS_MAX: usize = 1_000_000;
/// The cost limit of all rules in one request. Kubernetes applies this limit to each object, and has only one object per request.
pub(crate) const REQUEST_STEPS_MAX: usize = 10_000_000;
const BYTES_PER_STEP: usize = 10;
/// Compiling this many bytes of automaton costs one step.
const PATTERN_BYTES_PER_STEP: usize = 32;
/// The compiled size that is charged for each byte of an invalid pattern.
const INVALID_PATTERN_SIZE_FACTOR: usize = 1 << 10;
/// The cache of compiled patterns is emptied when it would exceed this many entries, or the memory of the largest pattern.
const PATTERNS_MAX: usize = 32;

/// The accumulated evaluation cost of one request.
#[derive(Debug, Default)]
pub struct CostMeter {
    request_steps: usize,
    rule_steps: usize,
    patterns: BTreeMap<Arc<str>, Arc<Pattern>>,
}

impl CostMeter {
    /// Replaces the remaining budget of the request. A budget above the request's cost limit is reduced to it.
    pub fn set_remaining_steps(&mut self, steps: usize) {
        self.request_steps = REQUEST_STEPS_MAX.saturating_sub(steps);
    }

    /// Returns the remaining budget of the request.
    pub fn remaining_steps(&self) -> usize {
        REQUEST_STEPS_MAX - self.request_steps
    }

    /// Starts the accounting for the next expression.
    pub(crate) fn start_rule(&mut self) {
        self.rule_steps = 0;
    }

    pub(crate) fn charge_steps(&mut self, steps: usize) -> EvalResult<()> {
        // A rejected operation does not run, so it is not charged against later rules.
        if steps > RULE_STEPS_MAX - self.rule_steps {
            return Err(Error::RuleCostExceeded);
        }
        if steps > REQUEST_STEPS_MAX - self.request_steps {
            return Err(Error::RequestCostExceeded);
        }
        self.rule_steps += steps;
        self.request_steps += steps;
        Ok(())
    }

    pub(crate) fn charge_bytes(&mut self, bytes: usize) -> EvalResult<()> {
        self.charge_steps(bytes / BYTES_PER_STEP)
    }

    /// Returns a pattern, and charges for its compilation unless it is cached.
    pub(crate) fn compile_pattern(&mut self, text: &Arc<str>) -> EvalResult<Arc<Pattern>> {
        self.charge_bytes(text.len())?;
        if let Some(cached_pattern) = self.patterns.get(text) {
            return Ok(cached_pattern.clone());
        }
        self.charge_steps(text.len())?;
        let pattern = Pattern::parse(text).map_err(String::from);
        // An invalid pattern may have been parsed almost completely.
        let bytes = pattern
            .as_ref()
            .map_or(text.len() * INVALID_PATTERN_SIZE_FACTOR, |pattern| pattern.bytes);
        self.charge_steps(bytes / PATTERN_BYTES_PER_STEP)?;
        let pattern = Arc::new(pattern.map_err(Error::Runtime)?);
        let cached: usize = self.patterns.values().map(|pattern| pattern.bytes).sum();
        if self.patterns.len() == PATTERNS_MAX || cached + bytes > PATTERN_BYTES_MAX {
            self.patterns.clear();
        }
        self.patterns.insert(text.clone(), pattern.clone());
        Ok(pattern)
    }
}
