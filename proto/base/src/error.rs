//! Reads the chain of causes of an error.

use std::error::Error;

/// Returns the causes of an error, the nearest first.
pub fn causes<E: Error + ?Sized>(error: &E) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(error.source(), |&cause| cause.source())
}

/// Returns the innermost cause of an error, or the error itself if it has none.
pub fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    causes(error).last().unwrap_or(error)
}

/// Returns the error itself or its nearest cause that has the type `T`.
pub fn find_cause<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    error
        .downcast_ref()
        .or_else(|| causes(error).find_map(|cause| cause.downcast_ref()))
}

/// Formats an error and its causes on one line.
pub fn error_chain<E: Error + ?Sized>(error: &E) -> String {
    let mut text = error.to_string();
    for cause in causes(error).map(ToString::to_string) {
        // Some libraries already include the cause in their message.
        if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::{fmt, io};

    use super::*;

    #[derive(Debug)]
    struct Context(&'static str, Box<dyn Error>);

    impl fmt::Display for Context {
        fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str(self.0)
        }
    }

    impl Error for Context {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            Some(&*self.1)
        }
    }

    fn error(middle: &'static str) -> Context {
        Context(
            "cannot pull",
            Context(middle, io::Error::other("refused").into()).into(),
        )
    }

    #[test]
    fn chain_names_each_cause_once() {
        assert_eq!(error_chain(&error("connect")), "cannot pull: connect: refused");
        assert_eq!(
            error_chain(&error("connect (refused)")),
            "cannot pull: connect (refused)"
        );
    }

    #[test]
    fn causes_are_found_by_position_and_by_type() {
        let error = error("connect");
        assert_eq!(root_cause(&error).to_string(), "refused");
        assert_eq!(find_cause::<Context>(&error).unwrap().0, "cannot pull");
        assert_eq!(find_cause::<io::Error>(&error).unwrap().to_string(), "refused");
        assert!(find_cause::<fmt::Error>(&error).is_none());
    }
}
