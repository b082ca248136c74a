//! Reads AppArmor's state from the kernel.

use std::sync::LazyLock;
use std::{fmt, fs, io};

/// The label of a process without a profile. As a requested profile, it means no confinement.
pub const UNCONFINED: &str = "unconfined";

/// Whether the kernel has AppArmor enabled, which is fixed at boot.
pub fn is_enabled() -> bool {
    static IS_ENABLED: LazyLock<bool> = LazyLock::new(|| {
        fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|text| text.starts_with(b"Y"))
    });
    *IS_ENABLED
}

/// A label in the kernel's format, `NAME (MODE)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    /// A profile, or a stack of profiles that are joined by `//&`.
    pub name: String,
    /// For example `enforce` or `complain`. The label `unconfined` has no mode.
    pub mode: Option<String>,
}

impl Label {
    /// Reads the label of a process, which is a PID or `self`.
    pub fn read(process: impl fmt::Display) -> io::Result<Self> {
        let text = fs::read(format!("/proc/{process}/attr/apparmor/current"))?;
        Ok(Self::parse(&String::from_utf8_lossy(&text)))
    }

    /// Parses a label. A profile's name may contain spaces and parentheses.
    pub fn parse(text: &str) -> Self {
        let text = text.trim_end_matches(['\0', '\n']);
        let parts = text.strip_suffix(')').and_then(|rest| rest.rsplit_once(" ("));
        Self {
            name: parts.map_or(text, |(name, _)| name).to_owned(),
            mode: parts.map(|(_, mode)| mode.to_owned()),
        }
    }

    /// Whether the label restricts nothing. Distributions attach profiles in the mode `unconfined` to some programs.
    pub fn is_unconfined(&self) -> bool {
        self.name == UNCONFINED || self.mode.as_deref() == Some(UNCONFINED)
    }

    /// Whether the kernel enforces `profile` or one of its child profiles.
    ///
    /// A stack allows only the operations that all its profiles allow. Its mode is `mixed` if their modes differ, which happens when the
    /// host attaches a profile to a program's path. The label then does not show which profile has which mode.
    pub fn enforces(&self, profile: &str) -> bool {
        let is_present = |wanted: &str| {
            let mut suffixes = self
                .name
                .split("//&")
                .filter_map(|name| name.strip_prefix(wanted));
            suffixes.any(|suffix| suffix.is_empty() || suffix.starts_with("//"))
        };
        matches!(self.mode.as_deref(), Some("enforce" | "kill" | "mixed"))
            && profile.split("//&").all(is_present)
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.mode {
            Some(mode) => write!(f, "{} ({mode})", self.name),
            None => f.write_str(&self.name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_is_enforced_only_with_its_name_and_an_enforcing_mode() {
        for (text, profile, expected) in [
            ("web (enforce)\n", "web", true),
            ("web//hat (kill)", "web", true),
            ("web//&unconfined (enforce)", "web", true),
            ("crun//&web (mixed)", "web", true),
            ("my (web) (enforce)", "my (web)", true),
            ("web (complain)", "web", false),
            ("web (unconfined)", "web", false),
            ("web-2 (enforce)", "web", false),
            ("web (enforce)", "web//&db", false),
            ("unconfined\n", "web", false),
        ] {
            let label = Label::parse(text);
            assert_eq!(label.enforces(profile), expected, "{text}");
            assert_eq!(label.to_string(), text.trim_end());
        }
    }
}
