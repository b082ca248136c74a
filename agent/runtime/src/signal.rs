//! Parses signal names as users and images write them.

use nix::libc;

/// Parses a signal number or name, with or without `SIG`, including forms such as `RTMIN+3`. Signal 0 only checks that the
/// process exists.
pub fn parse(text: &str) -> Option<i32> {
    if let Ok(number) = text.parse::<i32>() {
        return (0..=64).contains(&number).then_some(number);
    }
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    for (base, first) in [("RTMIN", libc::SIGRTMIN()), ("RTMAX", libc::SIGRTMAX())] {
        if let Some(offset) = name.strip_prefix(base) {
            let offset: i32 = match offset {
                "" => 0,
                offset => offset.parse().ok()?,
            };
            let number = first.saturating_add(offset);
            return (libc::SIGRTMIN()..=libc::SIGRTMAX())
                .contains(&number)
                .then_some(number);
        }
    }
    let signal = format!("SIG{name}").parse::<nix::sys::signal::Signal>();
    signal.ok().map(|signal| signal as i32)
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn signals_parse_by_number_and_name() {
        for text in ["9", "KILL", "SIGKILL", "sigkill"] {
            assert_eq!(parse(text), Some(9));
        }
        assert_eq!(parse("0"), Some(0));
        assert_eq!(parse("SIGRTMIN+3"), Some(37));
        assert_eq!(parse("rtmax-1"), Some(63));
        for text in ["65", "-1", "SIGNOPE", "", "SIG", "RTMIN-1", "RTMAX+1", "RTMIN+x"] {
            assert_eq!(parse(text), None, "{text:?}");
        }
    }
}
