//! Parses OCI mount options into mount attributes and file system data.

use sys::mount::{
    AttributeChange, MOUNT_ATTR_ATIME_BITS, MOUNT_ATTR_NOATIME, MOUNT_ATTR_NODEV, MOUNT_ATTR_NODIRATIME,
    MOUNT_ATTR_NOEXEC, MOUNT_ATTR_NOSUID, MOUNT_ATTR_NOSYMFOLLOW, MOUNT_ATTR_RDONLY, MOUNT_ATTR_RELATIME,
    MOUNT_ATTR_STRICTATIME,
};

use nix::libc;

/// Mount options, grouped by purpose.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountOptions {
    /// `bind` or `rbind`.
    pub bind: bool,
    /// `rbind`: include all submounts.
    pub recursive_bind: bool,
    /// Attributes of only this mount.
    pub change: AttributeChange,
    /// Attributes of this mount and all submounts (`rro` and similar).
    pub recursive: AttributeChange,
    /// The `MS_*` propagation type, and whether it is recursive.
    pub propagation: Option<(u64, bool)>,
    /// `Some(false)` for `idmap`, and `Some(true)` for its recursive form `ridmap`.
    pub idmap: Option<bool>,
    /// Initialize a tmpfs with the image's files at the mount point.
    pub copy_up: bool,
    /// For the file system: `key` or `key=value`.
    pub data: Vec<(String, Option<String>)>,
}

fn set(change: &mut AttributeChange, bits: u64) {
    change.set |= bits;
    change.clear &= !bits;
}

fn clear(change: &mut AttributeChange, bits: u64) {
    change.clear |= bits;
    change.set &= !bits;
}

fn set_atime(change: &mut AttributeChange, bits: u64) {
    // mount_setattr(2): the access time modes form one field, which must be cleared as a whole.
    change.set = change.set & !MOUNT_ATTR_ATIME_BITS | bits;
    change.clear |= MOUNT_ATTR_ATIME_BITS;
}

/// Applies a named attribute to `change`. Returns false if the name is not an attribute.
fn apply_attribute(name: &str, change: &mut AttributeChange) -> bool {
    match name {
        "ro" => set(change, MOUNT_ATTR_RDONLY),
        "rw" => clear(change, MOUNT_ATTR_RDONLY),
        "nosuid" => set(change, MOUNT_ATTR_NOSUID),
        "suid" => clear(change, MOUNT_ATTR_NOSUID),
        "nodev" => set(change, MOUNT_ATTR_NODEV),
        "dev" => clear(change, MOUNT_ATTR_NODEV),
        "noexec" => set(change, MOUNT_ATTR_NOEXEC),
        "exec" => clear(change, MOUNT_ATTR_NOEXEC),
        "nosymfollow" => set(change, MOUNT_ATTR_NOSYMFOLLOW),
        "symfollow" => clear(change, MOUNT_ATTR_NOSYMFOLLOW),
        "nodiratime" => set(change, MOUNT_ATTR_NODIRATIME),
        "diratime" => clear(change, MOUNT_ATTR_NODIRATIME),
        "noatime" => set_atime(change, MOUNT_ATTR_NOATIME),
        "relatime" | "atime" | "norelatime" | "nostrictatime" => set_atime(change, MOUNT_ATTR_RELATIME),
        "strictatime" => set_atime(change, MOUNT_ATTR_STRICTATIME),
        _ => return false,
    }
    true
}

/// Returns the options that apply to any file system, as reported by `features`.
pub fn mount_options() -> Vec<&'static str> {
    let mut names = SUPERBLOCK_FLAGS.to_vec();
    names.extend(PLAIN_OPTIONS);
    names.extend(
        ATTRIBUTES
            .iter()
            .flat_map(|(name, recursive)| [*name, *recursive]),
    );
    names.sort_unstable();
    names
}

/// Superblock flags that `fsconfig` accepts for any file system.
pub(super) const SUPERBLOCK_FLAGS: [&str; 5] = ["dirsync", "lazytime", "mand", "nomand", "sync"];

const PLAIN_OPTIONS: [&str; 21] = [
    "async",
    "bind",
    "defaults",
    "idmap",
    "loud",
    "nolazytime",
    "private",
    "rbind",
    "remount",
    "ridmap",
    "rprivate",
    "rshared",
    "rslave",
    "runbindable",
    "shared",
    "silent",
    "slave",
    "tmpcopyup",
    "unbindable",
    "noiversion",
    "iversion",
];
/// Mount attributes and their recursive forms.
const ATTRIBUTES: [(&str, &str); 18] = [
    ("ro", "rro"),
    ("rw", "rrw"),
    ("nosuid", "rnosuid"),
    ("suid", "rsuid"),
    ("nodev", "rnodev"),
    ("dev", "rdev"),
    ("noexec", "rnoexec"),
    ("exec", "rexec"),
    ("nosymfollow", "rnosymfollow"),
    ("symfollow", "rsymfollow"),
    ("nodiratime", "rnodiratime"),
    ("diratime", "rdiratime"),
    ("noatime", "rnoatime"),
    ("atime", "ratime"),
    ("relatime", "rrelatime"),
    ("norelatime", "rnorelatime"),
    ("strictatime", "rstrictatime"),
    ("nostrictatime", "rnostrictatime"),
];

/// Parses the options. Unknown options become file system data.
pub fn parse(options: &[String]) -> MountOptions {
    let mut parsed = MountOptions::default();
    for option in &join_quoted_values(options) {
        match option.as_str() {
            // Inode versions are always on where supported: in XFS and Btrfs, in ext4 since Linux 6.1, and in tmpfs since 6.6.
            // The new mount API has no flag for them.
            "" | "defaults" | "remount" | "loud" | "silent" | "nolazytime" | "async" | "iversion"
            | "noiversion" => {}
            // Volume options that engines apply themselves but leave in the list.
            "copy" | "nocopy" | "z" | "Z" | "U" => {}
            "bind" => parsed.bind = true,
            "rbind" => (parsed.bind, parsed.recursive_bind) = (true, true),
            "private" => parsed.propagation = Some((libc::MS_PRIVATE, false)),
            "rprivate" => parsed.propagation = Some((libc::MS_PRIVATE, true)),
            "slave" => parsed.propagation = Some((libc::MS_SLAVE, false)),
            "rslave" => parsed.propagation = Some((libc::MS_SLAVE, true)),
            "shared" => parsed.propagation = Some((libc::MS_SHARED, false)),
            "rshared" => parsed.propagation = Some((libc::MS_SHARED, true)),
            "unbindable" => parsed.propagation = Some((libc::MS_UNBINDABLE, false)),
            "runbindable" => parsed.propagation = Some((libc::MS_UNBINDABLE, true)),
            "idmap" => parsed.idmap = Some(false),
            "ridmap" => parsed.idmap = Some(true),
            "tmpcopyup" => parsed.copy_up = true,
            name if apply_attribute(name, &mut parsed.change) => {}
            name if name
                .strip_prefix('r')
                .is_some_and(|rest| apply_attribute(rest, &mut parsed.recursive)) => {}
            other => parsed.data.push(match other.split_once('=') {
                Some((key, value)) => (key.to_owned(), Some(value.to_owned())),
                None => (other.to_owned(), None),
            }),
        }
    }
    parsed
}

/// Rejoins quoted values and removes the quotes. For mount(2), quotes protect commas in a value, such as SELinux categories, but
/// engines split the options at those commas anyway. An unclosed quote is an ordinary character.
fn join_quoted_values(options: &[String]) -> Vec<String> {
    let last = options.iter().rposition(|option| option.ends_with('"'));
    let mut whole = Vec::with_capacity(options.len());
    let mut rest = options.iter().enumerate();
    while let Some((index, option)) = rest.next() {
        let quoted = option
            .split_once('=')
            .and_then(|(key, value)| Some((key, value.strip_prefix('"')?)))
            .filter(|(_, value)| value.ends_with('"') || last.is_some_and(|last| last > index));
        let Some((key, value)) = quoted else {
            whole.push(option.clone());
            continue;
        };
        let mut value = value.to_owned();
        while !value.ends_with('"')
            && let Some((_, more)) = rest.next()
        {
            value.push(',');
            value.push_str(more);
        }
        whole.push(format!("{key}={}", value.trim_matches('"')));
    }
    whole
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_strs(options: &[&str]) -> MountOptions {
        parse(
            &options
                .iter()
                .map(|option| (*option).to_owned())
                .collect::<Vec<_>>(),
        )
    }

    #[test]
    fn every_advertised_option_is_recognized() {
        for name in PLAIN_OPTIONS.into_iter().chain(
            ATTRIBUTES
                .into_iter()
                .flat_map(|(name, recursive)| [name, recursive]),
        ) {
            assert!(
                parse_strs(&[name]).data.is_empty(),
                "{name} would be the file system's"
            );
        }
        for (name, recursive) in ATTRIBUTES {
            assert_eq!(parse_strs(&[name]).change, parse_strs(&[recursive]).recursive);
        }
    }

    #[test]
    fn a_quoted_value_keeps_its_commas() {
        let data = |options: &[&str]| {
            let parsed = parse_strs(options);
            assert_eq!(parsed.change.set, MOUNT_ATTR_RDONLY, "{options:?}");
            parsed.data
        };
        assert_eq!(
            data(&["size=1k", "context=\"system_u:s0:c1", "c2\"", "ro"]),
            [
                ("size".into(), Some("1k".into())),
                ("context".into(), Some("system_u:s0:c1,c2".into()))
            ]
        );
        assert_eq!(data(&["x=\"\"", "ro"]), [("x".into(), Some(String::new()))]);
        for open in ["x=\"", "x=\"a"] {
            assert_eq!(data(&[open, "ro"]).len(), 1, "{open} is never closed");
        }
    }

    #[test]
    fn engine_volume_options_are_ignored() {
        let words = ["copy", "nocopy", "z", "Z", "U"];
        assert_eq!(parse_strs(&words), MountOptions::default());
    }

    #[test]
    fn later_options_win() {
        assert_eq!(parse_strs(&["ro", "rw"]).change.set, 0);
        assert_eq!(parse_strs(&["rw", "ro"]).change.set, MOUNT_ATTR_RDONLY);
        let times = parse_strs(&["noatime", "strictatime"]).change;
        assert_eq!(times.set, MOUNT_ATTR_STRICTATIME);
        assert_eq!(times.clear & MOUNT_ATTR_ATIME_BITS, MOUNT_ATTR_ATIME_BITS);
    }

    #[test]
    fn recursive_attributes_are_separated_from_filesystem_data() {
        let options = parse_strs(&[
            "rbind",
            "rro",
            "rnosuid",
            "rslave",
            "size=64k",
            "newinstance",
            "ridmap",
        ]);
        assert!(options.bind && options.recursive_bind);
        assert_eq!(options.recursive.set, MOUNT_ATTR_RDONLY | MOUNT_ATTR_NOSUID);
        assert_eq!(options.change, AttributeChange::default());
        assert_eq!(options.propagation, Some((libc::MS_SLAVE, true)));
        assert_eq!(options.idmap, Some(true));
        assert_eq!(
            options.data,
            [("size".into(), Some("64k".into())), ("newinstance".into(), None)]
        );
        // `relatime` must not parse as a recursive `elatime`, nor `rw` as a recursive `w`.
        assert_eq!(parse_strs(&["relatime"]).change.set, MOUNT_ATTR_RELATIME);
        assert!(parse_strs(&["rw"]).data.is_empty());
    }
}
