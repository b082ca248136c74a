//! Prints results to standard output, and all other messages to standard error. A closed pipe is not an error.
//!
//! Users and containers control much of the printed text, so every method except [`Output::bytes`] escapes control characters.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

use model::suggestion::CommandScope;

use crate::error::CtlError;
use crate::progress;

/// The colour of a word that `ctl` itself highlights.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Colour {
    Red = 31,
    Yellow = 33,
}

/// Standard output and standard error, and their terminal capabilities.
pub(crate) struct Output {
    stdout: io::Stdout,
    /// Standard output is a terminal.
    terminal: bool,
    /// Colours are enabled: standard output is a terminal, and `NO_COLOR` is not set (no-color.org).
    pub(crate) colours: bool,
    /// The flags that commands in notes and advice get.
    pub(crate) scope: CommandScope,
}

impl Output {
    /// Detects the capabilities of this process's streams.
    pub(crate) fn new() -> Self {
        let terminal = io::stdout().is_terminal();
        let colours = terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Self {
            stdout: io::stdout(),
            terminal,
            colours,
            scope: CommandScope::default(),
        }
    }

    /// Prints one line to standard output.
    pub(crate) fn line(&mut self, text: impl std::fmt::Display) -> Result<(), CtlError> {
        let _hidden = progress::suspend();
        exit_on_broken_pipe(writeln!(self.stdout, "{}", escape(&text.to_string())))
    }

    /// Prints one line to standard output, and completes the commands that it suggests.
    pub(crate) fn advice(&mut self, text: impl std::fmt::Display) -> Result<(), CtlError> {
        self.line(self.scope.complete(&text.to_string()))
    }

    /// Prints a line whose first word is coloured if colours are enabled.
    pub(crate) fn highlighted(
        &mut self,
        colour: Option<Colour>,
        word: &str,
        rest: impl std::fmt::Display,
    ) -> Result<(), CtlError> {
        let Some(colour) = colour.filter(|_| self.colours) else {
            return self.line(format_args!("{word}{rest}"));
        };
        let (colour, word, rest) = (colour as u8, escape(word), rest.to_string());
        self.bytes(format!("\x1b[{colour}m{word}\x1b[0m{}\n", escape(&rest)).as_bytes())
    }

    /// Prints human-readable text without adding a line break.
    pub(crate) fn text(&mut self, text: &str) -> Result<(), CtlError> {
        self.bytes(escape(text).as_bytes())
    }

    /// Prints JSON. The serializer leaves C1 controls in strings, so they are escaped here; a parser restores the original characters.
    pub(crate) fn json(&mut self, text: &str) -> Result<(), CtlError> {
        let escaped = replace_controls(text, |c| format!("\\u{:04x}", u32::from(c)));
        self.bytes(escaped.as_bytes())
    }

    /// Prints machine-readable data, such as YAML or the result of `-o jsonpath`: unmodified to a pipe or file, escaped on a terminal.
    pub(crate) fn data(&mut self, text: &str) -> Result<(), CtlError> {
        match self.terminal {
            true => self.text(text),
            false => self.bytes(text.as_bytes()),
        }
    }

    /// Prints and flushes unmodified bytes. Use it only for a container's own streams, which the user requested.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<(), CtlError> {
        let _hidden = progress::suspend();
        exit_on_broken_pipe(self.stdout.write_all(bytes).and_then(|()| self.stdout.flush()))
    }

    /// Prints one line to standard error, and completes the commands that it suggests.
    pub(crate) fn note(&mut self, text: impl std::fmt::Display) {
        let _hidden = progress::suspend();
        let text = self.scope.complete(&text.to_string());
        // The pipe may be closed, which must not cause a panic.
        writeln!(io::stderr(), "{}", escape(&text)).unwrap_or_default();
    }

    /// Prints one unaligned row after its table, as a watch does.
    pub(crate) fn row(&mut self, cells: Vec<String>) -> Result<(), CtlError> {
        let cells: Vec<String> = cells.into_iter().map(|cell| sanitize_cell(&cell)).collect();
        self.line(self.row_scope().complete(&cells.join("   ")))
    }

    /// Prints a table without borders, with two spaces between columns. No cell is truncated.
    pub(crate) fn table(&mut self, table: &Table) -> Result<(), CtlError> {
        let scope = self.row_scope();
        for line in table.lines() {
            self.line(scope.complete(&line))?;
        }
        Ok(())
    }

    /// Returns the flags for the commands in a table, whose rows can be from different namespaces.
    fn row_scope(&self) -> CommandScope {
        CommandScope {
            namespace: None,
            ..self.scope.clone()
        }
    }
}

/// Converts a broken pipe into a silent exit with code 0, because a reader such as `head` may close the pipe early.
fn exit_on_broken_pipe(result: io::Result<()>) -> Result<(), CtlError> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(CtlError::Exited(0)),
        other => other.map_err(CtlError::io("failed to write to standard output")),
    }
}

/// A text table with column headings.
#[derive(Debug, Default)]
pub(crate) struct Table {
    heading: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates an empty table with these column headings.
    pub(crate) fn new<'a>(heading: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            heading: heading.into_iter().map(str::to_owned).collect(),
            rows: Vec::new(),
        }
    }

    /// Adds a row.
    pub(crate) fn row(&mut self, cells: Vec<String>) {
        self.rows
            .push(cells.into_iter().map(|cell| sanitize_cell(&cell)).collect());
    }

    /// Returns the width of the widest cell in each column.
    fn widths(&self) -> Vec<usize> {
        let mut widths: Vec<usize> = self.heading.iter().map(|cell| cell.chars().count()).collect();
        for row in &self.rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = (*width).max(cell.chars().count());
            }
        }
        widths
    }

    /// Formats the rows as aligned lines, after the headings unless all of those are empty.
    pub(crate) fn lines(&self) -> Vec<String> {
        let widths = self.widths();
        let heading =
            std::iter::once(&self.heading).filter(|heading| heading.iter().any(|cell| !cell.is_empty()));
        heading.chain(&self.rows).map(|row| align(row, &widths)).collect()
    }
}

/// Replaces an empty cell with `-` and line breaks with spaces, so that each object takes one line. Escapes control characters, because
/// users and containers control the content of cells.
pub(crate) fn sanitize_cell(cell: &str) -> String {
    if cell.is_empty() {
        return "-".to_owned();
    }
    let line = cell.replace(['\n', '\r', '\t'], " ");
    escape(&line).into_owned()
}

/// Escapes control characters in the form `\u{1b}`.
fn escape(text: &str) -> Cow<'_, str> {
    replace_controls(text, |c| c.escape_unicode().to_string())
}

fn replace_controls(text: &str, replacement: fn(char) -> String) -> Cow<'_, str> {
    if !text.contains(is_terminal_control) {
        return Cow::Borrowed(text);
    }
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        match is_terminal_control(c) {
            true => safe.push_str(&replacement(c)),
            false => safe.push(c),
        }
    }
    Cow::Owned(safe)
}

/// Returns whether `c` is a C0 or C1 control (ECMA-48) other than line feed and tab, or a bidirectional override (UAX #9).
fn is_terminal_control(c: char) -> bool {
    (c.is_control() && !matches!(c, '\n' | '\t'))
        || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn align(row: &[String], widths: &[usize]) -> String {
    let mut line = String::new();
    for (cell, width) in row.iter().zip(widths) {
        line.push_str(cell);
        for _ in cell.chars().count()..width + 2 {
            line.push(' ');
        }
    }
    line.truncate(line.trim_end().len());
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_in_cells_are_escaped() {
        assert_eq!(sanitize_cell("a\u{1b}[2J\u{9b}\nb"), "a\\u{1b}[2J\\u{9b} b");
        assert_eq!(sanitize_cell("gr\u{fc}n \"a\""), "gr\u{fc}n \"a\"");
    }

    #[test]
    fn columns_are_aligned_and_empty_cells_show_a_dash() {
        let mut table = Table::new(["NAME", "AGE", "REASON"]);
        table.row(vec!["a".into(), "3m".into(), String::new()]);
        table.row(vec!["longer".into(), String::new(), "two\nlines".into()]);
        assert_eq!(
            table.lines(),
            ["NAME    AGE  REASON", "a       3m   -", "longer  -    two lines"]
        );
    }
}
