//! Emulates an xterm with `avt`, and renders its rows as spans of text. It does no I/O.

use avt::{Cell, Color, Pen, Row, ScreenKind, Terminal};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::utf8::Decoder;

/// Lines above the screen that the user can scroll back to.
const SCROLLBACK_LINES_MAX: usize = 5000;
/// The bounds of the number of columns and of rows. A wide character needs two columns.
const SIDE_MIN: u16 = 2;
const SIDE_MAX: u16 = 500;
/// No sequence that [`Screen::respond_to_query`] recognizes is longer.
const QUERY_BYTES_MAX: usize = 4;
const ESCAPE: char = '\x1b';

#[derive(Clone, Copy, Deserialize)]
pub(super) struct Size {
    pub(super) columns: u16,
    pub(super) rows: u16,
}

impl Size {
    fn clamp(self) -> (usize, usize) {
        (
            self.columns.clamp(SIDE_MIN, SIDE_MAX).into(),
            self.rows.clamp(SIDE_MIN, SIDE_MAX).into(),
        )
    }
}

pub(super) struct Screen {
    decoder: Decoder,
    terminal: Terminal,
    /// The start of the latest escape sequence.
    sequence: String,
    /// How many lines the view is scrolled back.
    scrolled: usize,
    /// The rows that the browser has.
    sent: Vec<Value>,
}

impl Screen {
    pub(super) fn new(size: Size) -> Self {
        let (columns, rows) = size.clamp();
        Self {
            decoder: Decoder::default(),
            terminal: Terminal::with_scrollback(columns, rows, Some(SCROLLBACK_LINES_MAX))
                .expect("a clamped size is not zero"),
            sequence: String::new(),
            scrolled: 0,
            sent: Vec::new(),
        }
    }

    pub(super) fn size(&self) -> Size {
        let (columns, rows) = self.terminal.size();
        let side = |length| u16::try_from(length).unwrap_or(SIDE_MAX);
        Size {
            columns: side(columns),
            rows: side(rows),
        }
    }

    pub(super) fn resize(&mut self, size: Size) {
        let (columns, rows) = size.clamp();
        self.terminal.resize(columns, rows);
    }

    /// Moves the view towards the start of the scrollback, or with a negative number towards the end.
    pub(super) fn scroll(&mut self, lines: isize) {
        self.scrolled = self
            .scrolled
            .saturating_add_signed(lines)
            .min(self.scrollback_lines());
    }

    /// Processes a program's output, and returns the responses to its queries.
    pub(super) fn write(&mut self, bytes: &[u8]) -> String {
        let mut responses = String::new();
        let text = self.decoder.decode(bytes);
        // Each piece ends where a query may end, so a response describes the screen at that point.
        for piece in text.split_inclusive(['c', 'n']) {
            self.terminal.feed(piece);
            if let Some(start) = piece.rfind(ESCAPE) {
                self.sequence.clear();
                self.sequence.push_str(&piece[start..]);
            } else if self.sequence.len() <= QUERY_BYTES_MAX {
                self.sequence.push_str(piece);
            }
            self.respond_to_query(&mut responses);
        }
        responses
    }

    /// Returns the input for pasted text. Control characters are removed, so the text cannot leave the brackets or press CTRL-C.
    pub(super) fn encode_paste(&self, text: &str) -> String {
        let mut text = text.replace("\r\n", "\r").replace('\n', "\r");
        text.retain(|character| !character.is_control() || matches!(character, '\r' | '\t'));
        match self.terminal.bracketed_paste_mode() {
            true => format!("\x1b[200~{text}\x1b[201~"),
            false => text,
        }
    }

    /// Returns the rows that differ from those of the previous call.
    pub(super) fn render_changes(&mut self, exit_code: Option<i32>) -> Value {
        self.scroll(0);
        let (cursor, height) = (self.terminal.cursor(), self.terminal.size().1);
        let cursor_row = (cursor.visible && exit_code.is_none()).then_some(cursor.row + self.scrolled);
        let lines = self
            .terminal
            .screen()
            .all_rows()
            .skip(self.scrollback_lines() - self.scrolled)
            .take(height);
        let render = |(row, line)| render_line(line, (cursor_row == Some(row)).then_some(cursor.col));
        let rows: Vec<Value> = lines.enumerate().map(render).collect();
        let changed = rows
            .iter()
            .enumerate()
            .filter(|(row, spans)| self.sent.get(*row) != Some(*spans));
        let update = json!({
            "rows": height,
            "changed": changed.collect::<Vec<_>>(),
            "scrolled": self.scrolled,
            "applicationCursor": self.terminal.cursor_key_app_mode(),
            "alternate": self.terminal.active_screen_kind() == ScreenKind::Alternate,
            "exitCode": exit_code,
        });
        self.sent = rows;
        update
    }

    /// Responds to the queries of xterm's ctlseqs for which programs wait. `avt` was written for recordings, and ignores them.
    fn respond_to_query(&self, responses: &mut String) {
        match self.sequence.as_str() {
            // Primary Device Attributes: a VT100 with Advanced Video.
            "\x1b[c" | "\x1b[0c" => responses.push_str("\x1b[?1;2c"),
            // Cursor Position Report.
            "\x1b[6n" => {
                let (cursor, columns) = (self.terminal.cursor(), self.terminal.size().0);
                responses.push_str(&format!(
                    "\x1b[{};{}R",
                    cursor.row + 1,
                    columns.min(cursor.col + 1)
                ));
            }
            _ => {}
        }
    }

    fn scrollback_lines(&self) -> usize {
        self.terminal
            .screen()
            .all_rows()
            .count()
            .saturating_sub(self.terminal.size().1)
    }
}

fn render_line(line: &Row, cursor: Option<usize>) -> Value {
    // After a character in the last column, the cursor is beyond it until the next character wraps.
    let cursor = cursor.map(|column| column.min(line.len() - 1));
    let is_blank = |&(column, cell): &(usize, &Cell)| *cell == Cell::default() && cursor != Some(column);
    let mut cells: Vec<(usize, &Cell)> = line
        .cells()
        .iter()
        .enumerate()
        .filter(|(_, cell)| cell.width() > 0)
        .collect();
    while cells.last().is_some_and(is_blank) {
        cells.pop();
    }
    // A glyph outside ASCII may come from a font with another width. It gets its own span, whose width the browser fixes.
    let is_plain = |&(column, cell): &(usize, &Cell)| cell.char().is_ascii() && cursor != Some(column);
    let spans = cells.chunk_by(|a, b| a.1.pen() == b.1.pen() && is_plain(a) && is_plain(b));
    let render = |span: &[(usize, &Cell)]| {
        let (column, pen) = (span[0].0, span[0].1.pen());
        json!({
            "text": span.iter().map(|(_, cell)| cell.char()).collect::<String>(),
            "cells": span.iter().map(|(_, cell)| usize::from(cell.width())).sum::<usize>(),
            "foreground": render_colour(pen.foreground()),
            "background": render_colour(pen.background()),
            "styles": styles(pen, cursor == Some(column)),
        })
    };
    spans.map(render).collect()
}

fn render_colour(colour: Option<Color>) -> Value {
    match colour {
        None => Value::Null,
        Some(Color::Indexed(index)) => index.into(),
        Some(Color::RGB(rgb)) => format!("#{:02x}{:02x}{:02x}", rgb.r, rgb.g, rgb.b).into(),
    }
}

fn styles(pen: &Pen, has_cursor: bool) -> Vec<&'static str> {
    let styles = [
        ("bold", pen.is_bold()),
        ("dim", pen.is_faint()),
        ("italic", pen.is_italic()),
        ("underline", pen.is_underline()),
        ("inverse", pen.is_inverse()),
        ("cursor", has_cursor),
    ];
    styles
        .into_iter()
        .filter_map(|(name, is_set)| is_set.then_some(name))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn screen(output: &str) -> Screen {
        let mut screen = Screen::new(Size { columns: 10, rows: 2 });
        screen.write(output.as_bytes());
        screen
    }

    /// Returns the text of the changed rows.
    fn changed_text(screen: &mut Screen) -> Vec<String> {
        let update = screen.render_changes(Some(0));
        let text = |row: &Value| {
            row[1]
                .as_array()
                .unwrap()
                .iter()
                .map(|span| span["text"].as_str().unwrap())
                .collect()
        };
        update["changed"].as_array().unwrap().iter().map(text).collect()
    }

    #[test]
    fn spans_split_at_attributes_wide_characters_and_the_cursor() {
        let update = screen("ab\x1b[1;31mc\x1b[0m世").render_changes(None);
        let spans = update["changed"][0][1].as_array().unwrap().iter();
        let spans: Value = spans
            .map(|span| json!([span["text"], span["cells"], span["foreground"], span["styles"]]))
            .collect();
        let expected = json!([
            ["ab", 2, null, []],
            ["c", 1, 1, ["bold"]],
            ["世", 2, null, []],
            [" ", 1, null, ["cursor"]]
        ]);
        assert_eq!(spans, expected);
    }

    #[test]
    fn only_changed_rows_are_sent() {
        let mut screen = screen("one\r\ntwo");
        assert_eq!(changed_text(&mut screen), ["one", "two"]);
        screen.write(b"!");
        assert_eq!(changed_text(&mut screen), ["two!"]);
    }

    #[test]
    fn clipboard_title_and_link_sequences_have_no_effect() {
        let mut screen = screen("");
        let responses = screen
            .write(b"\x1b]52;c;?\x07\x1b]0;title\x07\x1b[21t\x1b]8;;http://example.com\x07a\x1b]8;;\x07");
        assert_eq!(responses, "");
        assert_eq!(changed_text(&mut screen), ["a", ""]);
    }

    #[test]
    fn cursor_position_is_reported_even_if_the_query_is_split() {
        assert_eq!(screen("\r\nabc\x1b[").write(b"6n"), "\x1b[2;4R");
    }

    #[test]
    fn paste_cannot_leave_its_brackets() {
        let text = "a\x1b[201~\x03\r\nb\n";
        assert_eq!(screen("").encode_paste(text), "a[201~\rb\r");
        assert_eq!(
            screen("\x1b[?2004h").encode_paste(text),
            "\x1b[200~a[201~\rb\r\x1b[201~"
        );
    }

    #[test]
    fn scrollback_and_size_are_limited() {
        let mut screen = screen(&"line\r\n".repeat(2 * SCROLLBACK_LINES_MAX));
        screen.scroll(isize::MAX);
        assert_eq!(screen.scrolled, SCROLLBACK_LINES_MAX);
        screen.resize(Size {
            columns: u16::MAX,
            rows: 0,
        });
        assert_eq!((screen.size().columns, screen.size().rows), (SIDE_MAX, SIDE_MIN));
    }
}
