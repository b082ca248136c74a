//! Checks the command groups, the examples and the generated CLI reference.

use std::ffi::OsString;

use clap::Command;
use daemon::markdown;

use super::{EXAMPLES, GROUPS, examples};

/// Returns every subcommand below `parent`, at any depth, with its full path.
fn descendants(parent: &Command, path: &str) -> Vec<(String, Command)> {
    let mut all = Vec::new();
    for child in parent.get_subcommands() {
        let path = format!("{path} {}", child.get_name());
        all.extend(descendants(child, &path));
        all.push((path, child.clone()));
    }
    all
}

/// Splits a command line as a shell does, up to the first pipe or redirection. Only single quotes are supported.
fn shell_arguments(line: &str) -> Vec<OsString> {
    let mut arguments = vec![String::new()];
    let mut is_quoted = false;
    for character in line.chars() {
        match character {
            '\'' => is_quoted = !is_quoted,
            '|' | '>' if !is_quoted => break,
            ' ' if !is_quoted => arguments.push(String::new()),
            _ => arguments.last_mut().unwrap().push(character),
        }
    }
    assert!(!is_quoted, "unclosed quote in: {line}");
    arguments.retain(|argument| !argument.is_empty());
    arguments.into_iter().map(OsString::from).collect()
}

#[test]
fn every_visible_command_is_in_exactly_one_group() {
    let root = crate::full_command();
    let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
    let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
    let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
    visible.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(grouped, visible);
}

#[test]
fn help_flag_prints_groups_and_examples() {
    for (line, expected) in [
        ("ctl --help", "\nDeploy commands:\n  apply  "),
        ("ctl --help", "--namespace"),
        ("ctl rollout undo -h", "\nExamples:\n  # "),
    ] {
        let Err(help) = crate::command_line::parse(&shell_arguments(line)) else {
            panic!("`{line}` printed no help")
        };
        assert!(help.to_string().contains(expected), "{line}: {help}");
    }
}

#[test]
fn every_command_has_examples_that_parse() {
    for (path, command) in descendants(&crate::full_command(), "ctl") {
        let examples = examples(&command, &path);
        assert!(!examples.is_empty(), "`{path}` has no example");
        for example in examples {
            let line = example.command_line;
            assert!(example.comment.starts_with("# "), "`{line}` has no comment");
            assert!(line.starts_with(&path), "`{line}` is not an example of `{path}`");
            if let Err(error) = crate::command_line::parse(&shell_arguments(line)) {
                panic!("{line}: {error}");
            }
        }
    }
}

#[test]
fn every_example_section_belongs_to_a_command() {
    let commands = descendants(&crate::full_command(), "ctl");
    for section in EXAMPLES.split("\n\n") {
        let heading = section.lines().next().unwrap();
        let exists = commands.iter().any(|(path, _)| heading == format!("[{path}]"));
        assert!(exists, "{heading} is not a command");
        assert_eq!(
            section.lines().count() % 2,
            1,
            "{heading} has an incomplete example"
        );
    }
}

fn reference_page() -> String {
    let root = crate::full_command();
    let mut page = "# ctl command reference\n\n\
        This page is generated from the help texts of `ctl`. To update it, run `BULKHEAD_UPDATE_DOCS=1 cargo test -p ctl`.\n\n\
        Exit codes: 0 success, 1 rejected or failed, 2 usage error, 3 cluster unreachable, 4 timeout.\n\
        `exec`, `attach` and an attached `run` or `debug` return the exit code of the container's process.\n\
        `diff` returns 1 if there are differences, and more than 1 after an error.\n"
        .to_owned();
    for (heading, names) in GROUPS {
        page.push_str(&format!(
            "\n**{heading}**\n\n| command | description |\n|---|---|\n"
        ));
        for name in names.split(' ') {
            let about = root.find_subcommand(name).unwrap().get_about().unwrap();
            page.push_str(&format!("| [`{name}`](#ctl-{name}) | {about} |\n"));
        }
    }
    page + &markdown::render(root)
}

#[test]
fn cli_reference_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/ctl.md");
    let page = reference_page();
    if std::env::var_os("BULKHEAD_UPDATE_DOCS").is_some_and(|value| value == "1") {
        std::fs::write(path, &page).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).is_ok_and(|committed| committed == page),
        "docs/reference/ctl.md is out of date; run `BULKHEAD_UPDATE_DOCS=1 cargo test -p ctl`"
    );
}
