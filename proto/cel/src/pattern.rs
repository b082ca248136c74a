//! Regular expressions in Go's syntax (package regexp/syntax), as CRD schemas and CEL use them, matched by the `regex` crate.

mod translate;

use std::sync::OnceLock;

use regex::{Error, Regex, RegexBuilder};

use crate::InvalidValue;
use crate::text::excerpt;

/// The estimated memory of one compiled pattern. `\p{L}{1,256}` fits.
pub const PATTERN_BYTES_MAX: usize = 30 << 20;
/// The memory that every compiled pattern may use in addition to its estimate.
const OVERHEAD_BYTES: usize = 16 << 10;
/// The cache of the lazy DFA, per pattern and thread. A pattern that needs more is matched by a slower engine.
const DFA_CACHE_BYTES_MAX: usize = 128 << 10;

/// A valid pattern. It is compiled on first use, because objects use few of the patterns in a large CRD.
#[derive(Debug)]
pub struct Pattern {
    source: String,
    translated: String,
    /// The number of literals and character classes in the pattern, with counted repetitions expanded: `a{1000}` has a thousand. A search
    /// may have to track all these positions at once.
    pub positions: usize,
    /// The estimated memory of the compiled pattern.
    pub bytes: usize,
    regex: OnceLock<Result<Regex, InvalidValue>>,
}

impl Pattern {
    /// Validates the syntax and the size of a pattern.
    pub fn parse(source: &str) -> Result<Self, InvalidValue> {
        let (translated, size) = translate::from_go(source);
        if size.bytes > PATTERN_BYTES_MAX {
            return Err(InvalidValue(too_large_message(source)));
        }
        // With a size limit of 0 the crate parses the pattern and stops before it builds the automaton.
        if let Err(Error::Syntax(report)) = RegexBuilder::new(&translated).size_limit(0).build() {
            // The other lines of the report quote the translated pattern.
            let cause = report
                .lines()
                .last()
                .unwrap_or_default()
                .trim_start_matches("error: ");
            return Err(InvalidValue(format!(
                "`{}` is not a valid regular expression: {cause}",
                excerpt(source)
            )));
        }
        Ok(Self {
            source: source.to_owned(),
            translated,
            positions: size.positions,
            bytes: size.bytes,
            regex: OnceLock::new(),
        })
    }

    /// The pattern as its author wrote it.
    pub fn as_str(&self) -> &str {
        &self.source
    }

    /// Compiles the pattern. Fails only if the automaton is far larger than its estimate.
    pub fn regex(&self) -> Result<&Regex, InvalidValue> {
        let regex = self.regex.get_or_init(|| {
            RegexBuilder::new(&self.translated)
                .size_limit(2 * self.bytes + OVERHEAD_BYTES)
                .dfa_size_limit(DFA_CACHE_BYTES_MAX)
                .build()
                .map_err(|_| InvalidValue(too_large_message(&self.source)))
        });
        regex.as_ref().map_err(InvalidValue::clone)
    }
}

fn too_large_message(source: &str) -> String {
    format!(
        "the regular expression `{}` is too large to compile; replace large repetition counts with a length limit",
        excerpt(source)
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn is_match(pattern: &str, text: &str) -> bool {
        Pattern::parse(pattern).unwrap().regex().unwrap().is_match(text)
    }

    #[test]
    fn patterns_match_as_in_go() {
        for (pattern, matching, other) in [
            // Perl classes and word boundaries are ASCII only.
            (r"^\d$", "7", "٧"),
            (r"^\D$", "٧", "7"),
            (r"^\w$", "_", "é"),
            (r"^[^\W]$", "a", "é"),
            (r"^\s$", "\t", "\u{a0}"),
            (r"^\S$", "\u{b}", " "),
            (r"\bx", "éx", "ax"),
            (r"\Bx", "ax", "éx"),
            // Unicode classes and case folding.
            (r"^\p{L}\pN$", "é٧", "1a"),
            (r"^[\p{L}-\d]+$", "é-1", "."),
            (r"^\p{^Greek}\P{^Greek}$", "aα", "αa"),
            (r"(?i)^é$", "É", "e"),
            // Literals in Go that are operators or errors in the crate.
            (r"^\<a\>$", "<a>", "a"),
            (r"^[\w-.]+$", "a-.", ","),
            (r"^[[a&&~~]+$", "[&~", "b"),
            (r"^[]a]$", "]", "b"),
            (r"^[+--]$", ",", "."),
            (r"^{{a}}x{,2}y{01}$", "{{a}}x{,2}y{01}", "{{a}}xy"),
            (r"^\Qa.b\E+\Q*", "a.bb*", "axb*"),
            (r"^\101\0\x41\x{41}\_$", "A\0AA_", "A"),
            (r"^(?P<1st>a)(?<b>b)(?P<b>c)$", "abc", "ab"),
            (r"^[^\x{D800}-\x{DFFF}a]$", "b", "a"),
            (r"^[[:alpha:][:^ascii:]]$", "é", "1"),
        ] {
            assert!(is_match(pattern, matching), "{pattern} {matching}");
            assert!(!is_match(pattern, other), "{pattern} {other}");
        }
    }

    #[test]
    fn invalid_and_oversized_patterns_are_rejected() {
        for pattern in [
            "(",
            "a)",
            "[a",
            "(?=a)",
            r"(a)\1",
            r"\p{Nothing}",
            "[b-a]",
            "\\",
            "*",
        ] {
            let error = Pattern::parse(pattern).unwrap_err().to_string();
            assert!(error.contains("not a valid regular expression"), "{error}");
        }
        assert!(Pattern::parse(r"^[\p{L}\p{Z}\p{N}_.:/=+\-@]{1,256}$").is_ok());
        for pattern in [r"\pL{1000}", "((a{1000}){1000}){1000}", &r"\pL{0}".repeat(1000)] {
            assert!(
                Pattern::parse(pattern)
                    .unwrap_err()
                    .to_string()
                    .contains("too large")
            );
        }
    }

    proptest! {
        #[test]
        fn every_valid_pattern_compiles_within_its_estimate(
            source in r"([-\[\]()^$|*+?.\\{}:<>,0-9aäQEPpxwSb]|\{2,9\}|\(\?i\)|\[\^a\]){0,10}"
        ) {
            if let Ok(pattern) = Pattern::parse(&source) {
                prop_assert!(pattern.regex().is_ok());
            }
        }
    }
}
