//! Generates the manual's page of limits from the constants that enforce them, and checks that the page is current.
//!
//! The page joins the Markdown templates in `tests/lint/limits` in the order of their names. In a template, `{{PATH CONSTANT}}` stands
//! for the value of a constant in a Rust file. A third word gives the unit of an integer: `bytes`, `seconds` or `milliseconds`.

mod constant;

use anyhow::{Context, bail};
use regex::{Captures, Regex};

use self::constant::Value;
use crate::finding::Finding;
use crate::source::SourceFile;

pub(crate) const PAGE: &str = "docs/reference/limits.md";
const TEMPLATES: &str = "tests/lint/limits/";
const UPDATE_COMMAND: &str = "BULKHEAD_UPDATE_DOCS=1 tests/run lint";

const BYTE_UNITS: [(u128, &str); 3] = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
const TIME_UNITS: [(u128, &str); 4] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1000, "s")];

/// Reports invalid placeholders or, if there are none, a page that is out of date.
pub(crate) fn check(files: &[SourceFile]) -> Vec<Finding> {
    match generate(files) {
        Ok(page) if files.iter().any(|file| file.path == PAGE && file.text == page) => Vec::new(),
        Ok(_) => vec![Finding::new(
            PAGE,
            1,
            format!("the page is out of date; run `{UPDATE_COMMAND}`"),
        )],
        Err(findings) => findings,
    }
}

/// Returns the text of the page, or a finding for each invalid placeholder.
pub(crate) fn generate(files: &[SourceFile]) -> Result<String, Vec<Finding>> {
    let placeholder = Regex::new(r"\{\{([^{}]*)\}\}").expect("the pattern is valid");
    let mut page = format!(
        "# Limits\n\nThis page lists Bulkhead's limits on sizes, counts and times. It is generated from the constants in the source code;\n\
         to update it, run `{UPDATE_COMMAND}`.\n\n\
         `ctl apply` rejects an object that exceeds a limit, and reports the field and the limit.\n\
         If an upgrade lowers a limit, objects that are already stored remain and can be updated.\n"
    );
    let mut findings = Vec::new();
    for template in files.iter().filter(|file| file.path.starts_with(TEMPLATES)) {
        page.push('\n');
        for (number, line) in template.numbered_lines() {
            let mut report = |message| findings.push(Finding::new(&template.path, number, message));
            let line = placeholder.replace_all(line, |captures: &Captures<'_>| {
                expand(&captures[1], files).unwrap_or_else(|error| {
                    report(format!("{}: {error:#}", &captures[0]));
                    String::new()
                })
            });
            if line.contains("{{") || line.contains("}}") {
                report("unbalanced braces; write {{PATH CONSTANT}}".to_owned());
            }
            page.push_str(&line);
            page.push('\n');
        }
    }
    if findings.is_empty() {
        Ok(page)
    } else {
        Err(findings)
    }
}

fn expand(placeholder: &str, files: &[SourceFile]) -> anyhow::Result<String> {
    let words: Vec<_> = placeholder.split_whitespace().collect();
    let [path, name, unit @ ..] = words.as_slice() else {
        bail!("expected a path, a constant and an optional unit");
    };
    let file = files
        .iter()
        .find(|file| file.path == *path)
        .context("the file is not tracked; correct the path")?;
    Ok(match (constant::evaluate(&file.text, name)?, unit) {
        (Value::Integer(count), []) => group_digits(count),
        (Value::Integer(bytes), ["bytes"]) => format_quantity(bytes, &BYTE_UNITS, "bytes"),
        (Value::Integer(seconds), ["seconds"]) => format_quantity(seconds * 1000, &TIME_UNITS, "ms"),
        (Value::Integer(time), ["milliseconds"]) | (Value::Milliseconds(time), []) => {
            format_quantity(time, &TIME_UNITS, "ms")
        }
        (Value::Integer(_), _) => bail!("unknown unit; use bytes, seconds or milliseconds"),
        (Value::Milliseconds(_), _) => bail!("the constant is a Duration; remove the unit"),
    })
}

/// Uses the largest unit that divides the value, so that no limit is rounded.
fn format_quantity(value: u128, units: &[(u128, &str)], base_unit: &str) -> String {
    let exact = units
        .iter()
        .find(|(size, _)| value > 0 && value.is_multiple_of(*size));
    let (size, unit) = exact.copied().unwrap_or((1, base_unit));
    format!("{} {unit}", group_digits(value / size))
}

fn group_digits(value: u128) -> String {
    match value / 1000 {
        0 => value.to_string(),
        thousands => format!("{},{:03}", group_digits(thousands), value % 1000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::run_check;

    const TEMPLATE: &str = "tests/lint/limits/a.md";
    const SOURCE: &str =
        "const A: u32 = 1 << 20;\nconst B: u32 = 1500;\nconst T: Duration = Duration::from_secs(90);";

    fn page(template: &str) -> String {
        let files = [("a.rs", SOURCE), (TEMPLATE, template)].map(|(path, text)| SourceFile {
            path: path.to_owned(),
            text: text.to_owned(),
        });
        generate(&files).unwrap()
    }

    #[test]
    fn values_use_the_largest_exact_unit() {
        for (template, expected) in [
            ("{{a.rs A}} or {{a.rs A bytes}}", "1,048,576 or 1 MiB"),
            ("{{a.rs B bytes}}", "1,500 bytes"),
            ("{{a.rs B seconds}}", "25 min"),
            ("{{a.rs B milliseconds}}", "1,500 ms"),
            ("{{a.rs T}}", "90 s"),
        ] {
            assert_eq!(page(template).lines().last(), Some(expected));
        }
    }

    #[test]
    fn changed_constant_makes_the_page_stale() {
        let page = page("{{a.rs B}}");
        let findings = |source| {
            run_check(
                check,
                &[("a.rs", source), (TEMPLATE, "{{a.rs B}}"), (PAGE, &page)],
            )
        };
        assert!(findings(SOURCE).is_empty());
        assert!(findings("const B: u32 = 1501;")[0].contains("out of date"));
    }

    #[test]
    fn invalid_placeholders_are_reported_with_their_line() {
        for (placeholder, expected) in [
            ("{{a.rs C}}", "no constant C"),
            ("{{b.rs A}}", "not tracked"),
            ("{{a.rs}}", "expected a path"),
            ("{{a.rs A bits}}", "unknown unit"),
            ("{{a.rs T seconds}}", "remove the unit"),
            ("{{a.rs A}", "unbalanced"),
        ] {
            let findings = run_check(
                check,
                &[("a.rs", SOURCE), (TEMPLATE, &format!("\n{placeholder}"))],
            );
            assert!(
                findings[0].contains("a.md:2: ") && findings[0].contains(expected),
                "{findings:?}"
            );
        }
    }
}
