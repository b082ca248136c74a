//! Explains a container whose image was not built for the CPU architecture of its node.

use model::{Kind, object};

use crate::{Cause, Diagnoser, Severity};

const ARCHITECTURE_LABEL: &str = "kubernetes.io/arch";
/// Part of the agent's error for a multi-platform image that lacks the node's platform.
const PULL_ERROR: &str = "it has no image for linux/";
/// The runtime's error for ENOEXEC. An image with a single manifest is pulled regardless of its platform, and then fails with it.
const EXEC_ERROR: &str = "exec format error";

impl Diagnoser<'_> {
    /// Replaces the hint of a container's failure, if the failure indicates an image for another architecture.
    pub(crate) fn add_platform_hint(&self, cause: Cause, node: &str) -> Cause {
        let problem = if cause.severity != Severity::Error {
            return cause;
        } else if cause.message.contains(PULL_ERROR) {
            "the image lacks that platform"
        } else if cause.message.contains(EXEC_ERROR) {
            "the program is for another architecture, unless it is a script without a #! line"
        } else {
            return cause;
        };
        let found = self.state.get(&object::make_key(Kind::Node, "", node));
        let Some(own) = found.and_then(|node| object::meta(&node).labels.get(ARCHITECTURE_LABEL).cloned())
        else {
            return cause;
        };
        cause.hint(format!(
            "node/{node} is linux/{own}, and {problem}: build the image for linux/{own}, or set {ARCHITECTURE_LABEL} in \
             spec.nodeSelector to the image's architecture"
        ))
    }
}
