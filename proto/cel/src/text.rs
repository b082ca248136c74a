//! Formats user input for messages, escaping invisible characters and terminal control sequences.

/// Maximum number of input characters that a message quotes.
pub const EXCERPT_CHARS_MAX: usize = 80;

/// Escapes and truncates a string for a message.
pub fn excerpt(text: &str) -> String {
    let mut shown = escape_chars(text.chars().take(EXCERPT_CHARS_MAX));
    if text.chars().nth(EXCERPT_CHARS_MAX).is_some() {
        shown.push_str("...");
    }
    shown
}

/// Escapes the unprintable characters of a string, without truncating it.
pub fn escape_unprintable(text: &str) -> String {
    escape_chars(text.chars())
}

fn escape_chars(text: impl Iterator<Item = char>) -> String {
    let mut shown = String::new();
    for c in text {
        if matches!(c, ' '..='~') {
            shown.push(c);
        } else {
            // Put a dummy letter before the character, because `escape_debug` escapes a combining mark (such as a Hindi vowel sign) at the
            // start of a string.
            shown.extend(['a', c].iter().collect::<String>().escape_debug().skip(1));
        }
    }
    shown
}
