//! Translates a container's settings into systemd scope properties, as runc and crun do. This module does no I/O. systemd can
//! rewrite the cgroup files at any time, so a limit that is missing from the properties would be undone by a reload.

use std::collections::HashMap;

use oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType, LinuxResources};

use super::wire::{Properties, Value};
use super::{NAME_BYTES_MAX, SystemdError, bool_property, string_property, u64_property};
use runtime::cgroup::shares_to_weight;

/// The prefix of annotations that set a scope property.
pub const PROPERTY_ANNOTATION_PREFIX: &str = "org.systemd.property.";
/// The kernel's default CPU quota period.
const PERIOD_US: u64 = 100_000;
/// The granularity with which systemd stores a per-second quota.
const QUOTA_STEP_US: u64 = 10_000;
/// Upper bound for a CPU or memory node number in a list. The kernel's own limit is 8192.
const CPU_INDEX_MAX: usize = 1 << 14;

/// Returns the properties of the scope itself.
pub(super) fn for_scope(id: &str, slice: &str, pid: u32, v2: bool) -> Properties {
    let io = if v2 { "IOAccounting" } else { "BlockIOAccounting" };
    vec![
        string_property("Description", &format!("bulkhead container {id}")),
        string_property("Slice", slice),
        ("PIDs".to_owned(), Value::U32Array(vec![pid])),
        // The container, not systemd, manages the subtree.
        bool_property("Delegate", true),
        // Remove the unit when its processes exit, even after a failure.
        string_property("CollectMode", "inactive-or-failed"),
        // Otherwise systemd would stop the scope at the start of a shutdown, before the engine.
        bool_property("DefaultDependencies", false),
        bool_property("MemoryAccounting", true),
        bool_property("CPUAccounting", true),
        bool_property("TasksAccounting", true),
        bool_property(io, true),
    ]
}

/// Parses runc's `org.systemd.property.NAME` annotations, whose values are in GVariant text format. runc accepts any property;
/// this accepts only properties that can neither start another unit nor undo a limit.
pub(super) fn from_annotations(annotations: &HashMap<String, String>) -> Result<Properties, SystemdError> {
    let mut all = Vec::new();
    for (key, annotation) in annotations {
        let Some(name) = key.strip_prefix(PROPERTY_ANNOTATION_PREFIX) else {
            continue;
        };
        // As in runc, convert the seconds of unit files to the microseconds of the D-Bus API.
        let (name, unit) = match name {
            "RuntimeMaxSec" => ("RuntimeMaxUSec", 1_000_000),
            "TimeoutStopSec" => ("TimeoutStopUSec", 1_000_000),
            name => (name, 1),
        };
        // The value may have a type prefix.
        let bare = |kind: &str| annotation.strip_prefix(kind).unwrap_or(annotation).trim();
        let value = match name {
            "After" | "Before" => parse_unit_list(bare("@as ")).map(Value::StringArray),
            "CollectMode" => parse_quoted(bare("@s ")).map(Value::String),
            "DefaultDependencies" => bare("boolean ").parse().ok().map(Value::Bool),
            "KillSignal" => bare("int32 ").parse().ok().map(Value::I32),
            "RuntimeMaxUSec" | "TimeoutStopUSec" => {
                let time = bare("uint64 ").parse::<u64>().ok();
                time.and_then(|time| time.checked_mul(unit)).map(Value::U64)
            }
            _ => {
                return Err(SystemdError::Invalid(format!(
                    "annotation {key}: only After, Before, CollectMode, DefaultDependencies, KillSignal, RuntimeMaxUSec and \
                     TimeoutStopUSec can be set"
                )));
            }
        };
        let value = value.ok_or_else(|| {
            SystemdError::Invalid(format!(
                "annotation {key}: {annotation:?} is not a valid value for this property"
            ))
        })?;
        all.push((name.to_owned(), value));
    }
    Ok(all)
}

/// Parses a list of quoted unit names, such as `['a', 'b']`.
fn parse_unit_list(list: &str) -> Option<Vec<String>> {
    let list = list.strip_prefix('[')?.strip_suffix(']')?.trim();
    if list.is_empty() {
        return Some(Vec::new());
    }
    list.split(',').map(|one| parse_quoted(one.trim())).collect()
}

/// Parses `'a'` or `"a"`. Allows only the characters of unit names and systemd keywords.
fn parse_quoted(text: &str) -> Option<String> {
    let inner = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    let inner = inner('\'').or_else(|| inner('"'))?;
    let good = |byte: u8| byte.is_ascii_alphanumeric() || b":-_.@".contains(&byte);
    (inner.len() <= NAME_BYTES_MAX && inner.bytes().all(good)).then(|| inner.to_owned())
}

/// The limits of a new container.
pub(super) fn from_resources(
    resources: &LinuxResources,
    v2: bool,
    names: &str,
) -> Result<Properties, SystemdError> {
    let mut all = from_updatable_resources(resources, v2)?;
    if let Some(rules) = resources.devices().as_ref().filter(|rules| !rules.is_empty()) {
        let defaults = runtime::defaults::device_rules();
        let rules: Vec<_> = rules.iter().chain(&defaults).collect();
        all.extend(from_device_rules(&rules, names)?);
    }
    Ok(all)
}

/// The limits that can change later: all but devices.
pub(super) fn from_updatable_resources(
    resources: &LinuxResources,
    v2: bool,
) -> Result<Properties, SystemdError> {
    let mut all = Vec::new();
    // systemd represents "no limit" as the maximum value.
    let bytes = |limit: i64| u64::try_from(limit).unwrap_or(u64::MAX);
    if let Some(memory) = resources.memory() {
        let limit = memory.limit().filter(|limit| *limit != 0);
        if let Some(limit) = limit {
            let name = if v2 { "MemoryMax" } else { "MemoryLimit" };
            all.push(u64_property(name, bytes(limit)));
        }
        if let Some(low) = memory.reservation().filter(|low| *low != 0 && v2) {
            all.push(u64_property("MemoryLow", bytes(low)));
        }
        match (memory.swap().filter(|swap| *swap != 0 && v2), limit) {
            (Some(..0), _) => all.push(u64_property("MemorySwapMax", u64::MAX)),
            (Some(swap), Some(limit)) if limit > 0 && swap >= limit => {
                all.push(u64_property("MemorySwapMax", bytes(swap - limit)));
            }
            // The remaining cases need no property: swap is unset, or the value is invalid and is rejected when the runtime writes the
            // cgroup file.
            _ => {}
        }
    }
    if let Some(cpu) = resources.cpu() {
        if let Some(shares) = cpu.shares().filter(|shares| *shares != 0) {
            all.push(match v2 {
                true => u64_property("CPUWeight", shares_to_weight(shares)),
                false => u64_property("CPUShares", shares),
            });
        }
        let period = cpu.period().filter(|period| *period != 0);
        let quota = cpu.quota().filter(|quota| *quota != 0);
        if let Some(period) = period {
            all.push(u64_property("CPUQuotaPeriodUSec", period));
        }
        // A period without a quota limits nothing. For an update, the caller supplies the existing quota.
        if let Some(quota) = quota {
            all.push(u64_property(
                "CPUQuotaPerSecUSec",
                quota_per_second(quota, period),
            ));
        }
        for (name, list) in [("AllowedCPUs", cpu.cpus()), ("AllowedMemoryNodes", cpu.mems())] {
            if let Some(list) = list.as_ref().filter(|list| !list.is_empty()) {
                all.push((name.to_owned(), Value::Bytes(parse_cpu_mask(list)?)));
            }
        }
    }
    if let Some(pids) = resources.pids() {
        let limit = u64::try_from(pids.limit()).ok().filter(|limit| *limit > 0);
        all.push(u64_property("TasksMax", limit.unwrap_or(u64::MAX)));
    }
    let weight = resources.block_io().as_ref().and_then(|block| block.weight());
    if let Some(weight) = weight.filter(|weight| *weight != 0) {
        let name = if v2 { "IOWeight" } else { "BlockIOWeight" };
        all.push(u64_property(name, weight.into()));
    }
    if v2 {
        // The `unified` settings come last, as they do when the runtime writes the cgroup files.
        for (name, value) in resources.unified().iter().flatten() {
            all.extend(from_unified_file(name, value.trim()));
        }
    }
    Ok(all)
}

/// Converts a quota per period to systemd's quota per second.
fn quota_per_second(quota: i64, period: Option<u64>) -> u64 {
    u64::try_from(quota).ok().map_or(u64::MAX, |quota| {
        let exact = quota.saturating_mul(1_000_000) / period.unwrap_or(PERIOD_US);
        exact.checked_next_multiple_of(QUOTA_STEP_US).unwrap_or(u64::MAX)
    })
}

/// Translates a `unified` cgroup v2 file that systemd also writes. A value that is skipped here is either rejected by the kernel
/// or has no systemd property.
fn from_unified_file(name: &str, value: &str) -> Properties {
    let listed = |property: &str, list: &str| -> Properties {
        let bits = parse_cpu_mask(list).ok();
        bits.map(|bits| (property.to_owned(), Value::Bytes(bits)))
            .into_iter()
            .collect()
    };
    // The property, and the minimum value that systemd accepts.
    let (property, least): (&str, u64) = match name {
        "cpu.weight" => ("CPUWeight", 1),
        "memory.min" => ("MemoryMin", 0),
        "memory.low" => ("MemoryLow", 0),
        "memory.high" => ("MemoryHigh", 1),
        "memory.max" => ("MemoryMax", 1),
        "memory.swap.max" => ("MemorySwapMax", 0),
        "pids.max" => ("TasksMax", 1),
        "cpuset.cpus" => return listed("AllowedCPUs", value),
        "cpuset.mems" => return listed("AllowedMemoryNodes", value),
        "cpu.max" => {
            let mut words = value.split_whitespace();
            let quota = match words.next() {
                Some("max") => Some(-1),
                word => word
                    .and_then(|word| word.parse::<i64>().ok())
                    .filter(|quota| *quota > 0),
            };
            let period = words.next().and_then(|word| word.parse::<u64>().ok());
            let period = period.filter(|period| *period != 0);
            let mut all = Vec::new();
            all.extend(period.map(|period| u64_property("CPUQuotaPeriodUSec", period)));
            all.extend(
                quota.map(|quota| u64_property("CPUQuotaPerSecUSec", quota_per_second(quota, period))),
            );
            return all;
        }
        _ => return Vec::new(),
    };
    let limit = match value {
        "max" => Some(u64::MAX),
        value => value.parse::<u64>().ok().filter(|limit| *limit >= least),
    };
    limit
        .map(|limit| u64_property(property, limit))
        .into_iter()
        .collect()
}

/// Converts a list such as `0-2,7` to a bit mask, least significant bit first.
fn parse_cpu_mask(list: &str) -> Result<Vec<u8>, SystemdError> {
    let wrong = || SystemdError::Invalid(format!("{list:?} is not a valid list of CPUs or memory nodes"));
    let mut bits = Vec::new();
    for part in list.trim().split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let read = |text: &str| text.trim().parse::<usize>().map_err(|_| wrong());
        let (first, last) = (read(first)?, read(last)?);
        if first > last || last >= CPU_INDEX_MAX {
            return Err(wrong());
        }
        if bits.len() <= last / 8 {
            bits.resize(last / 8 + 1, 0);
        }
        for one in first..=last {
            bits[one / 8] |= 1 << (one % 8);
        }
    }
    Ok(bits)
}

/// Translates device rules. systemd supports only an allowlist, so a rule that denies part of an earlier allow rule cannot be
/// expressed.
fn from_device_rules(rules: &[&LinuxDeviceCgroup], names: &str) -> Result<Properties, SystemdError> {
    let mut everything = true;
    let mut allowed: Vec<(String, String)> = Vec::new();
    for rule in rules {
        let access = rule.access().as_deref().filter(|access| !access.is_empty());
        let access = access.unwrap_or("rwm");
        let (major, minor) = (
            rule.major().filter(|major| *major >= 0),
            rule.minor().filter(|minor| *minor >= 0),
        );
        let kind = match rule.typ() {
            Some(LinuxDeviceType::B) => "block",
            Some(LinuxDeviceType::C | LinuxDeviceType::U) => "char",
            _ if major.is_none() && minor.is_none() && access.len() == 3 => {
                everything = rule.allow();
                allowed.clear();
                continue;
            }
            _ => {
                return Err(SystemdError::Invalid(
                    "systemd does not support a device rule of type \"a\" that is restricted by number or access".into(),
                ));
            }
        };
        if everything && rule.allow() {
            continue;
        }
        let node = match (major, minor) {
            (None, None) => format!("{kind}-*"),
            (Some(major), Some(minor)) => format!("/dev/{kind}/{major}:{minor}"),
            (Some(major), None) => match device_group_name(names, kind, major) {
                Some(name) => format!("{kind}-{name}"),
                // The kernel has no devices with this major number, so the rule has no effect.
                None => continue,
            },
            (None, Some(_)) => {
                return Err(SystemdError::Invalid(
                    "systemd does not support a device rule with a minor number but no major number".into(),
                ));
            }
        };
        if rule.allow() {
            allowed.push((node, access.to_owned()));
        } else if everything
            || allowed
                .iter()
                .any(|(one, _)| *one != node && may_overlap(one, &node))
        {
            return Err(SystemdError::Invalid(format!(
                "systemd does not support denying {node} after a broader allow rule"
            )));
        } else {
            for (_, rights) in allowed.iter_mut().filter(|(one, _)| *one == node) {
                rights.retain(|right| !access.contains(right));
            }
            allowed.retain(|(_, rights)| !rights.is_empty());
        }
    }
    let policy = string_property("DevicePolicy", if everything { "auto" } else { "strict" });
    Ok(vec![
        policy,
        ("DeviceAllow".to_owned(), Value::StringPairs(allowed)),
    ])
}

/// Whether `entry` may overlap `node`. A device group is compared with a single node only by device type.
fn may_overlap(entry: &str, node: &str) -> bool {
    let kind = |text: &str| text.contains("block");
    kind(entry) == kind(node) && (!entry.starts_with('/') || !node.starts_with('/'))
}

/// The name of a major number in /proc/devices.
fn device_group_name<'a>(names: &'a str, kind: &str, major: i64) -> Option<&'a str> {
    let heading = if kind == "block" {
        "Block devices:"
    } else {
        "Character devices:"
    };
    let mut lines = names.lines().skip_while(|line| *line != heading).skip(1);
    lines
        .by_ref()
        .take_while(|line| !line.is_empty())
        .filter_map(|line| line.trim().split_once(' '))
        .find_map(|(number, name)| (number.parse() == Ok(major)).then_some(name))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    fn resources(json: Json) -> LinuxResources {
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn limits_translate_to_systemd_properties() {
        let all = resources(json!({
            "memory": { "limit": 64 << 20, "swap": 96 << 20, "reservation": 32 << 20 },
            "cpu": { "shares": 1024, "quota": 25_500, "period": 50_000, "cpus": "0-1,9", "mems": "0" },
            "pids": { "limit": 20 },
            "blockIO": { "weight": 500 },
        }));
        assert_eq!(
            from_updatable_resources(&all, true).unwrap(),
            [
                u64_property("MemoryMax", 64 << 20),
                u64_property("MemoryLow", 32 << 20),
                u64_property("MemorySwapMax", 32 << 20),
                u64_property("CPUWeight", 100),
                u64_property("CPUQuotaPeriodUSec", 50_000),
                u64_property("CPUQuotaPerSecUSec", 510_000),
                ("AllowedCPUs".to_owned(), Value::Bytes(vec![3, 2])),
                ("AllowedMemoryNodes".to_owned(), Value::Bytes(vec![1])),
                u64_property("TasksMax", 20),
                u64_property("IOWeight", 500),
            ]
        );
        let names: Vec<String> = from_updatable_resources(&all, false)
            .unwrap()
            .into_iter()
            .map(|one| one.0)
            .collect();
        assert_eq!(
            names,
            [
                "MemoryLimit",
                "CPUShares",
                "CPUQuotaPeriodUSec",
                "CPUQuotaPerSecUSec",
                "AllowedCPUs",
                "AllowedMemoryNodes",
                "TasksMax",
                "BlockIOWeight"
            ]
        );
        let none = resources(json!({
            "memory": { "limit": -1, "swap": -1 }, "cpu": { "quota": -1 }, "pids": { "limit": -1 },
        }));
        let names = ["MemoryMax", "MemorySwapMax", "CPUQuotaPerSecUSec", "TasksMax"];
        assert_eq!(
            from_updatable_resources(&none, true).unwrap(),
            names.map(|name| u64_property(name, u64::MAX))
        );
        // The quota is rounded up to a multiple of the step.
        let odd = resources(json!({ "cpu": { "quota": 1_234 } }));
        assert_eq!(
            from_updatable_resources(&odd, true).unwrap(),
            [u64_property("CPUQuotaPerSecUSec", 20_000)]
        );
        for (file, value, expected) in [
            (
                "memory.high",
                "1048576\n",
                vec![u64_property("MemoryHigh", 1 << 20)],
            ),
            ("memory.max", "max", vec![u64_property("MemoryMax", u64::MAX)]),
            ("pids.max", "0", vec![]),
            ("memory.oom.group", "1", vec![]),
            ("cpuset.cpus", "", vec![]),
            (
                "cpuset.cpus",
                "0-1",
                vec![("AllowedCPUs".to_owned(), Value::Bytes(vec![3]))],
            ),
            (
                "cpu.max",
                "25000 50000",
                vec![
                    u64_property("CPUQuotaPeriodUSec", 50_000),
                    u64_property("CPUQuotaPerSecUSec", 500_000),
                ],
            ),
            (
                "cpu.max",
                "max",
                vec![u64_property("CPUQuotaPerSecUSec", u64::MAX)],
            ),
        ] {
            let unified = resources(json!({ "unified": { file: value } }));
            assert_eq!(
                from_updatable_resources(&unified, true).unwrap(),
                expected,
                "{file}"
            );
        }
        for list in ["", "x", "1-", "3-1", "0-99999999", "-1"] {
            assert!(parse_cpu_mask(list).is_err(), "{list:?}");
        }
    }

    #[test]
    fn annotations_set_only_allowed_properties() {
        let annotation = |name: &str, value: &str| {
            from_annotations(&HashMap::from([(name.to_owned(), value.to_owned())])).ok()
        };
        let units = |names: &[&str]| Value::StringArray(names.iter().map(|&name| name.to_owned()).collect());
        for (name, value, expected) in [
            ("TimeoutStopUSec", "uint64 10000000", Some(Value::U64(10_000_000))),
            ("KillSignal", "37", Some(Value::I32(37))),
            (
                "CollectMode",
                "'inactive'",
                Some(Value::String("inactive".into())),
            ),
            ("DefaultDependencies", "true", Some(Value::Bool(true))),
            (
                "After",
                "['a.service', \"b.slice\"]",
                Some(units(&["a.service", "b.slice"])),
            ),
            ("Before", "@as []", Some(units(&[]))),
            ("After", "a.service", None),
            ("After", "['a.service',]", None),
            ("CollectMode", "'", None),
            ("KillSignal", "SIGTERM", None),
            ("Wants", "['poweroff.target']", None),
            ("", "1", None),
        ] {
            let expected = expected.map(|value| vec![(name.to_owned(), value)]);
            assert_eq!(
                annotation(&format!("{PROPERTY_ANNOTATION_PREFIX}{name}"), value),
                expected,
                "{name} {value}"
            );
        }
        assert_eq!(annotation("org.example", "1"), Some(Vec::new()));
        assert_eq!(
            annotation("org.systemd.property.TimeoutStopSec", "2"),
            Some(vec![u64_property("TimeoutStopUSec", 2_000_000)])
        );
    }

    const PROC_DEVICES: &str =
        "Character devices:\n  1 mem\n  5 /dev/tty\n136 pts\n\nBlock devices:\n  8 sd\n136 other\n";

    fn devices(rules: Json) -> Result<Properties, SystemdError> {
        from_resources(&resources(json!({ "devices": rules })), true, PROC_DEVICES)
    }

    #[test]
    fn device_rules_translate_to_an_allow_list() {
        let mut all = devices(json!([
            { "allow": false, "access": "rwm" },
            { "allow": true, "type": "b", "major": 8, "access": "r" },
            { "allow": true, "type": "c", "major": 10, "minor": 229, "access": "rwm" },
            { "allow": false, "type": "c", "major": 10, "minor": 229, "access": "w" },
            { "allow": true, "type": "c", "major": 99, "access": "rwm" },
        ]))
        .unwrap();
        assert_eq!(all[0], string_property("DevicePolicy", "strict"));
        let Some((name, Value::StringPairs(list))) = all.pop() else {
            panic!("{all:?}");
        };
        assert_eq!(name, "DeviceAllow");
        let pair = |node: &str, access: &str| (node.to_owned(), access.to_owned());
        assert_eq!(list[..2], [pair("block-sd", "r"), pair("/dev/char/10:229", "rm")]);
        for one in [
            pair("char-*", "m"),
            pair("block-*", "m"),
            pair("char-pts", "rwm"),
            pair("/dev/char/1:3", "rwm"),
        ] {
            assert!(list.contains(&one), "{one:?} not in {list:?}");
        }
        let open = devices(json!([{ "allow": true, "access": "rwm" }])).unwrap();
        let none = ("DeviceAllow".to_owned(), Value::StringPairs(Vec::new()));
        assert_eq!(open, [string_property("DevicePolicy", "auto"), none]);
    }

    #[test]
    fn device_rules_unsupported_by_systemd_are_rejected() {
        for rules in [
            json!([{ "allow": false, "access": "w" }]),
            json!([{ "allow": false, "type": "c", "major": 1, "minor": 3, "access": "rwm" }]),
            json!([{ "allow": false }, { "allow": true, "type": "c", "minor": 3, "access": "rwm" }]),
            json!([
                { "allow": false, "access": "rwm" },
                { "allow": true, "type": "c", "access": "rwm" },
                { "allow": false, "type": "c", "major": 1, "minor": 3, "access": "rwm" },
            ]),
        ] {
            assert!(devices(rules.clone()).is_err(), "{rules}");
        }
    }
}
