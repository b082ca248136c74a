//! Learned seccomp profiles: lists of system calls in a ConfigMap, with one key for each container.
//!
//! A pod references one as a `Localhost` profile with a reserved path, `bulkhead.io/MODE/CONFIGMAP`, so its manifest stays valid on
//! Kubernetes. The mode is part of the pod's spec, so a change of mode is an ordinary rollout that can be undone.

use std::collections::BTreeSet;
use std::fmt;

use proto::v1::{Container, PodSpec, SeccompProfile};

use crate::text::excerpt;
use crate::{InvalidValue, name};

/// The reserved directory of `localhostProfile`.
const PREFIX: &str = "bulkhead.io/";
/// The most names in one container's list. All architectures together have about 500 system calls.
pub const SYSCALLS_MAX: usize = 1_024;
/// The longest name of a system call has 28 bytes.
const NAME_BYTES_MAX: usize = 64;

/// The treatment of a system call that the default profile allows and the learned profile does not list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The call is executed and recorded.
    Audit,
    /// The call is denied.
    Enforce,
}

/// A pod's reference to a learned profile. It is displayed as the value of `localhostProfile`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LearnedProfile<'a> {
    /// The treatment of unlisted system calls.
    pub mode: Mode,
    /// The name of a ConfigMap in the pod's namespace.
    pub config_map: &'a str,
}

impl<'a> LearnedProfile<'a> {
    /// Parses a `localhostProfile`. Returns `None` for a path outside the reserved directory, which is a file on the node.
    pub fn parse(path: &'a str) -> Option<Result<Self, InvalidValue>> {
        let parsed = match path.strip_prefix(PREFIX)?.split_once('/') {
            Some(("audit", config_map)) => Some((Mode::Audit, config_map)),
            Some(("enforce", config_map)) => Some((Mode::Enforce, config_map)),
            _ => None,
        };
        let parsed = parsed.filter(|(_, config_map)| name::validate_dns1123_subdomain(config_map).is_ok());
        let parsed = parsed.map(|(mode, config_map)| Self { mode, config_map });
        Some(parsed.ok_or_else(|| {
            format!(
                "must be {PREFIX}audit/CONFIGMAP or {PREFIX}enforce/CONFIGMAP, is `{}`",
                excerpt(path)
            )
            .into()
        }))
    }

    /// Returns the learned profile that applies to a container.
    pub fn for_container(spec: &'a PodSpec, container: &'a Container) -> Option<Self> {
        let profile = effective_profile(spec, container).filter(|profile| profile.r#type == "Localhost")?;
        Self::parse(&profile.localhost_profile)?.ok()
    }
}

impl fmt::Display for LearnedProfile<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = match self.mode {
            Mode::Audit => "audit",
            Mode::Enforce => "enforce",
        };
        write!(f, "{PREFIX}{mode}/{}", self.config_map)
    }
}

/// Returns the container's `seccompProfile`, or else the pod's.
pub fn effective_profile<'a>(spec: &'a PodSpec, container: &'a Container) -> Option<&'a SeccompProfile> {
    let own = container.security_context.as_ref();
    let own = own.and_then(|context| context.seccomp_profile.as_ref());
    own.or_else(|| spec.security_context.as_ref()?.seccomp_profile.as_ref())
}

/// Parses one container's list: names separated by white space. `#` starts a comment.
pub fn parse_syscalls(text: &str) -> Result<BTreeSet<String>, InvalidValue> {
    let is_name_byte = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    let mut names = BTreeSet::new();
    for (index, line) in text.lines().enumerate() {
        let line = line.split_once('#').map_or(line, |(before, _)| before);
        for word in line.split_whitespace() {
            if word.len() > NAME_BYTES_MAX || !word.bytes().all(is_name_byte) {
                let (number, word) = (index + 1, excerpt(word));
                return Err(InvalidValue(format!(
                    "line {number}: `{word}` is not the name of a system call"
                )));
            }
            names.insert(word.to_owned());
            if names.len() > SYSCALLS_MAX {
                return Err(InvalidValue(format!(
                    "lists more than {SYSCALLS_MAX} system calls"
                )));
            }
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_reserved_directory_references_a_config_map() {
        for path in ["bulkhead.io/audit/web", "bulkhead.io/enforce/web.v2"] {
            assert_eq!(LearnedProfile::parse(path).unwrap().unwrap().to_string(), path);
        }
        assert_eq!(LearnedProfile::parse("profiles/web.json"), None);
        for path in [
            "bulkhead.io/web",
            "bulkhead.io/log/web",
            "bulkhead.io/audit/other/web",
        ] {
            assert!(LearnedProfile::parse(path).unwrap().is_err(), "{path}");
        }
    }

    #[test]
    fn syscall_list_is_validated_and_bounded() {
        let names = parse_syscalls("write read # probes\n\n_llseek\nread\n").unwrap();
        assert_eq!(Vec::from_iter(names), ["_llseek", "read", "write"]);
        assert!(
            parse_syscalls("read\n{\"a\": 1}")
                .unwrap_err()
                .0
                .starts_with("line 2")
        );
        let many = Vec::from_iter((0..=SYSCALLS_MAX).map(|number| format!("call{number}")));
        assert!(parse_syscalls(&many[1..].join("\n")).is_ok());
        assert!(parse_syscalls(&many.join("\n")).is_err());
    }
}
