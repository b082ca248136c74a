//! Renders the default profile as a documentation page.

use std::collections::BTreeMap;

use super::syscalls::{ALLOWED, BY_CAPABILITY, DENIED, DIFFERENCES, Group};
use crate::capability;

const PAGE_HEADER: &str = "\
# Default seccomp profile

Every container runs with this profile unless its security context disables it with `seccompProfile: {type: Unconfined}`.

The profile is an allow-list. A denied system call returns EPERM. An unlisted system call, such as one from a newer kernel,
returns ENOSYS. If a container has a capability that a row names, the filter allows that system call; the other
[isolation layers](../concepts/isolation.md) still apply. The rules cover the x86-64, x86 and x32 ABIs on amd64, and the AArch64 and ARM ABIs on arm64.

This page is generated from `agent/runtime/src/seccomp/syscalls.rs`, and a test checks that it is current.

## System calls

| System call | Action | Reason |
|---|---|---|
";

const DIFFERENCES_HEADER: &str = "
## Differences from Docker and containerd

| System call | Difference and reason |
|---|---|
";

/// Syscalls that are filtered by argument, according to the tables in `profile`.
const BY_ARGUMENT: [(&str, &str, &str); 3] = [
    (
        "clone",
        "allowed without namespace flags; CAP_SYS_ADMIN allows all flags",
        "creates threads and processes; a filter cannot read the flags of clone3, so clone3 returns ENOSYS and libc falls back to clone",
    ),
    (
        "personality",
        "allowed for PER_LINUX and PER_LINUX32, each with or without UNAME26, and for reading the current value",
        "other personalities enable old, rarely tested kernel code",
    ),
    (
        "socket",
        "allowed for Unix, IPv4, IPv6, netlink and packet sockets",
        "few programs need other address families; socketcall is denied, because a filter cannot read its arguments",
    ),
];

/// Renders `docs/reference/seccomp.md`.
pub fn render_docs() -> String {
    let mut rows: BTreeMap<&str, (String, &str)> = BTreeMap::new();
    let mut add = |groups: &[Group], answer: &str| {
        for (why, names) in groups {
            for name in names.split_whitespace() {
                rows.insert(name, (answer.to_owned(), why));
            }
        }
    };
    add(&ALLOWED, "allowed");
    add(&DENIED, "EPERM");
    for (capability, names) in BY_CAPABILITY {
        for name in names.split_whitespace() {
            let (answer, _) = rows.entry(name).or_insert((
                "ENOSYS".to_owned(),
                "newer variant of a denied system call; ENOSYS makes programs fall back to the older one",
            ));
            let but = if answer.contains("CAP_") {
                " or"
            } else {
                "; allowed by"
            };
            let needed = capability::names(1 << capability::number(capability));
            answer.push_str(&format!("{but} {}", needed.concat()));
        }
    }
    for name in super::profile::ARM_SYSCALLS {
        rows.insert(
            name,
            ("allowed on arm64".to_owned(), "32-bit ARM programs need it"),
        );
    }
    for (name, answer, why) in BY_ARGUMENT {
        rows.insert(name, (answer.to_owned(), why));
    }
    let rows = rows
        .iter()
        .map(|(name, (answer, why))| format!("| {name} | {answer} | {why} |\n"));
    let compared = DIFFERENCES
        .iter()
        .map(|(call, why)| format!("| {call} | {why} |\n"));
    PAGE_HEADER.to_owned() + &rows.collect::<String>() + DIFFERENCES_HEADER + &compared.collect::<String>()
}
