//! Adds the command groups and the examples to `--help` and to the manual pages.
//!
//! Only the full command definition gets them. A valid command line is parsed without it, so they do not slow down start-up.

#[cfg(test)]
mod tests;

use clap::Command;

/// The headings of `ctl --help`, each with its commands in display order. They follow `kubectl --help`.
const GROUPS: &[(&str, &str)] = &[
    ("Basic commands", "get create run expose set edit delete explain"),
    (
        "Deploy commands",
        "apply diff check simulate rollout scale autoscale history undo image",
    ),
    (
        "Troubleshooting and debugging commands",
        "ui why doctor describe logs events exec attach debug port-forward cp inspect seccomp top",
    ),
    (
        "Cluster management commands",
        "cluster volume token auth cordon uncordon drain taint dev",
    ),
    ("Advanced commands", "patch wait label annotate"),
    (
        "Settings and other commands",
        "config api-resources completion version",
    ),
];

/// The examples of all commands. A line such as `[ctl rollout undo]` starts the section of a command. Each example in a section is
/// two lines: a `#` comment and a command line.
const EXAMPLES: &str = include_str!("help/examples.txt");

/// One example in a command's help.
#[derive(Clone, Copy)]
struct Example {
    comment: &'static str,
    command_line: &'static str,
}

/// Returns `root` with grouped commands in its help, and with examples in the help of every subcommand.
pub(crate) fn extend(root: Command) -> Command {
    let template = root_template(&root);
    let name = root.get_name().to_owned();
    root.help_template(template)
        .mut_subcommands(|command| add_examples(command, &name))
}

/// Builds the help template of the root command. clap itself can list subcommands only under a single heading.
fn root_template(root: &Command) -> String {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let names = root.get_subcommands().map(Command::get_name);
    let width = names.map(str::len).max().unwrap_or_default();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template.push_str(&format!("\n{header}{heading}:{header:#}\n"));
        for command in names.split(' ').filter_map(|name| root.find_subcommand(name)) {
            let name = command.get_name();
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            template.push_str(&format!("  {literal}{name:width$}{literal:#}  {about}\n"));
        }
    }
    template.push_str(&format!("\n{header}Options:{header:#}\n{{options}}\n\n"));
    template + "Run `ctl COMMAND --help` for the options and examples of a command.\n"
}

fn add_examples(command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let header = command.get_styles().get_header();
    let examples: Vec<String> = examples(&command, &path)
        .iter()
        .map(|example| format!("  {}\n  {}", example.comment, example.command_line))
        .collect();
    let text = format!("{header}Examples:{header:#}\n{}", examples.join("\n\n"));
    command
        .after_help(text)
        .mut_subcommands(|child| add_examples(child, &path))
}

/// Returns the examples of the command at `path`. A command without a section shows the first example of each subcommand.
fn examples(command: &Command, path: &str) -> Vec<Example> {
    let heading = format!("[{path}]");
    let section = EXAMPLES.lines().skip_while(|line| *line != heading).skip(1);
    let mut lines = section.take_while(|line| !line.is_empty());
    let mut own = Vec::new();
    while let (Some(comment), Some(command_line)) = (lines.next(), lines.next()) {
        own.push(Example {
            comment,
            command_line,
        });
    }
    if !own.is_empty() {
        return own;
    }
    let first = |child: &Command| {
        let path = format!("{path} {}", child.get_name());
        examples(child, &path).first().copied()
    };
    command.get_subcommands().filter_map(first).collect()
}
