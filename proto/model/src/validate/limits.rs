//! Limits on what a node can run. A pod beyond them could not start, or would exhaust a resource that all pods on the node share.
//! The agent checks these limits against its own.

use proto::v1::probe::Handler;
use proto::v1::{Container, PodSpec};

use super::Errors;
use crate::text::excerpt;

/// Size limit of a stored object, of the same order as in etcd and Kubernetes.
pub const OBJECT_BYTES_MAX: usize = 1 << 20;
/// Maximum number of containers in a pod, including init containers. It is the monitor's capacity, and each container adds an
/// entry to the pod's status.
pub const CONTAINERS_MAX: usize = 128;
/// Maximum number of volumes in a pod. A node's 110 pods share a table of 100,000 mounts (sysctl fs.mount-max).
pub const VOLUMES_MAX: usize = 800;
/// Maximum number of volume mounts in a container.
pub const MOUNTS_MAX: usize = 960;
/// Maximum number of image pull Secrets, which are tried one after another.
pub const PULL_SECRETS_MAX: usize = 32;
/// Maximum number of exec probes that can run concurrently in a pod.
pub const EXEC_PROBES_MAX: usize = 48;
/// Maximum length of an argument or environment variable (execve(2): MAX_ARG_STRLEN, less the terminating NUL).
pub const STRING_BYTES_MAX: usize = (128 << 10) - 1;
/// Maximum total size of the arguments and environment (execve(2): a quarter of an 8 MiB stack).
pub const STRINGS_BYTES_MAX: usize = 2 << 20;
/// The overhead of each string: its NUL and a pointer.
const STRING_BYTES: usize = 9;
/// Maximum length of a path (PATH_MAX, less the terminating NUL).
pub const PATH_BYTES_MAX: usize = 4095;
/// Maximum length of a path under one of the node's directories. The rest of PATH_MAX is left for that prefix.
pub const INNER_PATH_BYTES_MAX: usize = 3072;
/// Maximum length of a file name (NAME_MAX).
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum directory depth of a mount point.
pub const DEPTH_MAX: usize = 128;
/// Maximum combined length of a pod's name and namespace. Its log directory is named NAMESPACE_NAME_UID.
pub const POD_NAMES_BYTES_MAX: usize = NAME_BYTES_MAX - 2 - 36;
/// Maximum number of supplemental groups: NGROUPS_MAX, less one for `fsGroup`.
pub const GROUPS_MAX: usize = 65_535;
/// More CPUs than any machine has. It catches `500M` written for `500m`.
pub const CPUS_MAX: i64 = 1_000_000;

/// Reports the first list item beyond the limit. Returns true if there is one.
pub(crate) fn report_excess(errors: &mut Errors, path: &str, count: usize, max: usize, what: &str) -> bool {
    if count > max {
        errors.add(
            format!("{path}[{max}]"),
            format!("is one too many: {count} {what}, at most {max} are possible"),
        );
    }
    count > max
}

/// Validates the number of containers, counting them in start order.
pub(super) fn validate_container_count(errors: &mut Errors, path: &str, spec: &PodSpec) {
    let (init, main) = (spec.init_containers.len(), spec.containers.len());
    if init + main <= CONTAINERS_MAX {
        return;
    }
    let path = match CONTAINERS_MAX.checked_sub(init) {
        Some(index) => format!("{path}.containers[{index}]"),
        None => format!("{path}.initContainers[{CONTAINERS_MAX}]"),
    };
    errors.add(
        path,
        format!(
            "is one too many: the pod has {} containers with its init containers, and a node runs at most {CONTAINERS_MAX} of one \
             pod; make several pods of it",
            init + main
        ),
    );
}

/// Validates the number of exec probes that can run concurrently. A startup probe finishes before the container's other probes
/// start. `containers` holds the long-running containers with their field paths.
pub(super) fn validate_exec_probe_count(errors: &mut Errors, containers: &[(String, &Container)]) {
    let mut count = 0;
    for (path, container) in containers {
        for (field, probe) in [
            ("livenessProbe", &container.liveness_probe),
            ("readinessProbe", &container.readiness_probe),
        ] {
            let handler = probe.as_ref().and_then(|probe| probe.handler.as_ref());
            count += usize::from(matches!(handler, Some(Handler::Exec(_))));
            if count > EXEC_PROBES_MAX {
                errors.add(
                    format!("{path}.{field}.exec"),
                    format!(
                        "is one too many: a pod can have {EXEC_PROBES_MAX} liveness and readiness probes by exec; write httpGet or tcpSocket"
                    ),
                );
                return;
            }
        }
    }
}

/// Validates the size of the command, arguments and environment that a container's manifest specifies.
pub(super) fn validate_args_and_env_size(errors: &mut Errors, path: &str, container: &Container) {
    let mut all = ExecSize::default();
    for (field, words) in [("command", &container.command), ("args", &container.args)] {
        for (index, word) in words.iter().enumerate() {
            all.add(errors, format!("{path}.{field}[{index}]"), word, 0);
        }
    }
    for (index, variable) in container.env.iter().enumerate() {
        let name = variable.name.len() + 1;
        all.add(
            errors,
            format!("{path}.env[{index}].value"),
            &variable.value,
            name,
        );
    }
}

/// Validates the size of an additional command, such as a probe or hook.
pub(super) fn validate_command_size(errors: &mut Errors, path: &str, words: &[String]) {
    let mut all = ExecSize::default();
    for (index, word) in words.iter().enumerate() {
        all.add(errors, format!("{path}[{index}]"), word, 0);
    }
}

/// The total size of one program's arguments and environment.
#[derive(Default)]
struct ExecSize {
    bytes: usize,
}

impl ExecSize {
    /// Validates one argument or environment variable, and adds it to the total. `more` is the length of any prefix that precedes `text`,
    /// such as `NAME=`.
    fn add(&mut self, errors: &mut Errors, path: String, text: &str, more: usize) {
        let bytes = text.len() + more;
        if text.contains('\0') {
            errors.add(&path, "must not have a NUL");
        }
        if bytes > STRING_BYTES_MAX {
            let message = format!(
                "has {bytes} bytes, and Linux takes at most {STRING_BYTES_MAX} in one argument, or variable with its name: put the text \
                 into a file, by a volume with a configMap or secret"
            );
            errors.add(&path, message);
        }
        let before = self.bytes;
        self.bytes += bytes + STRING_BYTES;
        if before <= STRINGS_BYTES_MAX && self.bytes > STRINGS_BYTES_MAX {
            let message = format!(
                "is one too many: Linux takes {STRINGS_BYTES_MAX} bytes of arguments and variables together, with {STRING_BYTES} more for \
                 each"
            );
            errors.add(path, message);
        }
    }
}

/// Validates that the kernel accepts a path.
pub(super) fn validate_path(text: &str, max: usize) -> Result<(), String> {
    if text.contains('\0') {
        return Err("must not have a NUL".to_owned());
    }
    if text.len() > max {
        return Err(format!(
            "has {} bytes; at most {max} are possible here",
            text.len()
        ));
    }
    match text.split('/').find(|name| name.len() > NAME_BYTES_MAX) {
        Some(name) => Err(format!(
            "`{}` has {} bytes; a file or directory can have a name of at most {NAME_BYTES_MAX}",
            excerpt(name),
            name.len()
        )),
        None => Ok(()),
    }
}

/// Validates a mount path, including its depth.
pub(super) fn validate_mount_path(text: &str) -> Result<(), String> {
    validate_path(text, PATH_BYTES_MAX)?;
    let depth = text.split('/').filter(|name| !name.is_empty()).count();
    if depth > DEPTH_MAX {
        return Err(format!(
            "is {depth} directories deep; at most {DEPTH_MAX} are possible"
        ));
    }
    Ok(())
}
