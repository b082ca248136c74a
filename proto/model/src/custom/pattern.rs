//! Patterns of definitions are written for Go's `regexp`, which takes signs as themselves that regex-lite refuses.

/// The same pattern with backslashes before those: `[\w-.]`, `[a[]`, `[&&]`, `{{`.
pub(crate) fn from_go(mut rest: &str) -> String {
    let mut pattern = String::new();
    while let Some(next) = rest.chars().next() {
        let (taken, behind) = rest.split_at(length(rest));
        rest = behind;
        if next == '{' && !is_count(rest) {
            pattern.push('\\');
        }
        pattern.push_str(taken);
        if next == '[' {
            rest = class(rest, &mut pattern);
        }
    }
    pattern
}

/// Bytes of the first character of a text, or of the escape that it begins with.
fn length(text: &str) -> usize {
    if ["\\x{", "\\p{", "\\P{"]
        .iter()
        .any(|begin| text.starts_with(begin))
    {
        return text.find('}').map_or(text.len(), |end| end + 1);
    }
    let count = match text.strip_prefix('\\') {
        Some(escape) if escape.starts_with('x') => 4,
        Some(_) => 2,
        None => 1,
    };
    text.chars().take(count).map(char::len_utf8).sum()
}

/// Whether `2}`, `2,}` or `2,5}` stands behind a brace.
fn is_count(text: &str) -> bool {
    let is_digit = |c: char| c.is_ascii_digit();
    let rest = text.trim_start_matches(is_digit);
    let end = rest
        .strip_prefix(',')
        .map_or(rest, |rest| rest.trim_start_matches(is_digit));
    text.starts_with(is_digit) && end.starts_with('}')
}

/// Writes the members of a class, and gives what is left from its closing bracket on.
fn class<'a>(mut rest: &'a str, pattern: &mut String) -> &'a str {
    if let Some(behind) = rest.strip_prefix('^') {
        pattern.push('^');
        rest = behind;
    }
    let begin = pattern.len();
    // A bracket that comes first is a member.
    while !rest.is_empty() && (pattern.len() == begin || !rest.starts_with(']')) {
        let is_letter = |c: char| c.is_ascii_lowercase() || c == '^';
        let named = rest
            .strip_prefix("[:")
            .and_then(|name| name.trim_start_matches(is_letter).strip_prefix(":]"));
        if let Some(behind) = named {
            pattern.push_str(&rest[..rest.len() - behind.len()]);
            rest = behind;
            continue;
        }
        let is_several = ["\\d", "\\D", "\\s", "\\S", "\\w", "\\W"]
            .iter()
            .any(|it| rest.starts_with(it));
        rest = member(rest, pattern);
        let end = rest
            .strip_prefix('-')
            .filter(|end| !is_several && !end.is_empty() && !end.starts_with(']'));
        if let Some(end) = end {
            pattern.push('-');
            rest = member(end, pattern);
        }
    }
    rest
}

fn member<'a>(text: &'a str, pattern: &mut String) -> &'a str {
    let (member, rest) = text.split_at(length(text));
    if matches!(member, "[" | "]" | "-" | "&" | "~") {
        pattern.push('\\');
    }
    pattern.push_str(member);
    rest
}
