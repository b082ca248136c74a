//! Limits the size of the handwritten user manual, so that new features extend existing pages instead of repeating them.

use crate::finding::Finding;
use crate::limits;
use crate::links::{INDEX, MANUAL};
use crate::source::SourceFile;

const MAX_PAGES: usize = 50;
/// Counted as by `wc -w`, so code blocks and the bars of tables are included.
const MAX_WORDS: usize = 45_000;

const INTERNALS: &str = "docs/internals/";
const GENERATED_PAGES: [&str; 6] = [
    "docs/reference/bulkhead-agent.md",
    "docs/reference/bulkhead-controller.md",
    "docs/reference/ctl.md",
    "docs/reference/fields.md",
    "docs/reference/seccomp.md",
    limits::PAGE,
];

/// Reports a manual that has too many pages or words.
pub(crate) fn check(files: &[SourceFile]) -> Vec<Finding> {
    let pages: Vec<_> = files
        .iter()
        .filter(|file| is_handwritten_user_page(file))
        .collect();
    let words = pages
        .iter()
        .map(|page| page.text.split_whitespace().count())
        .sum();
    [(pages.len(), MAX_PAGES, "pages"), (words, MAX_WORDS, "words")]
        .into_iter()
        .filter(|(count, limit, _)| count > limit)
        .map(|(count, limit, unit)| {
            let message = format!(
                "the handwritten manual has {count} {unit}, the limit is {limit}; remove repetition and behaviour that equals Kubernetes"
            );
            Finding::new(INDEX, 1, message)
        })
        .collect()
}

fn is_handwritten_user_page(file: &SourceFile) -> bool {
    let path = file.path.as_str();
    file.has_extension("md")
        && path.starts_with(MANUAL)
        && !path.starts_with(INTERNALS)
        && !GENERATED_PAGES.contains(&path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::run_check;

    #[test]
    fn only_a_manual_over_the_limits_is_reported() {
        let text = "word ".repeat(MAX_WORDS / MAX_PAGES);
        let mut files = vec![(INDEX, text.as_str()); MAX_PAGES];
        assert!(run_check(check, &files).is_empty());
        files.push((INDEX, "word"));
        let findings = run_check(check, &files);
        assert!(
            findings[0].contains("51 pages") && findings[1].contains("45001 words"),
            "{findings:?}"
        );
    }

    #[test]
    fn internals_generated_pages_and_other_files_are_not_counted() {
        let text = "word ".repeat(MAX_WORDS + 1);
        for path in [
            "docs/internals/invariants.md",
            limits::PAGE,
            "docs/a.svg",
            "README.md",
        ] {
            assert!(run_check(check, &[(path, &text)]).is_empty(), "{path}");
        }
    }
}
