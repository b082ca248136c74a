//! The errors of subcommands, and their exit codes.

use std::fmt::Write as _;

use proto::Message;
use rpc::v1::Refusals;
use tonic::{Code, Status};

/// The failure of a subcommand. `main` prints it and exits with `exit_code`.
#[derive(Debug, thiserror::Error)]
pub enum CtlError {
    /// The cluster or the manifest parser rejected the request. Each line is a separate error.
    #[error("{}", .0.join("\n"))]
    Rejected(Vec<String>),
    /// The command line is invalid.
    #[error("{0}")]
    Usage(String),
    /// No cluster is configured.
    #[error(
        "no cluster is configured in {config}; start one with `ctl dev up`, or copy admin.yaml from a controller's config directory to that path; `bulkhead-controller issue-admin` creates a new one"
    )]
    NoCluster {
        /// The path of the configuration file.
        config: String,
    },
    /// No member responded.
    #[error("cannot reach {endpoints} (context {context}): {cause}; is the controller running there?")]
    Unreachable {
        /// The addresses that were tried.
        endpoints: String,
        /// The context that lists them.
        context: String,
        /// The network error.
        cause: String,
    },
    /// A wait timed out.
    #[error("timed out after {seconds} s waiting for {what}")]
    TimedOut {
        /// The awaited condition.
        what: String,
        /// The timeout.
        seconds: u64,
    },
    /// A file or system operation failed.
    #[error("{what}: {source}")]
    Io {
        /// The operation, including its path.
        what: String,
        /// The cause.
        source: std::io::Error,
    },
    /// A program exited with this code. No message is printed.
    #[error("")]
    Exited(i32),
}

impl CtlError {
    /// Creates a rejection with one line.
    pub fn rejected(text: impl Into<String>) -> Self {
        Self::Rejected(vec![text.into()])
    }

    /// Returns a function that wraps an I/O error of the operation `what`.
    pub fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }

    /// Returns 1 for a rejection or failure, 2 for a usage error, 3 for an unreachable cluster and 4 for a timeout. Success is 0.
    pub fn exit_code(&self) -> i32 {
        match self {
            Self::Rejected(_) | Self::Io { .. } => 1,
            Self::Usage(_) | Self::NoCluster { .. } => 2,
            Self::Unreachable { .. } => 3,
            Self::TimedOut { .. } => 4,
            Self::Exited(code) => *code,
        }
    }
}

/// Returns one line for each reason of a rejected call.
pub fn status_messages(status: &Status) -> Vec<String> {
    match Refusals::decode(status.details()) {
        Ok(refusals) if !refusals.refusals.is_empty() => refusals
            .refusals
            .iter()
            .map(|refusal| {
                let mut line = String::new();
                if !refusal.path.is_empty() {
                    line.push_str(&refusal.path);
                    line.push_str(": ");
                }
                // Writing to a String cannot fail.
                write!(line, "{}", refusal.message).unwrap_or_default();
                line
            })
            .collect(),
        _ if status.message().is_empty() => vec![format!("{:?}", status.code())],
        _ => vec![status.message().to_owned()],
    }
}

/// Returns whether a stream closed because its member terminated or the connection failed. Another member can resume it.
pub fn is_connection_lost(status: &Status) -> bool {
    // A status that a member sent has no source; a transport error has one.
    status.code() == Code::Unavailable || std::error::Error::source(status).is_some()
}

/// Returns whether a status means that no member was reachable, as opposed to an error that a member sent.
pub fn is_unreachable(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable) && std::error::Error::source(status).is_some()
}

/// Returns whether an older controller rejected an unknown field. The call had no effect then.
pub fn is_older_controller(status: &Status) -> bool {
    let words = "this version of the controller does not know";
    status.code() == Code::InvalidArgument && status.message().contains(words)
}
