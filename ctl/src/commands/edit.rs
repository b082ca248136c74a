//! `ctl edit KIND/NAME`: edits an object in a text editor. Concurrent changes are not overwritten.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use model::object;
use proto::state::v1::Key;
use proto::v1::Object;
use tokio::process::Command;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::cluster::Cluster;
use crate::commands::apply;
use crate::error::CtlError;
use crate::output::Output;
use crate::{target, update};

/// Attempts to save after conflicts that only a status update caused.
const ATTEMPTS_MAX: u32 = 16;
/// The exit code that shells report for a process that SIGINT terminated.
const INTERRUPTED: i32 = 128 + 2;
/// The comment at the top of the edited file.
const HEADER: &str =
    "# Edit the object below. Lines that begin with # are ignored; an empty file, or one that is not
# changed, cancels the edit. If it is refused, it is opened again with the reasons.
";

#[derive(clap::Args)]
pub(crate) struct EditArgs {
    /// Object to edit, such as deployment/web. The editor is $VISUAL, $EDITOR or vi
    #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
    target: Vec<String>,
}

/// Reopens the editor until the cluster accepts the result or the user makes no further change.
pub(crate) async fn run(args: EditArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let key = target::parse_single(&args.target, &cluster.namespace)?;
    let live = cluster.get(key.clone()).await?;
    let file = Draft::new(cluster)?;
    let original = editable_yaml(&live);
    let mut draft = original.clone();
    let mut reasons: Vec<String> = Vec::new();
    let editor = editor_command();
    // From here on, CTRL-C no longer terminates the process.
    let mut interrupts =
        signal(SignalKind::interrupt()).map_err(CtlError::io("failed to wait for signals"))?;
    loop {
        file.write(&format!("{HEADER}{}{draft}", error_comments(&reasons)))?;
        run_editor(&editor, &file.path, &mut interrupts).await?;
        let edited = file.read()?;
        if edited.trim().is_empty() || edited == original {
            file.remove()?;
            out.note("Edit cancelled, no changes made.");
            return Ok(());
        }
        if edited == draft {
            // The file is unchanged since the last rejection.
            let kept = format!(
                "the edit was cancelled; your changes are in {}",
                file.path.display()
            );
            return Err(CtlError::Rejected(reasons.into_iter().chain([kept]).collect()));
        }
        draft = edited;
        let saved = tokio::select! {
            saved = save(&draft, &key, &live, cluster) => saved,
            _ = interrupts.recv() => {
                out.note(format_args!(
                    "interrupted: {} may or may not have been changed; your changes are in {}",
                    target::display_key(&key),
                    file.path.display()
                ));
                return Err(CtlError::Exited(INTERRUPTED));
            }
        };
        reasons = match saved {
            Ok(changed) => {
                file.remove()?;
                let word = if changed { "edited" } else { "unchanged" };
                return out.line(format_args!("{} {word}", target::display_key(&key)));
            }
            Err(CtlError::Rejected(reasons)) => reasons,
            Err(error) => {
                out.note(format_args!("your changes are in {}", file.path.display()));
                return Err(error);
            }
        };
    }
}

/// Saves the edited object. Returns whether it differs from the live object.
async fn save(draft: &str, key: &Key, live: &Object, cluster: &Cluster) -> Result<bool, CtlError> {
    let mut edited = update::parse_modified("edited", draft.as_bytes(), live)?;
    let mut base = live.clone();
    for _ in 0..ATTEMPTS_MAX {
        if editable_yaml(&edited) == editable_yaml(&base) {
            return Ok(false);
        }
        if update::replace(cluster, edited.clone(), "edit", false).await? {
            return Ok(true);
        }
        let now = cluster.get(key.clone()).await?;
        if editable_yaml(&without_version(now.clone())) != editable_yaml(&without_version(live.clone())) {
            let message = format!(
                "{} was modified concurrently: merge the changes (`ctl get {} -o yaml`) into this file, and set resourceVersion to {}",
                target::display_key(key),
                target::display_key(key),
                object::meta(&now).resource_version
            );
            // If the user has entered the latest resourceVersion, they have seen the concurrent change, so the save proceeds.
            if object::meta(&edited).resource_version != object::meta(&now).resource_version {
                return Err(CtlError::rejected(message));
            }
        }
        let version = object::meta(&now).resource_version.clone();
        object::meta_mut(&mut edited).resource_version = version;
        base = now;
    }
    Err(CtlError::rejected(format!(
        "{} was modified concurrently on every attempt; save it again",
        target::display_key(key)
    )))
}

/// Renders an object for editing. The status is omitted, because the cluster owns it.
fn editable_yaml(object: &Object) -> String {
    let mut object = object.clone();
    object::clear_status(&mut object);
    model::write::yaml(&object)
}

fn without_version(mut object: Object) -> Object {
    let meta = object::meta_mut(&mut object);
    meta.resource_version.clear();
    object
}

fn error_comments(reasons: &[String]) -> String {
    let lines = reasons.iter().flat_map(|reason| reason.lines());
    lines.map(|line| format!("# refused: {line}\n")).collect()
}

fn editor_command() -> String {
    let named = |name: &str| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
    named("VISUAL")
        .or_else(|| named("EDITOR"))
        .unwrap_or_else(|| "vi".to_owned())
}

/// Runs the editor through a shell, as git does, so the variable may contain arguments.
async fn run_editor(editor: &str, path: &Path, interrupts: &mut Signal) -> Result<(), CtlError> {
    let failed = || format!("failed to run the editor `{editor}`");
    let mut running = Command::new("sh")
        .arg("-c")
        .arg(format!("{editor} \"$1\""))
        .arg("sh")
        .arg(path)
        .spawn()
        .map_err(CtlError::io(failed()))?;
    let status = loop {
        tokio::select! {
            biased;
            // The signal is meant for the editor. If `ctl` exited, vi would keep running without its terminal.
            Some(()) = interrupts.recv() => {}
            ended = running.wait() => break ended.map_err(CtlError::io(failed()))?,
        }
    };
    if status.success() {
        Ok(())
    } else {
        Err(CtlError::rejected(format!(
            "the editor `{editor}` failed ({status}); your changes are in {}",
            path.display()
        )))
    }
}

/// The temporary file that is edited. Its mode is 0600, because it may contain a Secret.
struct Draft {
    path: PathBuf,
}

impl Draft {
    fn new(cluster: &Cluster) -> Result<Self, CtlError> {
        let id = apply::new_request_id().map_err(|status| cluster.convert_status(status))?;
        let path = std::env::temp_dir().join(format!("ctl-edit-{id}.yaml"));
        let made = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path);
        made.map_err(CtlError::io(format!("failed to create {}", path.display())))?;
        Ok(Self { path })
    }

    fn write(&self, text: &str) -> Result<(), CtlError> {
        let file = OpenOptions::new().write(true).truncate(true).open(&self.path);
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
        written.map_err(CtlError::io(format!("failed to write {}", self.path.display())))
    }

    /// Reads the file without its comment lines.
    fn read(&self) -> Result<String, CtlError> {
        let text = std::fs::read_to_string(&self.path);
        let text = text.map_err(CtlError::io(format!("failed to read {}", self.path.display())))?;
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        Ok(lines.map(|line| format!("{line}\n")).collect())
    }

    fn remove(&self) -> Result<(), CtlError> {
        let removed = std::fs::remove_file(&self.path);
        removed.map_err(CtlError::io(format!("failed to remove {}", self.path.display())))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn sigint_is_ignored_only_while_the_editor_runs() {
        let mut interrupts = signal(SignalKind::interrupt()).unwrap();
        // Simulates CTRL-C, which signals the whole foreground process group.
        let interrupt = "kill -INT $PPID; true";
        run_editor(interrupt, Path::new("draft"), &mut interrupts)
            .await
            .unwrap();
        assert!(interrupts.recv().now_or_never().is_none());
        let pid = nix::unistd::Pid::this();
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).unwrap();
        let late = tokio::time::timeout(testkit::TIMEOUT, interrupts.recv());
        assert_eq!(late.await, Ok(Some(())));
        let failed = run_editor("exit 3; true", Path::new("draft"), &mut interrupts).await;
        assert!(
            failed
                .unwrap_err()
                .to_string()
                .contains("your changes are in draft")
        );
    }
}
