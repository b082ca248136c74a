//! Lifecycle hooks: processes that run in a container after it starts or before it stops. The monitor owns them, so a restarted
//! agent sees their results and no hook runs twice.

use std::time::Duration;

use super::protocol::{ExecExit, Hook, Reply};
use super::request::{StreamOptions, failure_reply};
use super::server::Server;
use super::tail::{self, Tail};

/// Maximum hooks per container: postStart and preStop.
const HOOKS_MAX: usize = 2;

/// Identifies the hook that an exec process runs.
#[derive(Debug)]
pub(super) struct RunningHook {
    /// Key of the container.
    pub(super) container: u64,
    pub(super) name: String,
    pub(super) output: Tail,
}

impl Server {
    /// Runs a hook, unless one with this name was already requested.
    pub(super) fn run_hook(
        &mut self,
        id: &str,
        name: String,
        args: Vec<String>,
        timeout: Option<Duration>,
    ) -> Reply {
        let container = match self.container(id) {
            Ok(container) => container,
            Err(reply) => return reply,
        };
        if container.hooks.iter().any(|hook| hook.name == name) {
            return Reply::State(self.state());
        }
        if container.hooks.len() >= HOOKS_MAX {
            return failure_reply(
                "TooManyHooks",
                format!("container {id} has reached the limit of {HOOKS_MAX} hooks"),
            );
        }
        let container = container.key;
        let key = match self.exec(None, id, args, StreamOptions::default(), timeout) {
            Ok(key) => key,
            Err(reply) => return reply,
        };
        if let Some(exec) = self.execs.iter_mut().find(|exec| exec.key == key) {
            exec.hook = Some(RunningHook {
                container,
                name: name.clone(),
                output: Tail::new(tail::STDERR_BYTES_MAX),
            });
        }
        if let Some(container) = self.containers.iter_mut().find(|one| one.key == container) {
            container.hooks.push(Hook {
                name,
                ended: None,
                last_line: String::new(),
            });
        }
        self.bump_revision();
        Reply::State(self.state())
    }

    /// Records a hook's result in the pod's state.
    pub(super) fn record_hook_exit(&mut self, running_hook: &RunningHook, ended: ExecExit) {
        let container = self
            .containers
            .iter_mut()
            .find(|one| one.key == running_hook.container);
        let hooks = container.into_iter().flat_map(|container| &mut container.hooks);
        for hook in hooks.filter(|hook| hook.name == running_hook.name) {
            hook.ended = Some(ended.clone());
            hook.last_line = running_hook.output.last_line().unwrap_or_default();
        }
        self.bump_revision();
    }
}
