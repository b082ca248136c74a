//! Generates inputs of any size from one line of text.

use std::str::Chars;

/// A family of inputs that differ in their number of repetitions.
///
/// | notation | meaning |
/// |---|---|
/// | `«text»` | repeated text. All groups have the same count, so `«[»«]»` nests |
/// | `№` | the number of the repetition, for distinct keys |
/// | `‹text›` | text after its length as a protobuf varint |
/// | `\n`, `\r`, `\t`, `\xFF`, `\\` | one byte |
#[derive(Debug)]
pub struct Template {
    /// The parts at odd positions are repeated.
    parts: Vec<Vec<Token>>,
}

#[derive(Clone, Copy, Debug)]
enum Token {
    Byte(u8),
    Number,
    LengthStart,
    LengthEnd,
}

impl Template {
    /// Panics if an escape is invalid.
    pub fn parse(line: &str) -> Self {
        let parts = line.split(['«', '»']).map(tokenize).collect();
        Self { parts }
    }

    /// Returns the input with `count` repetitions.
    pub fn expand(&self, count: usize) -> Vec<u8> {
        // A length precedes its content, so the input is built backwards.
        let (mut reversed, mut ends) = (Vec::new(), Vec::new());
        for (index, part) in self.parts.iter().enumerate().rev() {
            for number in (0..if index % 2 == 1 { count } else { 1 }).rev() {
                for token in part.iter().rev() {
                    match token {
                        Token::Byte(byte) => reversed.push(*byte),
                        Token::Number => reversed.extend(number.to_string().bytes().rev()),
                        Token::LengthEnd => ends.push(reversed.len()),
                        Token::LengthStart => {
                            let length = reversed.len() - ends.pop().expect("each ‹ has its ›");
                            reversed.extend(encode_varint(length).iter().rev());
                        }
                    }
                }
            }
        }
        reversed.reverse();
        reversed
    }
}

fn tokenize(text: &str) -> Vec<Token> {
    let (mut rest, mut tokens) = (text.chars(), Vec::new());
    while let Some(next) = rest.next() {
        match next {
            '№' => tokens.push(Token::Number),
            '‹' => tokens.push(Token::LengthStart),
            '›' => tokens.push(Token::LengthEnd),
            '\\' => {
                let byte = read_escape(&mut rest).unwrap_or_else(|| panic!("`{text}` has an invalid escape"));
                tokens.push(Token::Byte(byte));
            }
            other => tokens.extend(other.encode_utf8(&mut [0; 4]).bytes().map(Token::Byte)),
        }
    }
    tokens
}

fn read_escape(rest: &mut Chars<'_>) -> Option<u8> {
    match rest.next()? {
        'n' => Some(b'\n'),
        'r' => Some(b'\r'),
        't' => Some(b'\t'),
        '\\' => Some(b'\\'),
        'x' => u8::from_str_radix(&String::from_iter(rest.take(2)), 16).ok(),
        _ => None,
    }
}

fn encode_varint(mut number: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_repeat_and_lengths_nest() {
        let expand = |line, count| Template::parse(line).expand(count);
        assert_eq!(expand(r"«[k№»\xff\\«]»\n", 2), b"[k0[k1\xff\\]]\n");
        assert_eq!(expand("«a‹»b«›»", 2), b"a\x03a\x01b");
        assert_eq!(expand("‹«a»›", 300)[..3], *b"\xac\x02a");
    }
}
