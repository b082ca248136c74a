//! Keeps the default AppArmor profile in the kernel. `pod::oci::apparmor` decides which containers get it.
//!
//! The agent loads the profile at its start, and again whenever it is missing. It never removes the profile, because that would
//! unconfine the running containers. `deploy/agent/end-pods` removes it after the last container.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{fs, io};

use runtime::apparmor::{Label, is_enabled};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::Instant;

use crate::checks::{Finding, Severity};
use crate::host::durable;

/// The profile's name. Running containers refer to it across upgrades.
pub(crate) const DEFAULT_PROFILE: &str = "bulkhead-default";
/// The default profile without its restriction of ptrace, for a container whose PID namespace has other containers of its pod.
pub(crate) const SHARED_PID_PROFILE: &str = "bulkhead-shared-pid";
const PROFILE_TEXT: &str = include_str!("apparmor/bulkhead-default");
const PROFILE_DIR: &str = "/etc/apparmor.d";
const LOADED_PROFILES: &str = "/sys/kernel/security/apparmor/profiles";
/// The path that AppArmor's own boot scripts use.
const PARSER: &str = "/sbin/apparmor_parser";
/// The configuration of the installed agent. Other agents, such as those of `ctl dev`, only load a missing profile.
const INSTALLED_CONFIG_DIR: &str = "/etc/bulkhead";
/// The parser needs a fraction of a second. Container starts wait for it.
const PARSER_TIMEOUT: Duration = Duration::from_secs(60);
/// The parser's message becomes part of node and pod conditions.
const MESSAGE_CHARS_MAX: usize = 300;
/// Exec probes fail while the profile is missing. This interval is below their default period, so that only one fails.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The time after a failed load during which containers start without another attempt.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// When the last load finished. The lock is held during a load.
static LAST_LOAD: tokio::sync::Mutex<Option<Instant>> = tokio::sync::Mutex::const_new(None);
/// The error of the last load. It has its own lock, so that the host checks do not wait for the parser.
static LAST_ERROR: Mutex<Option<ProfileError>> = Mutex::new(None);

/// The reason why containers cannot get the default profile.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProfileError {
    #[error("this node has no AppArmor")]
    Disabled,
    #[error("this node lacks {PARSER}")]
    NoParser,
    #[error("the agent cannot manage AppArmor profiles: {cause}")]
    NoAccess { cause: String },
    #[error("apparmor_parser failed: {message}")]
    Parser { message: String },
}

/// Loads the profile, and reloads it after a removal such as `aa-teardown`. Returns at once on a host without AppArmor.
pub(crate) async fn keep_loaded(config_dir: PathBuf) {
    while is_enabled() {
        if let Err(error) = ensure_loaded(&config_dir).await {
            tracing::debug!(%error, "the default AppArmor profile is unavailable"); // the host checks report it
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Succeeds if a container can start with the default profile, which it loads if necessary.
pub(crate) async fn ensure_loaded(config_dir: &Path) -> Result<(), ProfileError> {
    if !is_enabled() {
        return Err(ProfileError::Disabled);
    }
    let is_installed = config_dir == Path::new(INSTALLED_CONFIG_DIR);
    let mut last_load = LAST_LOAD.lock().await;
    let is_present = check_host()?;
    let result = match (last_error(), *last_load) {
        (Some(error), Some(at)) if at.elapsed() < RETRY_DELAY => Err(error),
        (None, at) if is_present && (at.is_some() || !is_installed) => Ok(()),
        (previous, _) => {
            let result = load(is_installed).await;
            let error = result.clone().err();
            if let Some(error) = error.as_ref().filter(|_| error != previous) {
                tracing::warn!(%error, "failed to load the default AppArmor profile");
            }
            *LAST_ERROR.lock().unwrap_or_else(PoisonError::into_inner) = error;
            *last_load = Some(Instant::now());
            result
        }
    };
    // If only a replacement failed, the rules of the previous agent still confine containers.
    if is_present { Ok(()) } else { result }
}

/// Returns a warning if the host has AppArmor and containers cannot get the default profile. It loads nothing.
pub(crate) fn host_finding() -> Option<Finding> {
    let error = match is_enabled().then(check_host)? {
        Ok(true) => return None,
        Ok(false) => last_error()?,
        Err(error) => error,
    };
    let (reason, fix) = match error {
        ProfileError::Disabled => return None,
        ProfileError::NoParser => (
            "AppArmorParserMissing",
            "run `apt install apparmor` or `zypper install apparmor-parser`",
        ),
        ProfileError::NoAccess { .. } => (
            "AppArmorInaccessible",
            "run the agent unconfined and with securityfs mounted; in an LXC container, enable nesting",
        ),
        ProfileError::Parser { .. } => (
            "AppArmorProfileRejected",
            "check /etc/apparmor/parser.conf, or reinstall AppArmor",
        ),
    };
    let cause = format!("containers start without an AppArmor profile, because {error}");
    Some(Finding::new(Severity::Warning, reason, cause, fix))
}

/// Whether the kernel has all these profiles.
pub(crate) fn are_loaded(names: &[&str]) -> io::Result<bool> {
    let list = fs::read(LOADED_PROFILES)?;
    let list = String::from_utf8_lossy(&list);
    Ok(names
        .iter()
        .all(|name| list.lines().any(|line| Label::parse(line).name == *name)))
}

fn last_error() -> Option<ProfileError> {
    LAST_ERROR.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Returns whether both profiles are loaded. Fails if the host lacks a prerequisite for loading or applying them.
fn check_host() -> Result<bool, ProfileError> {
    let no_access = |cause| ProfileError::NoAccess { cause };
    let own =
        Label::read("self").map_err(|error| no_access(format!("its own label is unreadable: {error}")))?;
    // With no_new_privs, only an unconfined process can change its profile (containers/crun#1385).
    if !own.is_unconfined() {
        return Err(no_access(format!("it is confined by {own}")));
    }
    match are_loaded(&[DEFAULT_PROFILE, SHARED_PID_PROFILE]) {
        Ok(false) if !Path::new(PARSER).exists() => Err(ProfileError::NoParser),
        Ok(is_present) => Ok(is_present),
        Err(error) => Err(no_access(format!("{LOADED_PROFILES}: {error}"))),
    }
}

/// Loads or replaces the profile. A replacement also applies to running containers.
async fn load(is_installed: bool) -> Result<(), ProfileError> {
    let text = profile_text(Path::new(PROFILE_DIR).join("abi/3.0").exists());
    let mut parser = Command::new(PARSER);
    parser.args(["--replace", "--skip-cache", "--quiet"]);
    run_parser(parser, &text).await?;
    tracing::info!(profile = DEFAULT_PROFILE, "loaded the default AppArmor profile");
    // Only a text that the parser accepts is saved, because another would make apparmor.service fail at boot.
    if is_installed {
        let saved = tokio::task::spawn_blocking(move || save(&text)).await;
        if let Err(error) = saved.unwrap_or_else(|error| Err(error.into())) {
            tracing::warn!(%error, "failed to save the profile in {PROFILE_DIR}, so `aa-remove-unknown` would unconfine containers");
        }
    }
    Ok(())
}

/// Returns the default profile, followed by its copy for shared PID namespaces. AppArmor 2 has no ABI files.
fn profile_text(has_abi: bool) -> String {
    let lines = || PROFILE_TEXT.split_inclusive('\n');
    let default = String::from_iter(lines().filter(|line| has_abi || !line.starts_with("abi ")));
    let is_shared_rule = |line: &&str| {
        !["#", "abi ", "ptrace "]
            .iter()
            .any(|start| line.trim_start().starts_with(start))
    };
    let shared =
        String::from_iter(lines().filter(is_shared_rule)).replacen(DEFAULT_PROFILE, SHARED_PID_PROFILE, 1);
    default + &shared.replacen("{\n", "{\n  ptrace,\n", 1)
}

fn save(text: &str) -> io::Result<()> {
    let path = Path::new(PROFILE_DIR).join(DEFAULT_PROFILE);
    match fs::read(&path) {
        Ok(saved) if saved == text.as_bytes() => Ok(()),
        _ => durable::replace(&path, text.as_bytes(), 0o644),
    }
}

async fn run_parser(parser: Command, text: &str) -> Result<(), ProfileError> {
    let message = match tokio::time::timeout(PARSER_TIMEOUT, run_with_input(parser, text)).await {
        Ok(Ok(output)) if output.status.success() => return Ok(()),
        Ok(Ok(output)) => format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr)),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("it did not finish within {} s", PARSER_TIMEOUT.as_secs()),
    };
    let line = Vec::from_iter(message.split_whitespace()).join(" ");
    Err(ProfileError::Parser {
        message: line.chars().take(MESSAGE_CHARS_MAX).collect(),
    })
}

async fn run_with_input(mut command: Command, text: &str) -> io::Result<Output> {
    command.env("LC_ALL", "C").kill_on_drop(true);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    // A broken pipe means that the program exited early; its error output has the reason.
    if let Some(mut input) = child.stdin.take()
        && let Err(error) = input.write_all(text.as_bytes()).await
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        return Err(error);
    }
    child.wait_with_output().await
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn parser_error(script: &str) -> String {
        let mut parser = Command::new("sh");
        parser.args(["-c", script]);
        run_parser(parser, PROFILE_TEXT).await.unwrap_err().to_string()
    }

    #[tokio::test]
    async fn parser_error_is_one_bounded_line() {
        let error = parser_error("seq 1000 >&2; exit 3").await;
        let message = error.strip_prefix("apparmor_parser failed: ").unwrap();
        assert!(message.starts_with("exit status: 3: 1 2 3"), "{message}");
        assert_eq!(message.len(), MESSAGE_CHARS_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_parser_times_out() {
        assert!(parser_error("exec sleep 600").await.contains("did not finish"));
    }

    #[test]
    fn abi_is_pinned_only_if_the_host_has_its_file() {
        assert!(profile_text(true).contains("\nabi <abi/3.0>,\n"));
        assert_eq!(
            profile_text(false),
            profile_text(true).replace("abi <abi/3.0>,\n", "")
        );
    }

    #[test]
    fn profile_for_shared_pid_namespaces_keeps_all_denials() {
        let text = profile_text(true);
        let (default, shared) = text.split_once("\nprofile bulkhead-shared-pid flags=").unwrap();
        let rules = |text: &str, start: &str| {
            Vec::from_iter(
                text.lines()
                    .filter(|line| line.starts_with(start))
                    .map(str::to_owned),
            )
        };
        assert_eq!(rules(default, "  audit deny"), rules(shared, "  audit deny"));
        assert_eq!(rules(shared, "  ptrace"), ["  ptrace,"]);
    }
}
