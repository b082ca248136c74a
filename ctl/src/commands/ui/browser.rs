//! Opens a sign-in link in the user's browser.
//!
//! Other users can read the arguments of a process. On Linux, the console therefore checks the user of the socket that redeems such a link.
//! macOS has no `/proc/net/tcp` for that check, so a link must never be an argument there, neither of open(1) nor of `$BROWSER`.

use std::io;
use std::process::Stdio;

use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// A program that opens a link.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Launcher {
    /// The link is the program's argument.
    Argument(String),
    /// The program reads a script from a pipe, and passes the link to the default browser in an Apple event. Python's `webbrowser` module
    /// uses the same script (`MacOSXOSAScript`).
    AppleScript(String),
}

impl Launcher {
    /// Selects the launcher for an operating system and its environment variables.
    pub(super) fn find(os: &str, variable: impl Fn(&str) -> Option<String>) -> Option<Self> {
        if os == "macos" {
            let is_local = variable("SSH_CONNECTION").is_none();
            return is_local.then(|| Self::AppleScript("/usr/bin/osascript".to_owned()));
        }
        let list = variable("BROWSER").unwrap_or_default();
        let named = list.split(':').next().filter(|program| !program.is_empty());
        // Without a display, xdg-open would start a text browser in this terminal.
        let has_display = variable("DISPLAY").is_some() || variable("WAYLAND_DISPLAY").is_some();
        let program = named.or(has_display.then_some("xdg-open"))?;
        Some(Self::Argument(program.to_owned()))
    }

    pub(super) fn program(&self) -> &str {
        let (Self::Argument(program) | Self::AppleScript(program)) = self;
        program
    }

    /// Runs the program until it exits.
    pub(super) async fn open(&self, link: &str) -> io::Result<()> {
        let mut command = Command::new(self.program());
        // In its own process group, the browser survives the CTRL-C that stops the console.
        command
            .process_group(0)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        match self {
            Self::Argument(_) => command.arg(link).stdin(Stdio::null()),
            Self::AppleScript(_) => command.stdin(Stdio::piped()),
        };
        let mut child = command.spawn()?;
        if let Some(mut script) = child.stdin.take() {
            // A link needs no escaping: only its port and its hexadecimal code vary.
            script
                .write_all(format!("open location \"{link}\"\n").as_bytes())
                .await?;
        }
        match child.wait().await? {
            status if status.success() => Ok(()),
            status => Err(io::Error::other(status.to_string())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINK: &str = "http://127.0.0.1:7380/#code=5ec2e7";

    fn find(os: &str, variables: &[&str]) -> Option<Launcher> {
        Launcher::find(os, |name| {
            variables.contains(&name).then(|| "first:second".to_owned())
        })
    }

    #[test]
    fn linux_prefers_the_named_browser_and_otherwise_needs_a_display() {
        let program = |name: &str| Some(Launcher::Argument(name.to_owned()));
        assert_eq!(find("linux", &["BROWSER", "DISPLAY"]), program("first"));
        assert_eq!(find("linux", &["DISPLAY", "SSH_CONNECTION"]), program("xdg-open"));
        assert_eq!(find("linux", &["WAYLAND_DISPLAY"]), program("xdg-open"));
        assert_eq!(find("linux", &[]), None);
    }

    #[test]
    fn macos_never_passes_the_link_as_an_argument() {
        for variables in [&[][..], &["BROWSER"], &["DISPLAY"]] {
            assert!(matches!(find("macos", variables), Some(Launcher::AppleScript(_))));
        }
        assert_eq!(find("macos", &["BROWSER", "SSH_CONNECTION"]), None);
    }

    #[tokio::test]
    async fn apple_script_receives_the_link_only_through_its_pipe() {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("osascript").display().to_string();
        let recorder = "#!/bin/sh\ncat >\"$0.input\"; { echo \"$@\"; env; } >\"$0.visible\"";
        // If this process wrote the program, a concurrent fork could inherit the descriptor and cause ETXTBSY.
        let install = ["-c", r#"echo "$1" >"$0" && chmod +x "$0""#, &program, recorder];
        assert!(Command::new("sh").args(install).status().await.unwrap().success());
        Launcher::AppleScript(program.clone()).open(LINK).await.unwrap();
        let read = |suffix| std::fs::read_to_string(format!("{program}.{suffix}")).unwrap();
        assert_eq!(read("input"), format!("open location \"{LINK}\"\n"));
        assert!(!read("visible").contains("code=5ec2e7"));
    }

    #[tokio::test]
    async fn failure_of_the_program_is_returned() {
        let error = Launcher::Argument("false".to_owned())
            .open(LINK)
            .await
            .unwrap_err();
        assert_eq!(error.to_string(), "exit status: 1");
    }
}
