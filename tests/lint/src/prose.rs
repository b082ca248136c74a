//! Checks docs and comments for two symptoms of unclear writing, and Rust code for type names that are not nouns.
//!
//! The symptoms are vague pronouns in place of nouns, and house words: informal substitutes for standard technical terms. Both have
//! legitimate uses, so the check limits their rate over the whole tree. Passing does not prove that a text is clear.

use std::cmp::Reverse;
use std::collections::HashSet;

use crate::finding::Finding;
use crate::source::SourceFile;

/// The maximum number of matches per 1,000 words. The comments of kube-rs and linkerd2-proxy score under 4.
const MAX_RATE: f64 = 5.0;
/// A smaller tree counts as this many words, so that a single match cannot exceed the limit.
const MIN_WORDS: usize = 500;
/// The number of files listed when a rate exceeds the limit.
const WORST_FILES: usize = 10;

/// A class of words whose rate is limited. The word lists are string literals, which the check does not read as prose.
struct Symptom {
    name: &'static str,
    /// Lowercase words and phrases, separated by `|`.
    terms: &'static str,
    fix: &'static str,
}

const SYMPTOMS: [Symptom; 2] = [
    Symptom {
        name: "vague pronouns",
        terms: "what|whatever|who|whom|whoever|nobody|somebody|anybody|everybody|something|those|others",
        fix: "name the subject",
    },
    Symptom {
        name: "house words",
        terms: "anew|visitor|visitors|processor|processors|mend|mends|mended|told|tell|tells|say|says|said|hear|hears|heard\
            |wish|wishes|hindrance|unsteady|texts|go on|goes on|lead to|leads to|carry out|carries out|carried out\
            |for want of|but for|last words|bring along|look at|looks at|looked at",
        fix: "use the standard technical term",
    },
];

const NON_NOUNS: &str = "Told|Held|Known|Asked|Said|Seen|Heard|Kept|Made|Found|Given|Taken|Wanted|Shown|Gone|Done|What|Who|Whom|Whose|Where|How|Why|Which";

/// One line of prose, in lowercase and without its code spans.
struct ProseLine {
    number: usize,
    text: String,
}

/// The prose of one file.
struct Prose<'a> {
    path: &'a str,
    lines: Vec<ProseLine>,
}

/// Finds whole words and phrases. A regular expression takes several times as long over the whole tree in a debug build.
struct TermMatcher {
    terms: Vec<&'static str>,
    first_words: HashSet<&'static str>,
}

impl TermMatcher {
    fn new(terms: &'static str) -> TermMatcher {
        let terms: Vec<_> = terms.split('|').collect();
        let first_words = terms.iter().filter_map(|term| term.split(' ').next()).collect();
        TermMatcher { terms, first_words }
    }

    fn find_all(&self, text: &str) -> impl Iterator<Item = &'static str> {
        let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
        let mut offset = 0;
        text.split_inclusive(move |c| !is_word_char(c))
            .filter_map(move |piece| {
                let rest = &text[offset..];
                offset += piece.len();
                self.first_words
                    .get(piece.trim_end_matches(|c| !is_word_char(c)))?;
                let starts_rest = |term: &&str| {
                    rest.strip_prefix(term)
                        .is_some_and(|after| !after.starts_with(is_word_char))
                };
                self.terms.iter().copied().find(starts_rest)
            })
    }
}

/// Reports the worst files for each rate that exceeds the limit, and every type whose name is not a noun.
pub(crate) fn check(files: &[SourceFile]) -> Vec<Finding> {
    let docs = extract_prose(files, &["md"], markdown_text);
    let comments = extract_prose(files, &["rs", "proto"], comment_text);
    let mut findings = Vec::new();
    for (category, prose) in [("docs", docs), ("comments", comments)] {
        for symptom in &SYMPTOMS {
            findings.extend(check_rate(category, &prose, symptom));
        }
    }
    findings.extend(check_type_names(files));
    findings
}

fn extract_prose<'a>(
    files: &'a [SourceFile],
    extensions: &[&str],
    extract: fn(&str) -> Option<&str>,
) -> Vec<Prose<'a>> {
    let to_prose = |(number, line)| {
        Some(ProseLine {
            number,
            text: extract(line)?
                .split('`')
                .step_by(2)
                .collect::<String>()
                .to_lowercase(),
        })
    };
    files
        .iter()
        .filter(|file| extensions.iter().any(|extension| file.has_extension(extension)))
        .map(|file| Prose {
            path: &file.path,
            lines: file.numbered_lines().filter_map(to_prose).collect(),
        })
        .collect()
}

/// Returns the line unless it is indented code.
fn markdown_text(line: &str) -> Option<&str> {
    (!line.starts_with("    ")).then_some(line)
}

/// Returns the text of a line comment. The marker must stand between white space, which excludes URLs.
fn comment_text(line: &str) -> Option<&str> {
    line.match_indices("//").find_map(|(start, _)| {
        let (code, rest) = (&line[..start], &line[start + 2..]);
        let text = rest.strip_prefix(['/', '!']).unwrap_or(rest).strip_prefix(' ')?;
        (code.is_empty() || code.ends_with(char::is_whitespace)).then_some(text)
    })
}

fn count_words(text: &str) -> usize {
    text.split(|c: char| !c.is_ascii_alphabetic() && c != '\'')
        .filter(|word| !word.is_empty())
        .count()
}

fn check_rate(category: &str, prose: &[Prose<'_>], symptom: &Symptom) -> Vec<Finding> {
    let terms = TermMatcher::new(symptom.terms);
    let mut words = 0;
    let mut matches_by_file = Vec::new();
    for file in prose {
        let mut matches = Vec::new();
        for line in &file.lines {
            words += count_words(&line.text);
            matches.extend(terms.find_all(&line.text).map(|term| (line.number, term)));
        }
        matches_by_file.push((file.path, matches));
    }
    let total: usize = matches_by_file.iter().map(|(_, matches)| matches.len()).sum();
    let rate = 1000.0 * total as f64 / words.max(MIN_WORDS) as f64;
    if rate <= MAX_RATE {
        return Vec::new();
    }
    matches_by_file.sort_by_key(|(_, matches)| Reverse(matches.len()));
    let Symptom { name, fix, .. } = symptom;
    let to_finding = |(path, matches): &(&str, Vec<(usize, &str)>)| {
        let (line, word) = matches.first()?;
        let message = format!(
            "{} {name}, such as `{word}`; {fix} (all {category}: {rate:.1} per 1,000 words, the limit is {MAX_RATE})",
            matches.len()
        );
        Some(Finding::new(path, *line, message))
    };
    matches_by_file
        .iter()
        .take(WORST_FILES)
        .filter_map(to_finding)
        .collect()
}

fn check_type_names(files: &[SourceFile]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in files.iter().filter(|file| file.has_extension("rs")) {
        for (number, line) in file.numbered_lines() {
            if let Some(name) =
                declared_type(line).filter(|name| NON_NOUNS.split('|').any(|word| word == *name))
            {
                let message = format!(
                    "the type name `{name}` is not a noun; name the type after the thing that it represents"
                );
                findings.push(Finding::new(&file.path, number, message));
            }
        }
    }
    findings
}

/// Returns the name of the type or trait that a line declares.
fn declared_type(line: &str) -> Option<&str> {
    let mut tokens = line
        .split_whitespace()
        .skip_while(|token| token.starts_with("pub") || *token == "unsafe");
    tokens
        .next()
        .filter(|keyword| ["struct", "enum", "trait", "type"].contains(keyword))?;
    tokens
        .next()?
        .split(|c: char| !c.is_alphanumeric() && c != '_')
        .next()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::run_check;

    #[test]
    fn rate_is_measured_over_the_whole_tree() {
        let (vague, plain) = ("who ".repeat(5), "pod ".repeat(995));
        assert!(run_check(check, &[("a.md", &vague), ("b.md", &plain)]).is_empty());
        assert_eq!(
            run_check(check, &[("a.md", &vague), ("b.md", &plain[4..])]).len(),
            1
        );
    }

    #[test]
    fn worst_file_is_listed_first() {
        let findings = run_check(
            check,
            &[
                ("a.rs", "// It says so."),
                ("b.proto", "\n// Told and heard."),
                ("c.rs", "// Clear."),
            ],
        );
        assert_eq!(findings.len(), 2, "{findings:?}");
        assert!(
            findings[0].starts_with("b.proto:2: 2 house words, such as `told`"),
            "{findings:?}"
        );
    }

    #[test]
    fn only_whole_words_and_phrases_match() {
        let terms = TermMatcher::new("say|says|go on");
        let matches: Vec<_> = terms
            .find_all("essay é says: go online, go on, say_x say")
            .collect();
        assert_eq!(matches, ["says", "go on", "say"]);
    }

    #[test]
    fn code_is_not_counted_as_prose() {
        let files = [
            ("a.md", "`who who who`\n    who who who"),
            ("a.rs", "f(\"who who who\", \"http:// who who who\");"),
        ];
        assert!(run_check(check, &files).is_empty());
    }

    #[test]
    fn type_name_that_is_not_a_noun_is_reported() {
        let code = format!("struct KnownHosts;\npub(crate) enum {}<T> {{}}", "Known");
        let findings = run_check(check, &[("a.rs", &code)]);
        assert_eq!(findings.len(), 1, "{findings:?}");
        assert!(
            findings[0].starts_with("a.rs:2: the type name `Known`"),
            "{findings:?}"
        );
    }
}
