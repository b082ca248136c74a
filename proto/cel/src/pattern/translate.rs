//! Rewrites a pattern from Go's syntax to that of the `regex` crate, and estimates its compiled size.
//!
//! In Go, `\d`, `\s`, `\w` and `\b` are ASCII only; `\Q...\E`, octal escapes and `\p{^Greek}` exist; and `\<`, a stray `{` and, within a
//! class, `[`, `&&`, `--` and `~~` are literals. Invalid syntax is copied unchanged, so that the crate reports it.

/// The estimated size of an ASCII literal or range. The automaton reads bytes, so the size grows with the number of UTF-8 sequences that
/// can match.
const ASCII_BYTES: usize = 128;
/// The estimated size of `.`, a negated class or a non-ASCII range.
const NON_ASCII_BYTES: usize = 1 << 10;
/// The estimated size of a Unicode class such as `\p{L}`.
const UNICODE_CLASS_BYTES: usize = 32 << 10;
/// Case folding visits every code point of a class. This extra size is added to the estimate to account for that compile time.
const FOLDING_BYTES: usize = 256 << 10;

const SURROGATES: std::ops::Range<u32> = 0xD800..0xE000;

/// The estimated size of a pattern or of a part of it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    pub(super) positions: usize,
    pub(super) bytes: usize,
}

impl Size {
    fn plus(self, other: Self) -> Self {
        Self {
            positions: self.positions.saturating_add(other.positions),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }

    fn times(self, count: usize) -> Self {
        Self {
            positions: self.positions.saturating_mul(count),
            bytes: self.bytes.saturating_mul(count),
        }
    }
}

pub(super) fn from_go(source: &str) -> (String, Size) {
    let mut translator = Translator {
        rest: source,
        ..Translator::default()
    };
    while let Some(next) = translator.next() {
        translator.token(next);
    }
    let folding = Size {
        positions: 0,
        bytes: FOLDING_BYTES,
    };
    let size = translator.total.plus(folding.times(translator.folded_classes));
    (translator.output, size)
}

#[derive(Default)]
struct Translator<'a> {
    rest: &'a str,
    output: String,
    /// The size so far of the innermost open group, or of the pattern.
    group: Size,
    /// The size so far of each enclosing group.
    enclosing: Vec<Size>,
    /// The size of the operand of a following repetition.
    operand: Size,
    total: Size,
    ignores_case: bool,
    folded_classes: usize,
}

/// The meaning of an escape or of a class member.
enum Item {
    Character(char),
    /// A character class in the `regex` crate's syntax, with its estimated size in bytes.
    Class(String, usize),
    /// Text that is copied to the output unchanged: an assertion, or an escape that the `regex` crate accepts or rejects by itself.
    Verbatim(String),
}

impl Translator<'_> {
    fn next(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    fn eat(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn grow(&mut self, size: Size) {
        (self.group, self.total) = (self.group.plus(size), self.total.plus(size));
    }

    fn atom(&mut self, bytes: usize) {
        self.operand = Size { positions: 1, bytes };
        self.grow(self.operand);
    }

    fn token(&mut self, next: char) {
        match next {
            '\\' if self.eat("Q") => {
                while !self.eat("\\E")
                    && let Some(next) = self.next()
                {
                    let bytes = self.write(Item::Character(next));
                    self.atom(bytes);
                }
            }
            '\\' => {
                let item = self.escape();
                let bytes = self.write(item);
                self.atom(bytes);
            }
            '[' => self.class(),
            '(' => self.open_group(),
            ')' => {
                self.output.push(')');
                self.operand = self.group;
                self.group = self.group.plus(self.enclosing.pop().unwrap_or_default());
            }
            '{' if self.repetition() => {}
            '*' | '+' | '?' | '|' => {
                self.output.push(next);
                let branch = Size {
                    positions: 0,
                    bytes: ASCII_BYTES,
                };
                self.operand = self.operand.plus(branch);
                self.grow(branch);
            }
            '.' | '^' | '$' => {
                self.output.push(next);
                self.atom(if next == '.' { NON_ASCII_BYTES } else { ASCII_BYTES });
            }
            _ => {
                let bytes = self.write(Item::Character(next));
                self.atom(bytes);
            }
        }
    }

    /// Writes an item and returns its estimated bytes.
    fn write(&mut self, item: Item) -> usize {
        match item {
            Item::Character(character) => {
                match character.is_ascii_punctuation() {
                    true => self.output.push_str(&format!("\\x{:02x}", u32::from(character))),
                    false => self.output.push(character),
                }
                // `k` and `s` also fold to a non-ASCII letter.
                ASCII_BYTES * character.len_utf8() * if self.ignores_case { 2 } else { 1 }
            }
            Item::Class(text, bytes) => {
                self.output.push_str(&text);
                self.folded_classes += usize::from(self.ignores_case && bytes >= NON_ASCII_BYTES);
                bytes
            }
            Item::Verbatim(text) => {
                self.output.push_str(&text);
                ASCII_BYTES
            }
        }
    }

    /// Translates the start of a group. Every group becomes non-capturing, because no caller reads submatches. This also allows the group
    /// names that only Go accepts.
    fn open_group(&mut self) {
        self.enclosing.push(std::mem::take(&mut self.group));
        let named = self.rest.strip_prefix("?P<").or(self.rest.strip_prefix("?<"));
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let named = named.and_then(|name| name.trim_start_matches(is_word).strip_prefix('>'));
        self.rest = named.unwrap_or(self.rest);
        if named.is_some() || !self.eat("?") {
            return self.output.push_str("(?:");
        }
        let rest = self
            .rest
            .trim_start_matches(|c: char| c.is_ascii_alphabetic() || c == '-');
        let flags = &self.rest[..self.rest.len() - rest.len()];
        self.ignores_case |= flags.contains('i');
        self.output.push_str("(?");
        self.output.push_str(flags);
        self.rest = rest;
        if self.eat(":") {
            self.output.push(':');
        }
    }

    /// Translates `2}`, `2,}` or `2,5}` after a brace. Returns false for any other text, which makes the brace a literal.
    fn repetition(&mut self) -> bool {
        let rest = self
            .rest
            .trim_start_matches(|c: char| c.is_ascii_digit() || c == ',');
        let counts = &self.rest[..self.rest.len() - rest.len()];
        let number = |text: &str| {
            text.parse::<usize>()
                .ok()
                .filter(|number| number.to_string() == text)
        };
        let count = match counts.split_once(',') {
            None => number(counts),
            Some((least, "")) => number(least),
            Some((least, most)) => number(least).and(number(most)),
        };
        let (Some(count), Some(rest)) = (count, rest.strip_prefix('}')) else {
            return false;
        };
        self.output.push_str(&format!("{{{counts}}}"));
        self.rest = rest;
        // The size already includes the first occurrence of the operand.
        self.grow(self.operand.times(count.saturating_sub(1)));
        self.operand = self.operand.times(count.max(1));
        true
    }

    /// Reads the text after a backslash.
    fn escape(&mut self) -> Item {
        let is_octal = |text: &str| text.starts_with(|c: char| c.is_digit(8));
        let ascii = |members: &str| Item::Class(format!("[{members}]"), 4 * ASCII_BYTES);
        let negated = |members: &str| Item::Class(format!("[^{members}]"), NON_ASCII_BYTES);
        let Some(next) = self.next() else {
            return Item::Verbatim("\\".to_owned());
        };
        match next {
            'd' => Item::Class("[0-9]".to_owned(), ASCII_BYTES),
            'D' => negated("0-9"),
            's' => ascii(r"\t\n\f\r "),
            'S' => negated(r"\t\n\f\r "),
            'w' => ascii("0-9A-Za-z_"),
            'W' => negated("0-9A-Za-z_"),
            'b' | 'B' => Item::Verbatim(format!("(?-u:\\{next})")),
            'p' | 'P' => {
                let name = self.argument(1);
                let (sign, name) = match name.strip_prefix('^') {
                    Some(name) => (if next == 'p' { 'P' } else { 'p' }, name),
                    None => (next, name.as_str()),
                };
                Item::Class(format!("\\{sign}{{{name}}}"), UNICODE_CLASS_BYTES)
            }
            'x' => {
                let digits = self.argument(2);
                // Go accepts surrogate code points, which no string contains. They are replaced with the unassigned code point that
                // precedes them.
                let code = u32::from_str_radix(&digits, 16).ok();
                let code = code.map(|code| {
                    if SURROGATES.contains(&code) {
                        SURROGATES.start - 1
                    } else {
                        code
                    }
                });
                let character = code.and_then(char::from_u32);
                character.map_or_else(|| Item::Verbatim(format!("\\x{{{digits}}}")), Item::Character)
            }
            // A single digit other than 0 would be a backreference.
            '0'..='7' if next == '0' || is_octal(self.rest) => {
                let mut code = next.to_digit(8).unwrap_or_default();
                for _ in 0..2 {
                    if is_octal(self.rest) {
                        code = code * 8
                            + self
                                .next()
                                .and_then(|digit| digit.to_digit(8))
                                .unwrap_or_default();
                    }
                }
                Item::Character(char::from_u32(code).unwrap_or_default())
            }
            _ if next.is_ascii() && !next.is_ascii_alphanumeric() => Item::Character(next),
            _ => Item::Verbatim(format!("\\{next}")),
        }
    }

    /// Reads `{text}`, or else `length` characters. An unclosed brace is returned with the text, which is then invalid.
    fn argument(&mut self, length: usize) -> String {
        let Some(braced) = self.rest.strip_prefix('{') else {
            return (0..length).filter_map(|_| self.next()).collect();
        };
        let (text, rest) = braced.split_once('}').unwrap_or((self.rest, ""));
        self.rest = rest;
        text.to_owned()
    }

    /// Translates the text after an opening bracket.
    fn class(&mut self) {
        let is_negated = self.eat("^");
        self.output.push_str(if is_negated { "[^" } else { "[" });
        let mut bytes = if is_negated { NON_ASCII_BYTES } else { 0 };
        // A closing bracket in the first position is a member.
        while let Some(member) = self.member() {
            let starts_range = !matches!(member, Item::Class(..)) && !self.rest.starts_with("-]");
            bytes += self.write(member);
            if starts_range
                && self.eat("-")
                && let Some(end) = self.member()
            {
                self.output.push('-');
                if !matches!(end, Item::Character(end) if end.is_ascii()) {
                    bytes += NON_ASCII_BYTES;
                    self.folded_classes += usize::from(self.ignores_case);
                }
                self.write(end);
            }
            if self.eat("]") {
                self.output.push(']');
                break;
            }
        }
        self.atom(bytes);
    }

    fn member(&mut self) -> Option<Item> {
        let is_name = |c: char| c.is_ascii_lowercase() || c == '^';
        let posix = self.rest.strip_prefix("[:");
        if let Some(rest) = posix.and_then(|name| name.trim_start_matches(is_name).strip_prefix(":]")) {
            let class = self.rest[..self.rest.len() - rest.len()].to_owned();
            self.rest = rest;
            let bytes = if class.contains('^') {
                NON_ASCII_BYTES
            } else {
                4 * ASCII_BYTES
            };
            return Some(Item::Class(class, bytes));
        }
        Some(match self.next()? {
            '\\' => self.escape(),
            next => Item::Character(next),
        })
    }
}
