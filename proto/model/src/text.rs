//! Formats user input for messages, escaping invisible characters and terminal control sequences. Also detects lookalike
//! characters, which come from web pages, word processors and non-Latin keyboards.

pub use cel::text::{escape_unprintable, excerpt};

/// The number of lines above a syntax error to search for its cause. After a lookalike colon, the parser fails only on the next
/// line.
const LINES_ABOVE: usize = 2;
/// The length of the part of a line that is searched. Each lookalike character costs a pass over that part.
const LINE_BYTES_MAX: usize = 512;

/// The class of a lookalike or invisible character.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lookalike {
    /// A space that YAML does not treat as white space.
    Space(&'static str),
    /// An invisible character.
    Invisible(&'static str),
    /// A byte order mark, left by concatenating files.
    ByteOrderMark,
    Quote(char),
    Dash,
    Colon,
    /// The full-width form of an ASCII character.
    FullWidth(char),
}

fn classify(c: char) -> Option<Lookalike> {
    Some(match c {
        '\u{a0}' | '\u{202f}' => Lookalike::Space("a no-break space"),
        '\u{1680}' | '\u{2000}'..='\u{200a}' | '\u{205f}' => Lookalike::Space("a typographic space"),
        '\u{3000}' => Lookalike::Space("a full-width space"),
        '\u{ad}' => Lookalike::Invisible("a soft hyphen"),
        '\u{200b}' => Lookalike::Invisible("a zero-width space"),
        '\u{200c}' | '\u{200d}' => Lookalike::Invisible("a zero-width joiner"),
        '\u{2060}' => Lookalike::Invisible("a word joiner"),
        '\u{feff}' => Lookalike::ByteOrderMark,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
            Lookalike::Invisible("a mark of the direction of writing")
        }
        '\u{85}' | '\u{2028}' | '\u{2029}' => Lookalike::Invisible("a line separator"),
        '\u{201c}'..='\u{201f}' | '\u{2033}' | '\u{ab}' | '\u{bb}' | '\u{ff02}' => Lookalike::Quote('"'),
        '\u{2018}'..='\u{201b}' | '\u{2032}' | '\u{b4}' | '\u{2039}' | '\u{203a}' | '\u{ff07}' => {
            Lookalike::Quote('\'')
        }
        '\u{2010}'..='\u{2015}' | '\u{2212}' | '\u{fe63}' | '\u{ff0d}' => Lookalike::Dash,
        '\u{ff1a}' | '\u{fe55}' | '\u{a789}' | '\u{2236}' => Lookalike::Colon,
        '\u{ff01}'..='\u{ff5e}' => Lookalike::FullWidth(char::from_u32(u32::from(c) - 0xfee0)?),
        _ => return None,
    })
}

/// Names the character and its fix: `a no-break space (U+00A0); type a plain one`.
fn describe_lookalike(c: char, like: Lookalike) -> String {
    let (name, instead) = match like {
        Lookalike::Space(name) => (name, "type a plain space".to_owned()),
        Lookalike::Invisible(name) => (name, "remove it".to_owned()),
        Lookalike::ByteOrderMark => (
            "a byte-order mark",
            "remove it; if a second file begins here, write `---` before it".to_owned(),
        ),
        Lookalike::Quote(quote) => ("a typographic quote", format!("type {quote}")),
        Lookalike::Dash => ("a typographic dash", "type -".to_owned()),
        Lookalike::Colon => ("not the colon of YAML", "type : and a space".to_owned()),
        Lookalike::FullWidth(plain) => ("a full-width character", format!("type {plain}")),
    };
    format!("{name} (U+{:04X}): {instead}", u32::from(c))
}

/// Returns advice if a message quotes a lookalike character, raw or escaped by [`excerpt`]. That character may be the only mistake.
pub fn lookalike_hint(message: &str) -> Option<String> {
    let raw = message
        .char_indices()
        .find_map(|(at, c)| Some((at, c, classify(c)?)));
    let escape = message.match_indices("\\u{").find_map(|(at, start)| {
        let (code, _) = message[at + start.len()..].split_once(|c: char| !c.is_ascii_hexdigit())?;
        let c = char::from_u32(u32::from_str_radix(code, 16).ok()?)?;
        Some((at, c, classify(c)?))
    });
    let (_, c, like) = raw.into_iter().chain(escape).min_by_key(|(at, ..)| *at)?;
    Some(format!(
        "`{}` is {}",
        escape_unprintable(&c.to_string()),
        describe_lookalike(c, like)
    ))
}

/// Searches line `number` and the lines just above it for a character that only resembles YAML syntax. Returns its line, its
/// column and advice. Lines and columns are 0-based.
pub(crate) fn find_syntax_lookalike(text: &str, number: usize) -> Option<(usize, usize, String)> {
    if text.is_ascii() {
        return None;
    }
    let first = number.saturating_sub(LINES_ABOVE);
    let lines: Vec<&str> = text.lines().skip(first).take(number - first + 1).collect();
    let mut near = lines.into_iter().enumerate().rev();
    near.find_map(|(above, line)| {
        let (column, c, like) = lookalike_in_line(&line[..line.floor_char_boundary(LINE_BYTES_MAX)])?;
        Some((
            first + above,
            column,
            format!("this is {}", describe_lookalike(c, like)),
        ))
    })
}

/// Finds a line's first lookalike character in a position where syntax is expected. Ignores those inside values.
fn lookalike_in_line(line: &str) -> Option<(usize, char, Lookalike)> {
    let blank = |c: char| {
        c.is_whitespace()
            || matches!(
                classify(c),
                Some(Lookalike::Invisible(_) | Lookalike::ByteOrderMark)
            )
    };
    let mut column = 0;
    for (at, c) in line.char_indices() {
        let (before, after) = (&line[..at], &line[at + c.len_utf8()..]);
        if c == '#' && before.chars().next_back().is_none_or(blank) {
            return None; // a comment
        }
        column += 1;
        let Some(like) = classify(c) else { continue };
        let before = before.trim_end_matches(blank);
        // Whether a value, key or list item starts here.
        let begins =
            before.trim_matches(blank).is_empty() || before.ends_with([':', '-', '[', '{', ',', '?']);
        let counts = match like {
            Lookalike::Space(_) | Lookalike::Invisible(_) | Lookalike::ByteOrderMark => {
                begins || after.trim_start_matches(blank).starts_with(':')
            }
            Lookalike::Quote(_) => begins,
            Lookalike::Dash => before.trim_matches(blank).is_empty(),
            // Count the colon only after a single word, which is probably a key.
            Lookalike::Colon => {
                !before.contains(": ") && !before.trim_matches(blank).trim_start_matches("- ").contains(' ')
            }
            Lookalike::FullWidth(plain) => begins && "[]{},".contains(plain),
        };
        if counts {
            return Some((column - 1, c, like));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use cel::text::EXCERPT_CHARS_MAX;

    use super::*;

    #[test]
    fn excerpt_escapes_only_unprintable_characters() {
        for text in [
            "caf\u{e9}",
            "cafe\u{301}",
            "\u{43c}\u{43e}\u{439}-\u{43f}\u{43e}\u{434}",
            "\u{928}\u{92e}\u{938}\u{94d}\u{924}\u{947}",
            "\u{6211}\u{7684}",
            "it's \"a\\b\"",
        ] {
            assert_eq!(excerpt(text), text);
        }
        for (text, safe) in [
            ("a\u{1b}[31m", "a\\u{1b}[31m"),
            ("a\u{9b}31m", "a\\u{9b}31m"),
            ("a\u{202e}b", "a\\u{202e}b"),
            ("a\u{a0}b\n", "a\\u{a0}b\\n"),
            ("\u{e000}", "\\u{e000}"),
        ] {
            assert_eq!(excerpt(text), safe);
        }
        let long = "\u{6211}".repeat(EXCERPT_CHARS_MAX + 1);
        assert_eq!(
            excerpt(&long),
            format!("{}...", "\u{6211}".repeat(EXCERPT_CHARS_MAX))
        );
    }

    #[test]
    fn lookalikes_are_reported_only_in_syntax_positions() {
        for (line, column) in [
            ("kind:\u{a0}Pod", 5),
            ("\u{a0}\u{a0}name: a", 0),
            ("  -\u{a0}name: a", 3),
            ("kind\u{200b}: Pod", 4),
            ("kind\u{ff1a}Pod", 4),
            ("- name\u{ff1a} a", 6),
            ("name: \u{201c}a: b\u{201d}", 6),
            ("\u{2013} name: a", 0),
            ("\u{2014}-", 0),
            ("args: \u{ff3b}a\u{ff3d}", 6),
        ] {
            let found = lookalike_in_line(line).map(|(column, ..)| column);
            assert_eq!(found, Some(column), "{line}");
        }
        for line in [
            "name: a # \u{201c}so\u{201d}",
            "  text: Zur\u{fc}ck \u{2013} bitte\u{a0}warten",
            "a: it\u{2019}s",
            "kind: Pod",
        ] {
            assert_eq!(lookalike_in_line(line), None, "{line}");
        }
    }
}
