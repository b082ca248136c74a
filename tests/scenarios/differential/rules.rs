//! Decides which differences are accepted.
//!
//! `volatile.yaml` lists the values that would also differ between two Kubernetes clusters. `documented.yaml` lists the differences in
//! behaviour, each with its text in the manual.

use std::sync::atomic::{AtomicBool, Ordering};

use regex::Regex;
use serde::{Deserialize, Deserializer};

use super::compare::Difference;
use super::requests::{directory, read};

pub(super) enum Verdict {
    Accepted,
    /// The difference is documented, but the servers may now store different objects.
    Diverges,
    /// The difference is documented, and no later request of the sequence is comparable.
    Stops,
    Undocumented,
}

pub(super) struct Rules {
    volatile: Vec<Volatile>,
    documented: Vec<Documented>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Volatile {
    /// A controller writes the value, and kube-controller-manager does not run.
    #[serde(default)]
    controller: bool,
    cases: Vec<Case>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Documented {
    /// A quotation from the manual.
    manual: String,
    cases: Vec<Case>,
    #[serde(skip)]
    is_used: AtomicBool,
}

/// Regular expressions that must all match.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    path: Pattern,
    /// The servers now store different objects, so a random sequence stops. That is implied if only one server accepted a write.
    #[serde(default)]
    diverges: bool,
    /// A scripted sequence stops too.
    #[serde(default)]
    stops: bool,
    /// Matches the step, as JSON.
    request: Option<Pattern>,
    /// Must not match the step.
    except: Option<Pattern>,
    bulkhead: Option<Pattern>,
    kubernetes: Option<Pattern>,
    /// Matches the values of both servers.
    both: Option<Pattern>,
    /// The values are equal after the matches of this pattern are removed.
    apart_from: Option<Pattern>,
}

struct Pattern(Regex);

impl<'de> Deserialize<'de> for Pattern {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Regex::new(&text).map(Self).map_err(serde::de::Error::custom)
    }
}

impl Case {
    fn matches(&self, request: &str, difference: &Difference) -> bool {
        let allows =
            |pattern: &Option<Pattern>, text: &str| pattern.as_ref().is_none_or(|own| own.0.is_match(text));
        let (ours, theirs) = (difference.bulkhead.as_str(), difference.kubernetes.as_str());
        let is_equal_without =
            |part: &Pattern| part.0.replace_all(ours, "") == part.0.replace_all(theirs, "");
        self.path.0.is_match(&difference.path)
            && allows(&self.bulkhead, ours)
            && allows(&self.kubernetes, theirs)
            && allows(&self.both, ours)
            && allows(&self.both, theirs)
            && self.apart_from.as_ref().is_none_or(is_equal_without)
            && allows(&self.request, request)
            && !self.except.as_ref().is_some_and(|own| own.0.is_match(request))
    }
}

impl Rules {
    pub(super) fn load() -> Self {
        Self {
            volatile: read(&directory().join("volatile.yaml")),
            documented: read(&directory().join("documented.yaml")),
        }
    }

    /// Judges a difference between the responses to a step.
    pub(super) fn judge(&self, request: &str, difference: &Difference) -> Verdict {
        let matches = |cases: &[Case]| cases.iter().any(|case| case.matches(request, difference));
        if self.volatile.iter().any(|rule| matches(&rule.cases)) {
            return Verdict::Accepted;
        }
        let mut cases = self
            .documented
            .iter()
            .flat_map(|rule| rule.cases.iter().map(move |case| (rule, case)));
        let Some((rule, case)) = cases.find(|(_, case)| case.matches(request, difference)) else {
            return Verdict::Undocumented;
        };
        rule.is_used.store(true, Ordering::Relaxed);
        let succeeded = |response: &str| response.starts_with('2');
        let is_stored_once = difference.path == ".code"
            && (succeeded(&difference.bulkhead) || succeeded(&difference.kubernetes));
        match (case.stops, case.diverges || is_stored_once) {
            (true, _) => Verdict::Stops,
            (false, true) => Verdict::Diverges,
            (false, false) => Verdict::Accepted,
        }
    }

    /// Returns whether a difference between two versions of an object can be the work of a controller.
    pub(super) fn is_controller_change(&self, difference: &Difference) -> bool {
        let rules = self.volatile.iter().filter(|rule| rule.controller);
        let mut cases = rules.flat_map(|rule| &rule.cases);
        cases.any(|case| case.path.0.is_match(&difference.path))
    }

    pub(super) fn quotes(&self) -> impl Iterator<Item = &str> {
        self.documented.iter().map(|rule| rule.manual.as_str())
    }

    /// Returns a note for each documented difference that no request has shown.
    pub(super) fn unused(&self) -> impl Iterator<Item = String> {
        let unused = self
            .documented
            .iter()
            .filter(|rule| !rule.is_used.load(Ordering::Relaxed));
        unused.map(|rule| {
            format!(
                "no request shows this difference; add one, or remove the entry: {}",
                rule.manual
            )
        })
    }
}
