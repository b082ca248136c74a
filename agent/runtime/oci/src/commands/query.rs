//! The read-only subcommands `state ID`, `ps ID` and `list`. They do not take a container's lock.

use std::io::{self, Write};
use std::process::Command;

use base::error_chain;
use serde_json::Value;

use super::super::arguments::Arguments;
use super::super::state::{list_ids, owner_name, read_unlocked};
use super::super::{GlobalOptions, OciError, invalid};
use super::{print_json, step_error};

pub(super) fn state(globals: &GlobalOptions, arguments: &Arguments) -> Result<i32, OciError> {
    let (record, status) = read_unlocked(&globals.state_root, arguments.id()?)?;
    print_json(&record.to_oci_state(status));
    Ok(0)
}

enum Format {
    Table,
    Json,
}

fn parse_format(arguments: &Arguments) -> Result<Format, OciError> {
    match arguments.value("format") {
        Some("json") => Ok(Format::Json),
        None | Some("table" | "") => Ok(Format::Table),
        Some(other) => Err(invalid(format!(
            "invalid format option {other:?}: expected json or table"
        ))),
    }
}

pub(super) fn ps(globals: &GlobalOptions, arguments: &Arguments) -> Result<i32, OciError> {
    let (record, _) = read_unlocked(&globals.state_root, arguments.id()?)?;
    let pids = record.pids()?;
    match parse_format(arguments)? {
        Format::Json => println!("{}", serde_json::json!(pids)),
        Format::Table => {
            let given = arguments.positionals.get(1..).unwrap_or_default();
            let default = ["-ef".to_owned()];
            let options = if given.is_empty() { &default[..] } else { given };
            let output = Command::new("ps")
                .args(options)
                .output()
                .map_err(step_error("run ps (--format json does not need it)"))?;
            if !output.status.success() {
                return Err(invalid(format!(
                    "ps {}: {}",
                    options.join(" "),
                    String::from_utf8_lossy(&output.stderr).trim()
                )));
            }
            let text = String::from_utf8_lossy(&output.stdout);
            print_lines(&filter_ps_rows(&text, &pids)?)?;
        }
    }
    Ok(0)
}

/// Filters the output of ps to its header and the rows of `pids`.
fn filter_ps_rows(table: &str, pids: &[i32]) -> Result<String, OciError> {
    let mut lines = table.lines();
    let title = lines.next().unwrap_or_default();
    let column = title
        .split_whitespace()
        .position(|word| word == "PID")
        .ok_or_else(|| invalid("the output of ps has no PID column with these options"))?;
    let mut kept = format!("{title}\n");
    for line in lines {
        let pid = line
            .split_whitespace()
            .nth(column)
            .and_then(|word| word.parse().ok());
        if pid.is_some_and(|pid| pids.contains(&pid)) {
            kept.push_str(line);
            kept.push('\n');
        }
    }
    Ok(kept)
}

pub(super) fn list(globals: &GlobalOptions, arguments: &Arguments) -> Result<i32, OciError> {
    let mut found: Vec<Value> = Vec::new();
    let root = &globals.state_root;
    for id in list_ids(root)? {
        let one = read_unlocked(root, &id).and_then(|(record, status)| {
            let mut one = record.to_oci_state(status);
            one["owner"] = owner_name(root, &id)?.into();
            Ok(one)
        });
        match one {
            Ok(one) => found.push(one),
            Err(OciError::NoContainer { .. }) => {} // already deleted, or not a container directory
            // A corrupt record must not hide the other containers.
            Err(error) => globals.log.warn(&format!("{id}: {}", error_chain(&error))),
        }
    }
    match parse_format(arguments)? {
        _ if arguments.is_enabled("quiet") => {
            let ids: String = found
                .iter()
                .map(|one| format!("{}\n", one["id"].as_str().unwrap_or_default()))
                .collect();
            print_lines(&ids)?;
        }
        Format::Json => println!("{}", Value::Array(found)),
        Format::Table => print_lines(&format_table(&found))?,
    }
    Ok(0)
}

fn format_table(found: &[Value]) -> String {
    let titles = ["ID", "PID", "STATUS", "BUNDLE", "CREATED", "OWNER"];
    let mut rows = vec![titles.map(str::to_owned)];
    for one in found {
        rows.push(
            ["id", "pid", "status", "bundle", "created", "owner"].map(|name| match &one[name] {
                Value::String(text) => text.clone(),
                other => other.to_string(),
            }),
        );
    }
    // As in runc, columns are at least 12 characters wide, including three of padding.
    let mut widths = [12; 6];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count() + 3);
        }
    }
    let mut text = String::new();
    for row in &rows {
        let mut line = String::new();
        for (width, cell) in widths.iter().zip(row) {
            line.push_str(&format!("{cell:<width$}", width = *width));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Prints text. A closed pipe is not an error, because the reader needs no more output.
fn print_lines(text: &str) -> Result<(), OciError> {
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(step_error("write to standard output")(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ps_rows_are_filtered_by_the_pid_column() {
        let table = "UID   PID  PPID CMD\nroot   17     1 sleep 4\nroot    4    17 x\n";
        assert_eq!(
            filter_ps_rows(table, &[17]).unwrap(),
            "UID   PID  PPID CMD\nroot   17     1 sleep 4\n"
        );
        assert!(filter_ps_rows("A B\n", &[1]).is_err());
        assert!(filter_ps_rows("", &[1]).is_err());
    }
}
