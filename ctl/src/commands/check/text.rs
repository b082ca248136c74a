//! Prints a report for people. The totals come last, where they stay visible in a terminal.

use std::collections::BTreeMap;

use check::report::{Finding, ObjectReport, Report, StricterDefault, Verdict};

use crate::error::CtlError;
use crate::output::{Colour, Output, Table};

/// Most names in one line. `-o json` has all of them.
const NAMES_MAX: usize = 3;

pub(super) fn print(report: &Report, out: &mut Output) -> Result<(), CtlError> {
    for (verdict, word, colour) in [
        (Verdict::Affected, "affected", Colour::Yellow),
        (Verdict::Refused, "refused", Colour::Red),
    ] {
        for object in report.objects.iter().filter(|object| object.verdict == verdict) {
            out.highlighted(Some(colour), word, format_args!(": {}", subject(object)))?;
            for finding in &object.findings {
                out.line(format_args!("  {}", format_finding(object, finding)))?;
            }
            out.line("")?;
        }
    }
    print_defaults(report, out)?;
    print_gaps(report, out)?;
    let [accepted, affected, refused] =
        [Verdict::Accepted, Verdict::Affected, Verdict::Refused].map(|verdict| report.count(verdict));
    out.line(format_args!(
        "{accepted} accepted, {affected} affected, {refused} refused"
    ))
}

fn print_defaults(report: &Report, out: &mut Output) -> Result<(), CtlError> {
    let mut counts: BTreeMap<StricterDefault, usize> = BTreeMap::new();
    for default in report.objects.iter().flat_map(|object| &object.defaults) {
        *counts.entry(*default).or_default() += 1;
    }
    if counts.is_empty() {
        return Ok(());
    }
    let mut table = Table::new(["STRICTER DEFAULT", "WORKLOADS", "IF A PROGRAM NEEDS IT OFF, SET"]);
    for (default, count) in counts {
        let (effect, setting) = default.describe();
        table.row(vec![effect.to_owned(), count.to_string(), setting.to_owned()]);
    }
    out.table(&table)?;
    out.line("")
}

/// Prints the assumptions, and the input that was not checked.
fn print_gaps(report: &Report, out: &mut Output) -> Result<(), CtlError> {
    if !report.assumed_namespaces.is_empty() {
        let names = format_names(&report.assumed_namespaces);
        out.line(format_args!("create these namespaces first: {names}"))?;
    }
    if !report.other_files.is_empty() {
        out.line(format_args!(
            "skipped, not manifests: {}",
            format_names(&report.other_files)
        ))?;
    }
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for unchecked in &report.unchecked {
        by_reason
            .entry(&unchecked.reason)
            .or_default()
            .push(&unchecked.subject);
    }
    for (reason, subjects) in by_reason {
        let rest = format!(": {}: {reason}", subjects.join(", "));
        out.highlighted(Some(Colour::Yellow), "not checked", rest)?;
    }
    Ok(())
}

/// Returns `KIND NAMESPACE/NAME`, or the file for an entry that has only syntax errors.
fn subject(object: &ObjectReport) -> String {
    let ObjectReport {
        kind,
        namespace,
        name,
        ..
    } = object;
    match (kind.is_empty() && name.is_empty(), namespace.is_empty()) {
        (true, _) => object.file.clone().unwrap_or_default(),
        (false, true) => format!("{kind} {name}").trim().to_owned(),
        (false, false) => format!("{kind} {namespace}/{name}").trim().to_owned(),
    }
}

/// Formats a finding as `ctl apply` does: `FILE:LINE:COLUMN: PATH: MESSAGE`.
fn format_finding(object: &ObjectReport, finding: &Finding) -> String {
    let place = match (&object.file, finding.line, finding.column) {
        (Some(file), Some(line), Some(column)) => format!("{file}:{line}:{column}: "),
        _ => String::new(),
    };
    match finding.path.as_str() {
        "" => format!("{place}{}", finding.message),
        path => format!("{place}{path}: {}", finding.message),
    }
}

fn format_names(names: &[String]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
