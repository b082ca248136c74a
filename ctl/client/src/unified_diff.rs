//! Formats the difference of two strings as a unified diff, like `diff -u`.

use std::time::{Duration, Instant};

use similar::algorithms::{Capture, Compact, Replace, myers};
use similar::udiff::UnifiedHunkHeader;
use similar::{DiffOp, group_diff_ops};

/// Context lines around a change.
const CONTEXT_LINES: usize = 3;
/// The time limit of the search for a minimal diff, whose cost is quadratic. After it, the remaining lines are shown as removed and
/// added: the diff is still correct, but longer than necessary.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(1);

/// Returns the diff with these names in its header; empty if the strings are equal.
pub fn diff(old_name: &str, new_name: &str, old: &str, new: &str) -> String {
    diff_within(SEARCH_TIME_MAX, old_name, new_name, old, new)
}

fn diff_within(limit: Duration, old_name: &str, new_name: &str, old: &str, new: &str) -> String {
    // Line terminators are not compared, so a missing final newline is not a difference.
    let (old, new): (Vec<&str>, Vec<&str>) = (old.lines().collect(), new.lines().collect());
    let hunks = group_diff_ops(operations(limit, &old, &new), CONTEXT_LINES);
    if hunks.is_empty() {
        return String::new();
    }
    let mut text = format!("--- {old_name}\n+++ {new_name}\n");
    for hunk in hunks {
        text += &format!("{}\n", UnifiedHunkHeader::new(&hunk));
        for change in hunk
            .iter()
            .flat_map(|operation| operation.iter_changes(&old, &new))
        {
            text += &format!("{}{}\n", change.tag(), change.value());
        }
    }
    text
}

/// Calls one algorithm directly. `similar::TextDiff` selects it at run time, so it would compile all algorithms into this crate.
fn operations(limit: Duration, old: &[&str], new: &[&str]) -> Vec<DiffOp> {
    let mut hook = Compact::new(Replace::new(Capture::new()), old, new);
    let deadline = Some(Instant::now() + limit);
    let Ok(()) = myers::diff_deadline_raw(&mut hook, old, 0..old.len(), new, 0..new.len(), deadline);
    hook.into_inner().into_inner().into_ops()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Applies a diff to `old` as patch(1) does, and checks the line numbers and the context.
    fn patch<'a>(old: &'a str, diff: &'a str) -> Vec<&'a str> {
        let old: Vec<&str> = old.lines().collect();
        let (mut new, mut next) = (Vec::new(), 0);
        for line in diff.lines().skip(2) {
            if let Some(ranges) = line.strip_prefix("@@ -") {
                let range = ranges.split(' ').next().unwrap();
                let (first, count) = range.split_once(',').unwrap_or((range, "1"));
                // An empty range is identified by the preceding line.
                let start = first.parse::<usize>().unwrap() - usize::from(count != "0");
                new.extend(&old[next..start]);
                next = start;
                continue;
            }
            let (sign, text) = line.split_at(1);
            if sign != "+" {
                assert_eq!(old[next], text, "{diff}");
                next += 1;
            }
            if sign != "-" {
                new.push(text);
            }
        }
        new.extend(&old[next..]);
        new
    }

    #[test]
    fn change_is_shown_with_three_context_lines() {
        let old = "a\nb\nc\nd\ne\nf\ng\nh\ni\nj\n";
        let new = "a\nb\nc\nd\nE\nf\ng\nh\ni\nj\nk\n";
        let expected = "--- old\n+++ new\n@@ -2,9 +2,10 @@\n b\n c\n d\n-e\n+E\n f\n g\n h\n i\n j\n+k\n";
        assert_eq!(diff("old", "new", old, new), expected);
        assert_eq!(diff("old", "new", old, old), "");
        assert_eq!(
            diff("old", "new", "", "a\n"),
            "--- old\n+++ new\n@@ -0,0 +1 @@\n+a\n"
        );
    }

    #[test]
    fn diff_is_correct_after_the_time_limit() {
        let lines = |step: usize| -> String {
            (0..2_000)
                .map(|number| format!("{}\n", number * step % 101))
                .collect()
        };
        let (old, new) = (lines(3), lines(7));
        let text = diff_within(Duration::ZERO, "old", "new", &old, &new);
        assert_eq!(patch(&old, &text), new.lines().collect::<Vec<_>>());
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn diff_transforms_old_into_new(old in "([abc]\n){0,24}", new in "([abc]\n){0,24}") {
            let text = diff("old", "new", &old, &new);
            prop_assert_eq!(patch(&old, &text), new.lines().collect::<Vec<_>>());
        }
    }
}
