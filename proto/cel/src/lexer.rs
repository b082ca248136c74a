//! The lexer: identifiers, symbols and literals (langdef.md, "Lexis").

use super::Value;
use crate::text::excerpt;

/// Each symbol precedes the symbols that are a prefix of it.
const SYMBOLS: [&str; 24] = [
    "&&", "||", "==", "!=", "<=", ">=", "<", ">", "!", "+", "-", "*", "/", "%", "?", ":", ".", ",", "(", ")",
    "[", "]", "{", "}",
];

#[derive(Clone, Debug)]
pub(crate) enum Token<'a> {
    Identifier(&'a str),
    Symbol(&'static str),
    /// An integer without its sign. The range check depends on the sign, so the parser performs it.
    Integer(u64),
    Literal(Value),
}

/// Returns each token with the remaining source from its start, for error messages.
pub(crate) fn tokenize(text: &str) -> Result<Vec<(Token<'_>, &str)>, String> {
    let (mut rest, mut all) = (text.trim_start(), Vec::new());
    while !rest.is_empty() {
        if rest.starts_with("//") {
            rest = rest.split_once('\n').map_or("", |(_, rest)| rest).trim_start();
            continue;
        }
        let (token, after) =
            lex_token(rest).map_err(|cause| format!("Syntax error: {cause} at `{}`", excerpt(rest)))?;
        all.push((token, rest));
        rest = after.trim_start();
    }
    Ok(all)
}

type LexResult<'a, T = Token<'a>> = Result<(T, &'a str), &'static str>;

fn split_while(text: &str, belongs: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !belongs(c)).unwrap_or(text.len()))
}

fn begins_with_digit(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit())
}

fn lex_token(text: &str) -> LexResult<'_> {
    if begins_with_digit(text.strip_prefix('.').unwrap_or(text)) {
        return lex_number(text);
    }
    let (word, rest) = split_while(text, |c| c.is_ascii_alphanumeric() || c == '_');
    if rest.starts_with(['"', '\'']) && ["", "r", "b", "br", "rb"].contains(&&*word.to_ascii_lowercase()) {
        return lex_string(rest, word.contains(['r', 'R']), word.contains(['b', 'B']));
    }
    let token = match word {
        "" => {
            let sign = SYMBOLS.into_iter().find(|sign| text.starts_with(sign));
            let sign = sign.ok_or("an unexpected character")?;
            return Ok((Token::Symbol(sign), &text[sign.len()..]));
        }
        "true" | "false" => Token::Literal(Value::Bool(word == "true")),
        "null" => Token::Literal(Value::Null),
        "in" => Token::Symbol("in"),
        word => Token::Identifier(word),
    };
    Ok((token, rest))
}

fn lex_number(text: &str) -> LexResult<'_> {
    let digits = |text| split_while(text, |c| c.is_ascii_digit());
    let (radix, (whole, mut rest)) = match text.strip_prefix("0x") {
        Some(text) => (16, split_while(text, |c| c.is_ascii_hexdigit())),
        None => (10, digits(text)),
    };
    if radix == 10 {
        if let Some(fraction) = rest.strip_prefix('.').filter(|rest| begins_with_digit(rest)) {
            rest = digits(fraction).1;
        }
        let exponent = rest.strip_prefix(['e', 'E']);
        let exponent = exponent.map(|rest| rest.strip_prefix(['+', '-']).unwrap_or(rest));
        if let Some(exponent) = exponent.filter(|rest| begins_with_digit(rest)) {
            rest = digits(exponent).1;
        }
        let written = &text[..text.len() - rest.len()];
        if written != whole {
            let number = written.parse().map_err(|_| "an invalid number")?;
            return Ok((Token::Literal(Value::Double(number)), rest));
        }
    }
    let whole = u64::from_str_radix(whole, radix).map_err(|_| "a number out of range")?;
    Ok(match rest.strip_prefix(['u', 'U']) {
        Some(rest) => (Token::Literal(Value::Uint(whole)), rest),
        None => (Token::Integer(whole), rest),
    })
}

fn lex_string(text: &str, is_raw: bool, is_bytes: bool) -> LexResult<'_> {
    let is_long = text.starts_with("'''") || text.starts_with("\"\"\"");
    let (quote, mut rest) = text.split_at(if is_long { 3 } else { 1 });
    let mut bytes = Vec::new();
    while !rest.starts_with(quote) {
        let next = rest
            .chars()
            .next()
            .filter(|c| is_long || !matches!(c, '\n' | '\r'));
        let next = next.ok_or("an unterminated string")?;
        rest = &rest[next.len_utf8()..];
        let mut code = u32::from(next);
        if next == '\\' && !is_raw {
            let is_byte = is_bytes && !rest.starts_with(['u', 'U']);
            (code, rest) = lex_escape(rest)?;
            if is_byte {
                bytes.push(u8::try_from(code).map_err(|_| "an invalid byte")?);
                continue;
            }
        }
        let character = char::from_u32(code).ok_or("an invalid code point")?;
        bytes.extend(character.encode_utf8(&mut [0; 4]).bytes());
    }
    let value = match is_bytes {
        true => Value::Bytes(bytes.into()),
        false => Value::string(&String::from_utf8_lossy(&bytes)),
    };
    Ok((Token::Literal(value), &rest[quote.len()..]))
}

/// Decodes the escape sequence after a backslash.
fn lex_escape(text: &str) -> LexResult<'_, u32> {
    const UNKNOWN: &str = "an unknown escape";
    let first = text.bytes().next().ok_or(UNKNOWN)?;
    if let Some(place) = b"abfnrtv\\?\"'`".iter().position(|letter| *letter == first) {
        return Ok((u32::from(b"\x07\x08\x0c\n\r\t\x0b\\?\"'`"[place]), &text[1..]));
    }
    let (radix, from, to) = match first {
        b'x' | b'X' => (16, 1, 3),
        b'u' => (16, 1, 5),
        b'U' => (16, 1, 9),
        b'0'..=b'3' => (8, 0, 3),
        _ => return Err(UNKNOWN),
    };
    let digits = text.get(from..to).filter(|digits| !digits.starts_with('+'));
    let code = digits.and_then(|digits| u32::from_str_radix(digits, radix).ok());
    Ok((code.ok_or(UNKNOWN)?, &text[to..]))
}
