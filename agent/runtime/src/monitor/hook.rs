//! Lifecycle hooks: processes that run in a container after it starts or before it stops. The monitor owns them, so a restarted
//! agent sees their results and no hook runs twice.

use std::time::Duration;

use super::protocol::{Ended, Hook, Reply};
use super::request::{Streams, failed};
use super::server::Server;
use super::tail::{self, Tail};

/// Maximum hooks per container: postStart and preStop.
const HOOKS_MAX: usize = 2;

/// Identifies the hook that an exec process runs.
#[derive(Debug)]
pub(super) struct HookOf {
    /// Key of the container.
    pub(super) container: u64,
    pub(super) name: String,
    pub(super) output: Tail,
}

impl Server {
    /// Runs a hook, unless one with this name was already requested.
    pub(super) fn hook(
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
            return failed(
                "TooManyHooks",
                format!("container {id} has reached the limit of {HOOKS_MAX} hooks"),
            );
        }
        let container = container.key;
        let key = match self.exec(None, id, args, Streams::default(), timeout) {
            Ok(key) => key,
            Err(reply) => return reply,
        };
        if let Some(exec) = self.execs.iter_mut().find(|exec| exec.key == key) {
            exec.hook = Some(HookOf {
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
        self.changed();
        Reply::State(self.state())
    }

    /// Records a hook's result in the pod's state.
    pub(super) fn hook_ended(&mut self, of: &HookOf, ended: Ended) {
        let container = self.containers.iter_mut().find(|one| one.key == of.container);
        let hooks = container.into_iter().flat_map(|container| &mut container.hooks);
        for hook in hooks.filter(|hook| hook.name == of.name) {
            hook.ended = Some(ended.clone());
            hook.last_line = of.output.last_line().unwrap_or_default();
        }
        self.changed();
    }
}
