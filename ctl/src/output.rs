//! What a verb shows: the answer on standard output, everything else on standard error. A closed pipe is no error.
//!
//! Users and containers control much of the printed text, so every method except [`Output::bytes`] escapes control characters.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

use crate::error::CtlError;

/// The colour of a word that `ctl` itself highlights.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Colour {
    Red = 31,
    Yellow = 33,
}

/// The two streams and what they can show.
pub(crate) struct Output {
    stdout: io::Stdout,
    /// Standard output is a terminal.
    terminal: bool,
    /// Colours are wanted: a terminal, and `NO_COLOR` is not set (no-color.org).
    pub(crate) colours: bool,
    /// Standard error is a terminal: progress may be drawn.
    pub(crate) progress: bool,
}

impl Output {
    /// The process's own streams.
    pub(crate) fn new() -> Self {
        let terminal = io::stdout().is_terminal();
        let colours = terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Self {
            stdout: io::stdout(),
            terminal,
            colours,
            progress: io::stderr().is_terminal(),
        }
    }

    /// One line of the answer.
    pub(crate) fn line(&mut self, text: impl std::fmt::Display) -> Result<(), CtlError> {
        closed_is_fine(writeln!(self.stdout, "{}", escape(&text.to_string())))
    }

    /// A line that begins with a word, coloured if colours are wanted.
    pub(crate) fn highlighted(
        &mut self,
        colour: Option<Colour>,
        word: &str,
        rest: impl std::fmt::Display,
    ) -> Result<(), CtlError> {
        let Some(colour) = colour.filter(|_| self.colours) else {
            return self.line(format_args!("{word}{rest}"));
        };
        closed_is_fine(write!(
            self.stdout,
            "\x1b[{}m{}\x1b[0m",
            colour as u8,
            escape(word)
        ))?;
        self.line(rest)
    }

    /// Several lines for people, without an added line break.
    pub(crate) fn text(&mut self, text: &str) -> Result<(), CtlError> {
        self.bytes(escape(text).as_bytes())
    }

    /// JSON text. The serializer leaves C1 controls in strings; a parser reads these escapes back as the original characters.
    pub(crate) fn json(&mut self, text: &str) -> Result<(), CtlError> {
        let escaped = replace_controls(text, |c| format!("\\u{:04x}", u32::from(c)));
        self.bytes(escaped.as_bytes())
    }

    /// Data that a program may read, such as YAML or the result of `-o jsonpath`. It is exact in a pipe or file and escaped on a terminal.
    pub(crate) fn data(&mut self, text: &str) -> Result<(), CtlError> {
        match self.terminal {
            true => self.text(text),
            false => self.bytes(text.as_bytes()),
        }
    }

    /// Unmodified bytes, flushed at once. Only for a container's own streams, which the user asked to see.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<(), CtlError> {
        closed_is_fine(self.stdout.write_all(bytes).and_then(|()| self.stdout.flush()))
    }

    /// A line beside the answer.
    pub(crate) fn note(&mut self, text: impl std::fmt::Display) {
        // Who reads both streams through a pipe may have left: that is no reason to panic.
        writeln!(io::stderr(), "{}", escape(&text.to_string())).unwrap_or_default();
    }

    /// A row that comes after its table was printed.
    pub(crate) fn row(&mut self, cells: Vec<String>) -> Result<(), CtlError> {
        let cells: Vec<String> = cells.into_iter().map(|cell| clean(&cell)).collect();
        self.line(cells.join("   "))
    }

    /// A table: no borders, two spaces between columns, the last column uncut.
    pub(crate) fn table(&mut self, table: &Table) -> Result<(), CtlError> {
        for line in table.lines() {
            self.line(line)?;
        }
        Ok(())
    }
}

/// The reader of a pipe may leave when it has seen enough: the process then ends quietly, as `yes | head` does.
fn closed_is_fine(result: io::Result<()>) -> Result<(), CtlError> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(CtlError::Exited(0)),
        other => other.map_err(CtlError::io("failed to write to standard output")),
    }
}

/// Rows below a heading.
#[derive(Debug, Default)]
pub(crate) struct Table {
    heading: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// A table with these columns.
    pub(crate) fn new<'a>(heading: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            heading: heading.into_iter().map(str::to_owned).collect(),
            rows: Vec::new(),
        }
    }

    /// Adds a row.
    pub(crate) fn row(&mut self, cells: Vec<String>) {
        self.rows
            .push(cells.into_iter().map(|cell| clean(&cell)).collect());
    }

    /// Width of each column, for rows that are printed as they come.
    fn widths(&self) -> Vec<usize> {
        let mut widths: Vec<usize> = self.heading.iter().map(|cell| cell.chars().count()).collect();
        for row in &self.rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = (*width).max(cell.chars().count());
            }
        }
        widths
    }

    /// The heading (when there is one) and the rows as lines.
    pub(crate) fn lines(&self) -> Vec<String> {
        let widths = self.widths();
        let heading =
            std::iter::once(&self.heading).filter(|heading| heading.iter().any(|cell| !cell.is_empty()));
        heading.chain(&self.rows).map(|row| align(row, &widths)).collect()
    }
}

/// An empty cell shows as `-`, a line break as a space, so that one object stays one line. Programs and containers write into cells, and
/// nothing of theirs is an order to the terminal.
fn clean(cell: &str) -> String {
    if cell.is_empty() {
        return "-".to_owned();
    }
    let line = cell.replace(['\n', '\r', '\t'], " ");
    escape(&line).into_owned()
}

/// Shows control characters as `\u{1b}`.
fn escape(text: &str) -> Cow<'_, str> {
    replace_controls(text, |c| c.escape_unicode().to_string())
}

fn replace_controls(text: &str, replacement: fn(char) -> String) -> Cow<'_, str> {
    if !text.contains(controls_terminal) {
        return Cow::Borrowed(text);
    }
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        match controls_terminal(c) {
            true => safe.push_str(&replacement(c)),
            false => safe.push(c),
        }
    }
    Cow::Owned(safe)
}

/// C0 and C1 controls (ECMA-48) except line feed and tab, and the characters that reorder text (UAX #9).
fn controls_terminal(c: char) -> bool {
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
    fn no_cell_gives_orders_to_the_terminal() {
        assert_eq!(clean("a\u{1b}[2J\u{9b}\nb"), "a\\u{1b}[2J\\u{9b} b");
        assert_eq!(clean("gr\u{fc}n \"a\""), "gr\u{fc}n \"a\"");
    }

    #[test]
    fn columns_line_up_and_empty_cells_show() {
        let mut table = Table::new(["NAME", "AGE", "REASON"]);
        table.row(vec!["a".into(), "3m".into(), String::new()]);
        table.row(vec!["longer".into(), String::new(), "two\nlines".into()]);
        assert_eq!(
            table.lines(),
            ["NAME    AGE  REASON", "a       3m   -", "longer  -    two lines"]
        );
    }
}
