//! Renders a clap command and its visible subcommands as Markdown.

use clap::{Arg, ArgAction, Command};

/// Returns one section for `root` and one for each visible subcommand, at any depth.
pub fn render(mut root: Command) -> String {
    // Building adds the parents' names to each usage line.
    root.build();
    let (mut page, name) = (String::new(), root.get_name().to_owned());
    write_command(&mut page, &root, &name);
    page
}

fn write_command(page: &mut String, command: &Command, path: &str) {
    let depth = path.matches(' ').count();
    let level = if depth < 2 { "##" } else { "###" };
    page.push_str(&format!("\n{level} {path}\n"));
    if let Some(about) = command.get_long_about().or(command.get_about()) {
        page.push_str(&format!("\n{}.\n", about.to_string().trim_end_matches('.')));
    }
    page.push_str(&format!("\n```text\n{}\n```\n", command.clone().render_usage()));
    let aliases: Vec<&str> = command.get_visible_aliases().collect();
    if !aliases.is_empty() {
        page.push_str(&format!("\nAliases: `{}`.\n", aliases.join("`, `")));
    }

    // Global options are listed once, with the root command.
    let rows: String = command
        .get_arguments()
        .filter(|argument| is_documented(argument) && (depth == 0 || !argument.is_global_set()))
        .map(argument_row)
        .collect();
    if !rows.is_empty() {
        page.push_str(&format!("\n| argument | description |\n|---|---|\n{rows}"));
    }

    if let Some(text) = command.get_after_help().map(ToString::to_string) {
        page.push_str(&match text.strip_prefix("Examples:\n") {
            Some(examples) => {
                let lines: Vec<&str> = examples.lines().map(str::trim_start).collect();
                format!("\nExamples:\n\n```sh\n{}\n```\n", lines.join("\n"))
            }
            None => format!("\n{text}\n"),
        });
    }

    for child in command.get_subcommands() {
        if !child.is_hide_set() && child.get_name() != "help" {
            write_command(page, child, &format!("{path} {}", child.get_name()));
        }
    }
}

fn is_documented(argument: &Arg) -> bool {
    !argument.is_hide_set() && !matches!(argument.get_action(), ArgAction::Help | ArgAction::Version)
}

fn argument_row(argument: &Arg) -> String {
    let name = match (argument.get_short(), argument.get_long()) {
        (Some(short), Some(_)) => format!("-{short}, {argument}"),
        _ => argument.to_string(),
    };
    let help = argument.get_long_help().or(argument.get_help());
    let help = help.map(ToString::to_string).unwrap_or_default();
    let mut description = format!("{}.", help.trim_end_matches('.').replace('\n', " "));
    let mut add_list = |label: &str, values: Vec<String>| {
        if !values.is_empty() {
            description.push_str(&format!(" {label}: `{}`.", values.join("`, `")));
        }
    };
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let visible = values.iter().filter(|value| !value.is_hide_set());
        add_list(
            "Values",
            visible.map(|value| value.get_name().to_owned()).collect(),
        );
        if !argument.is_hide_default_value_set() {
            let defaults = argument.get_default_values().iter();
            add_list(
                "Default",
                defaults.map(|value| value.display().to_string()).collect(),
            );
        }
    }
    let variable = argument.get_env().map(|name| name.display().to_string());
    add_list("Environment variable", variable.into_iter().collect());
    // An unescaped bar would close the table cell, even inside backticks.
    let escape = |cell: &str| cell.replace('|', "\\|");
    format!("| `{}` | {} |\n", escape(&name), escape(&description))
}
