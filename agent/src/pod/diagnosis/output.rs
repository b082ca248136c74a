//! Findings from a program's error messages. The kernel keeps no record of these failures, so a message is the only trace.
//!
//! A message counts only if it names the error and the operation or file, and if the container's confinement makes exactly that operation
//! fail with exactly that error.

use std::path::Path;

use oci_spec::runtime::Capability;
use runtime::capability;
use runtime::spec::Rootfs;

use super::finding::{Finding, Remedy, container_entry};
use super::{RunFacts, file_capabilities};

/// Longer lines are not error messages, and would make the stored findings large.
pub(super) const LINE_BYTES_MAX: usize = 512;
/// The most lines with an error that are examined, newest first. Each can cause a search of the image's layers.
const ERROR_LINES_MAX: usize = 16;

// The texts of strerror(3), in lower case. glibc, musl and Go agree on them.
const EPERM: &str = "operation not permitted";
const EINVAL: &str = "invalid argument";
const EROFS: &str = "read-only file system";
/// BusyBox's text for an EPERM from a raw socket.
const BUSYBOX_EPERM: &str = "permission denied (are you root?)";

/// Words that name an operation in the messages of coreutils, BusyBox, tar, util-linux, iproute2 and nginx.
const CHOWN: &[&str] = &["chown", "ownership"];
const SET_USER: &[&str] = &["setuid", "seteuid", "setresuid", "set user id"];
const SET_GROUP: &[&str] = &[
    "setgid",
    "setegid",
    "setresgid",
    "setgroups",
    "initgroups",
    "set groups",
    "set group id",
];

/// The operations that fail with EPERM without a capability (capabilities(7)).
const PRIVILEGED_OPERATIONS: [(&[&str], Capability); 5] = [
    (CHOWN, Capability::Chown),
    (SET_USER, Capability::Setuid),
    (SET_GROUP, Capability::Setgid),
    (&["rtnetlink answers", "siocsif"], Capability::NetAdmin),
    (
        &[
            "ping: socket",
            "ping: permission denied",
            "raw socket",
            "packet socket",
        ],
        Capability::NetRaw,
    ),
];

/// Directories whose files the container needs, so that an empty volume must not hide them.
const SYSTEM_DIRECTORIES: [&str; 7] = ["/bin", "/etc", "/lib", "/lib64", "/opt", "/sbin", "/usr"];

pub(super) fn findings(facts: &RunFacts<'_>) -> Vec<Finding> {
    let lines = facts
        .output
        .lines()
        .rev()
        .filter(|line| line.len() <= LINE_BYTES_MAX);
    let lines = lines.map(|line| (line.trim(), line.trim().to_ascii_lowercase()));
    let has_error = |lower: &str| {
        [EPERM, EINVAL, EROFS, BUSYBOX_EPERM]
            .iter()
            .any(|error| lower.contains(error))
    };
    let mut findings: Vec<Finding> = Vec::new();
    for (line, lower) in lines.filter(|(_, lower)| has_error(lower)).take(ERROR_LINES_MAX) {
        let found = if lower.contains(EROFS) {
            read_only_root(facts, line)
        } else if lower.contains(EINVAL) {
            unmapped_id(facts, &lower)
        } else {
            privileged_operation(facts, &lower).or_else(|| file_capability(facts, line, &lower))
        };
        if let Some(mut finding) = found.filter(|new| findings.iter().all(|known| known.fix != new.fix)) {
            finding.evidence.insert(0, format!("output: {line}"));
            finding.quotes_output = true;
            findings.push(finding);
        }
    }
    findings
}

/// Splits a message into words without their quotes and punctuation.
pub(super) fn words(text: &str) -> impl DoubleEndedIterator<Item = &str> {
    let is_separator = |one: char| one.is_whitespace() || "\"'`\u{2018}\u{2019}:,()[]=".contains(one);
    text.split(is_separator).filter(|word| !word.is_empty())
}

fn read_only_root(facts: &RunFacts<'_>, line: &str) -> Option<Finding> {
    // A message may start with the path of the script that prints it.
    let path = words(line).rfind(|word| word.starts_with('/'))?;
    let is_script = line.starts_with(&format!("{path}: line "));
    if is_script || !facts.confinement.is_on_read_only_root(Path::new(path)) {
        return None;
    }
    let summary = format!("it could not write {path}, because the root file system is read-only");
    let evidence = vec![format!(
        "mounts: / is read-only, and no other mount contains {path}"
    )];
    let is_replaceable = |directory: &&str| {
        let is_plain = directory
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte));
        let is_system = SYSTEM_DIRECTORIES
            .iter()
            .any(|system| Path::new(directory).starts_with(system));
        is_plain && !is_system && !["/", "/var"].contains(directory)
    };
    let remedy = match Path::new(path)
        .parent()
        .and_then(Path::to_str)
        .filter(is_replaceable)
    {
        Some(directory) => mount_empty_dir(facts, directory),
        None => Remedy::change_container(
            "mount a volume for the file, or make the root file system writable".to_owned(),
            facts,
            "securityContext:\n  readOnlyRootFilesystem: false",
        ),
    };
    Some(Finding::new(
        "read-only root",
        "ReadOnlyRoot",
        summary,
        evidence,
        remedy,
    ))
}

fn mount_empty_dir(facts: &RunFacts<'_>, directory: &str) -> Remedy {
    let parts = directory.split(|one: char| !one.is_ascii_alphanumeric());
    let mut name = Vec::from_iter(
        ["writable"]
            .into_iter()
            .chain(parts.filter(|part| !part.is_empty())),
    )
    .join("-");
    name.make_ascii_lowercase();
    name.truncate(model::name::LABEL_MAX);
    let name = name.trim_end_matches('-');
    let container = container_entry(
        facts,
        &format!("volumeMounts:\n  - {{name: {name}, mountPath: {directory}}}"),
    );
    Remedy::change_spec(
        format!("mount an emptyDir at {directory}; it hides the image's files there"),
        &format!("{container}volumes:\n  - {{name: {name}, emptyDir: {{}}}}"),
    )
}

/// chown(2) and the set*id(2) calls fail with EINVAL only for an ID without a mapping (user_namespaces(7)).
fn unmapped_id(facts: &RunFacts<'_>, lower: &str) -> Option<Finding> {
    let last = facts.confinement.mapped_ids?.saturating_sub(1);
    [CHOWN, SET_USER, SET_GROUP]
        .concat()
        .iter()
        .find(|word| lower.contains(**word))?;
    let summary = format!("it used a user or group ID above {last}, which its user namespace does not map");
    let evidence = vec![format!(
        "uid_map and gid_map: only the IDs 0 to {last} are mapped"
    )];
    let fix = format!("use IDs up to {last}, or run the pod without a user namespace");
    let remedy = Remedy::change_spec(fix, "hostUsers: true");
    Some(Finding::new(
        "user namespace",
        "UnmappedID",
        summary,
        evidence,
        remedy,
    ))
}

fn privileged_operation(facts: &RunFacts<'_>, lower: &str) -> Option<Finding> {
    let mut operations = PRIVILEGED_OPERATIONS.into_iter();
    let (_, needed) = operations.find(|(names, _)| names.iter().any(|name| lower.contains(name)))?;
    let mut finding = missing_capabilities(facts, 1 << capability::number(needed), "an operation")?;
    let process = facts.spec.config.process().as_ref();
    if process.is_some_and(|process| process.user().uid() != 0) {
        finding
            .fix
            .push_str("; a program of a user other than root also needs it as a file capability");
    }
    Some(finding)
}

/// Shells and the runtime print the program before the error, and Python prints it after the error.
fn file_capability(facts: &RunFacts<'_>, line: &str, lower: &str) -> Option<Finding> {
    let Rootfs::Overlay { lowers, upper, .. } = &facts.spec.rootfs else {
        return None;
    };
    let layers = Vec::from_iter([upper].into_iter().chain(lowers).cloned());
    let at = lower.find(EPERM)?;
    let neighbours = [
        words(line.get(..at)?).next_back(),
        words(line.get(at + EPERM.len()..)?).next(),
    ];
    let mut programs = neighbours.into_iter().flatten();
    let (path, required) = programs.find_map(|program| file_capabilities::required_by(&layers, program))?;
    let path = path.display();
    let mut finding = missing_capabilities(facts, required, &format!("executing {path}"))?;
    let names = capability::names(required).join(",").to_lowercase();
    finding
        .evidence
        .insert(0, format!("file capabilities of {path}: {names}=ep"));
    Some(finding)
}

/// Returns a finding if the bounding set lacks some of the `required` capabilities.
fn missing_capabilities(facts: &RunFacts<'_>, required: u64, action: &str) -> Option<Finding> {
    let bounding = facts.confinement.bounding;
    let missing = Vec::from_iter(
        capability::names(required & !bounding)
            .iter()
            .map(|name| name.replace("CAP_", "")),
    );
    if missing.is_empty() {
        return None;
    }
    let names = missing.join(" and ");
    let summary = format!("{action} failed, because the container lacks the capability {names}");
    let evidence = vec![format!(
        "capability bounding set: {bounding:016x}, without {names}"
    )];
    let remedy = Remedy::add_capabilities(facts, &missing);
    Some(Finding::new(
        "capabilities",
        "MissingCapability",
        summary,
        evidence,
        remedy,
    ))
}
