//! Checks that relative Markdown links and mentions of manual pages resolve, and that the manual's index lists every page.

mod markdown;

use std::collections::{BTreeMap, HashSet};

use regex::Regex;

use self::markdown::Page;
use crate::finding::Finding;
use crate::source::SourceFile;

pub(crate) const MANUAL: &str = "docs/";
pub(crate) const INDEX: &str = "docs/README.md";

/// Everything that a link can point to.
struct Targets<'a> {
    /// Tracked files and their parent directories. The root is the empty string.
    paths: HashSet<&'a str>,
    pages: BTreeMap<&'a str, Page>,
}

/// Reports broken links, broken mentions of manual pages, and pages that are missing from the index.
pub(crate) fn check(files: &[SourceFile]) -> Vec<Finding> {
    let targets = Targets::new(files);
    [
        check_links(&targets),
        check_index(&targets),
        check_mentions(files, &targets),
    ]
    .concat()
}

impl<'a> Targets<'a> {
    fn new(files: &'a [SourceFile]) -> Targets<'a> {
        let mut targets = Targets {
            paths: HashSet::from([""]),
            pages: BTreeMap::new(),
        };
        for file in files {
            targets.paths.insert(&file.path);
            targets
                .paths
                .extend(file.path.match_indices('/').map(|(end, _)| &file.path[..end]));
            if file.has_extension("md") {
                targets.pages.insert(&file.path, Page::parse(&file.text));
            }
        }
        targets
    }

    /// Checks that the path exists and has the anchor. Anchors into other file types, such as line numbers, are not checked.
    fn validate(&self, path: &str, anchor: &str) -> Result<(), String> {
        if !self.paths.contains(path) {
            return Err(format!(
                "{path} is not a tracked file; correct the path or add the file to Git"
            ));
        }
        match self.pages.get(path) {
            Some(page) if !anchor.is_empty() && !page.anchors.contains(anchor) => Err(format!(
                "{path} has no heading #{anchor}; use the anchor of an existing heading"
            )),
            _ => Ok(()),
        }
    }
}

fn check_links(targets: &Targets<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (source, page) in &targets.pages {
        for (line, link) in page.links.iter().filter(|(_, link)| !is_external(link)) {
            let (path, anchor) = split_anchor(link);
            let result = match resolve(source, path) {
                Some(path) => targets.validate(&path, anchor),
                None => Err(format!("{link} points outside the repository; correct the path")),
            };
            findings.extend(result.err().map(|message| Finding::new(source, *line, message)));
        }
    }
    findings
}

fn check_index(targets: &Targets<'_>) -> Vec<Finding> {
    let links = targets
        .pages
        .get(INDEX)
        .into_iter()
        .flat_map(|index| &index.links);
    let listed: HashSet<String> = links
        .filter_map(|(_, link)| resolve(INDEX, split_anchor(link).0))
        .collect();
    targets
        .pages
        .keys()
        .filter(|path| path.starts_with(MANUAL) && **path != INDEX && !listed.contains(**path))
        .map(|path| {
            Finding::new(
                path,
                1,
                format!("the page is missing from the index; link to it from {INDEX}"),
            )
        })
        .collect()
}

/// Checks the paths of manual pages in all files other than Markdown: source code, scripts and systemd units.
fn check_mentions(files: &[SourceFile], targets: &Targets<'_>) -> Vec<Finding> {
    // A path that continues a longer one, as in a URL, belongs to another project. Leading `../` segments are allowed.
    let mention =
        Regex::new(r"(?:^|[^\w/.-]|\.\./)(docs/[\w/.-]+\.md(?:#[\w-]+)?)").expect("the pattern is valid");
    let mut findings = Vec::new();
    for file in files.iter().filter(|file| !file.has_extension("md")) {
        for (number, line) in file.numbered_lines().filter(|(_, line)| line.contains(MANUAL)) {
            for captures in mention.captures_iter(line) {
                let (path, anchor) = split_anchor(&captures[1]);
                findings.extend(
                    targets
                        .validate(path, anchor)
                        .err()
                        .map(|message| Finding::new(&file.path, number, message)),
                );
            }
        }
    }
    findings
}

/// Whether a link has a URL scheme or a host.
fn is_external(link: &str) -> bool {
    link.starts_with("//")
        || link
            .split(['/', '#'])
            .next()
            .is_some_and(|first| first.contains(':'))
}

fn split_anchor(link: &str) -> (&str, &str) {
    link.split_once('#').unwrap_or((link, ""))
}

/// Resolves a link in the file `source` to a path from the repository root. Returns `None` if it leaves the repository.
fn resolve(source: &str, link: &str) -> Option<String> {
    if link.is_empty() {
        return Some(source.to_owned());
    }
    let mut segments = Vec::new();
    if !link.starts_with('/') {
        segments.extend(source.split('/'));
        segments.pop();
    }
    for segment in link.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop()?;
            }
            name => segments.push(name),
        }
    }
    Some(segments.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::run_check;

    /// Builds the path at run time, so that the check does not find a mention of a missing page in this file.
    fn manual_page(name: &str) -> String {
        format!("{MANUAL}{name}")
    }

    #[test]
    fn valid_and_external_links_pass() {
        let page =
            "# Top\n[a](#top) [b](../b.md#use) [c](/src/) [d](../src/x.rs#L1) [e](https://example.com/x.md)";
        assert!(run_check(check, &[("a/a.md", page), ("b.md", "# Use"), ("src/x.rs", "")]).is_empty());
    }

    #[test]
    fn broken_links_are_reported_with_their_line() {
        let findings = run_check(check, &[("a.md", "[a](b.md)\n[b](#none)\n[c](../a.md)")]);
        assert_eq!(
            findings,
            [
                "a.md:1: b.md is not a tracked file; correct the path or add the file to Git",
                "a.md:2: a.md has no heading #none; use the anchor of an existing heading",
                "a.md:3: ../a.md points outside the repository; correct the path",
            ]
        );
    }

    #[test]
    fn page_missing_from_the_index_is_reported() {
        let (listed, unlisted) = (manual_page("guide/a.md"), manual_page("b.md"));
        let findings = run_check(
            check,
            &[(INDEX, "[a](guide/a.md#a)"), (&listed, "# A"), (&unlisted, "")],
        );
        assert_eq!(findings.len(), 1, "{findings:?}");
        assert!(findings[0].starts_with(&unlisted), "{findings:?}");
    }

    #[test]
    fn broken_mentions_in_scripts_are_reported() {
        let missing = manual_page("a.md");
        let script =
            format!("See {INDEX}#top.\n{INDEX}#none\ncat ../{missing}\nhttps://example.com/{missing}");
        let findings = run_check(check, &[(INDEX, "# Top"), ("run", &script)]);
        assert_eq!(findings.len(), 2, "{findings:?}");
        assert!(
            findings[0].starts_with("run:2:") && findings[1].starts_with("run:3:"),
            "{findings:?}"
        );
    }
}
