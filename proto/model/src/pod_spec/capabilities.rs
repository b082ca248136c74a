//! Linux capabilities that do not work inside a user namespace.
//!
//! A capability in a user namespace applies only to resources that the namespace owns (user_namespaces(7), "Effect of capabilities
//! within a user namespace"). For the capabilities below, the kernel checks the initial user namespace.

/// Each capability, without `CAP_`, and the operations that fail although the container has it.
const HOST_ONLY: [(&str, &str); 21] = [
    ("AUDIT_CONTROL", "configuring the audit subsystem fails"),
    ("AUDIT_READ", "reading the audit log fails"),
    ("AUDIT_WRITE", "writing to the audit log fails"),
    ("BLOCK_SUSPEND", "blocking system suspend fails"),
    ("BPF", "privileged BPF operations fail"),
    (
        "IPC_LOCK",
        "Bulkhead lifts RLIMIT_MEMLOCK instead, so mlock works if the node's agent has CAP_SYS_RESOURCE",
    ),
    ("LEASE", "leases on other users' files fail"),
    (
        "LINUX_IMMUTABLE",
        "setting the immutable and append-only flags fails",
    ),
    ("MAC_ADMIN", "changing the security module's configuration fails"),
    ("MAC_OVERRIDE", "overriding the security module fails"),
    ("MKNOD", "creating device nodes fails"),
    ("PERFMON", "privileged performance monitoring fails"),
    ("SYS_MODULE", "loading kernel modules fails"),
    (
        "SYS_NICE",
        "real-time scheduling fails; Bulkhead raises RLIMIT_NICE instead, so negative nice values work if the node's agent has \
         CAP_SYS_RESOURCE",
    ),
    ("SYS_PACCT", "process accounting fails"),
    ("SYS_RAWIO", "raw device and port I/O fails"),
    (
        "SYS_RESOURCE",
        "raising a hard limit fails; Bulkhead raises the hard RLIMIT_MEMLOCK and RLIMIT_NICE instead, if the node's agent has \
         CAP_SYS_RESOURCE",
    ),
    ("SYS_TIME", "setting the clock fails"),
    ("SYS_TTY_CONFIG", "configuring virtual terminals fails"),
    ("SYSLOG", "privileged access to the kernel log fails"),
    ("WAKE_ALARM", "timers that wake the system fail"),
];

/// Describes the consequence if a capability has no effect in a user namespace. `name` is in upper case, with or without `CAP_`.
pub fn limitation_in_user_namespace(name: &str) -> Option<&'static str> {
    let name = name.strip_prefix("CAP_").unwrap_or(name);
    let found = HOST_ONLY.iter().find(|(known, _)| *known == name);
    found.map(|(_, limitation)| *limitation)
}
