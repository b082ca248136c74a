//! `pause ID`, `resume ID` and `update [--resources FILE|-] [--memory N ...] ID`.

use std::io;
use std::path::Path;

use oci_spec::runtime::{
    LinuxBlockIo, LinuxCpu, LinuxIntelRdt, LinuxMemory, LinuxPids, LinuxResources, Spec,
};
use serde_json::{Map, Value};

use super::super::arguments::Arguments;
use super::super::state::Status;
use super::super::{GlobalOptions, OciError, invalid};
use super::{json, open_container};

pub(super) fn pause(globals: &GlobalOptions, arguments: &Arguments) -> Result<i32, OciError> {
    let (_directory, record, status) = open_container(globals, arguments.id()?)?;
    match status {
        Status::Running | Status::Created if record.no_cgroup => {
            return Err(invalid("cannot pause: this container has no cgroup"));
        }
        Status::Running | Status::Created => record.cgroup()?.freeze()?,
        Status::Paused => return Err(invalid("container is paused already")),
        Status::Stopped | Status::Creating => return Err(invalid("container not running")),
    }
    Ok(0)
}

pub(super) fn resume(globals: &GlobalOptions, arguments: &Arguments) -> Result<i32, OciError> {
    let (_directory, record, status) = open_container(globals, arguments.id()?)?;
    match status {
        Status::Paused => record.cgroup()?.thaw()?,
        _ => return Err(invalid("container not paused")),
    }
    Ok(0)
}

pub(super) fn update(globals: &GlobalOptions, arguments: &Arguments) -> Result<i32, OciError> {
    let resources = match arguments.non_empty_value("resources") {
        Some("-") => json::read_from(io::stdin().lock(), Path::new("standard input"), &globals.log)?,
        Some(path) => json::read(Path::new(path), &globals.log)?,
        None => resources_from_flags(arguments)?,
    };
    let (directory, mut record, status) = open_container(globals, arguments.id()?)?;
    if matches!(status, Status::Stopped | Status::Creating) {
        return Err(invalid("container not running"));
    }
    if record.no_cgroup {
        return Err(invalid("cannot set limits: this container has no cgroup"));
    }
    let schemata = rdt_from_flags(arguments);
    if schemata.is_some() && record.rdt.is_none() {
        return Err(invalid("Intel RDT is not in use by this container"));
    }
    let cgroup = record.cgroup()?;
    if let Some(memory) = resources.memory() {
        cgroup.check_usage_below_limit(memory)?;
    }
    if let Some(unit) = &record.unit {
        // Update systemd first, because it writes some of the same files with less precision.
        unit.set_limits(
            &complete_cpu_quota(&resources, &record.config),
            cgroup.layout().is_v2(),
        )?;
    }
    cgroup.update(&resources)?;
    merge_into_config(&mut record.config, &resources)?;
    directory.write(&record)?;
    if let (Some(group), Some(schemata)) = (&record.rdt, schemata) {
        group.update(&schemata)?;
    }
    Ok(0)
}

/// Completes a change of the CPU quota or period with the container's other value. systemd stores a per-second quota, which
/// depends on both.
fn complete_cpu_quota(changed: &LinuxResources, config: &Spec) -> LinuxResources {
    let mut changed = changed.clone();
    let linux = config.linux().as_ref();
    let old = linux.and_then(|linux| linux.resources().as_ref());
    let old = old.and_then(|resources| resources.cpu().as_ref());
    if let (Some(cpu), Some(old)) = (changed.cpu_mut(), old) {
        let quota = cpu.quota().filter(|quota| *quota != 0);
        let period = cpu.period().filter(|period| *period != 0);
        if quota.is_some() || period.is_some() {
            cpu.set_quota(quota.or(old.quota()))
                .set_period(period.or(old.period()));
        }
    }
    changed
}

/// Parses a byte size as runc's flags do: a number with an optional binary unit, or -1 for unlimited.
fn parse_bytes(flag: &str, text: &str) -> Result<i64, OciError> {
    let wrong = || invalid(format!("invalid value for {flag}: {text:?}"));
    if text == "-1" {
        return Ok(-1);
    }
    let lower = text.trim().to_ascii_lowercase();
    let lower = lower
        .strip_suffix("ib")
        .or(lower.strip_suffix('b'))
        .unwrap_or(&lower);
    let (digits, shift) = match lower.strip_suffix(['k', 'm', 'g', 't', 'p']) {
        Some(digits) => (
            digits,
            match lower.as_bytes().last() {
                Some(b'k') => 10,
                Some(b'm') => 20,
                Some(b'g') => 30,
                Some(b't') => 40,
                _ => 50,
            },
        ),
        None => (lower, 0),
    };
    let number: i64 = digits.trim().parse().map_err(|_| wrong())?;
    if number < 0 {
        return Err(wrong());
    }
    number.checked_mul(1 << shift).ok_or_else(wrong)
}

/// Returns the Intel RDT settings from runc's flags, if any.
fn rdt_from_flags(arguments: &Arguments) -> Option<LinuxIntelRdt> {
    let value = |flag: &str| arguments.non_empty_value(flag).map(str::to_owned);
    let mut rdt = LinuxIntelRdt::default();
    rdt.set_l3_cache_schema(value("l3-cache-schema"))
        .set_mem_bw_schema(value("mem-bw-schema"));
    (rdt != LinuxIntelRdt::default()).then_some(rdt)
}

/// Builds resources from runc's individual flags.
fn resources_from_flags(arguments: &Arguments) -> Result<LinuxResources, OciError> {
    let memory = |flag: &str| {
        arguments
            .non_empty_value(flag)
            .map(|text| parse_bytes(flag, text))
            .transpose()
    };
    let mut resources = LinuxResources::default();
    let mut limits = LinuxMemory::default();
    limits
        .set_limit(memory("memory")?)
        .set_reservation(memory("memory-reservation")?)
        .set_swap(memory("memory-swap")?);
    if limits != LinuxMemory::default() {
        resources.set_memory(Some(limits));
    }
    let mut cpu = LinuxCpu::default();
    cpu.set_shares(arguments.number("cpu-share")?)
        .set_quota(arguments.number("cpu-quota")?)
        .set_burst(arguments.number("cpu-burst")?)
        .set_period(arguments.number("cpu-period")?)
        .set_realtime_runtime(arguments.number("cpu-rt-runtime")?)
        .set_realtime_period(arguments.number("cpu-rt-period")?)
        .set_idle(arguments.number("cpu-idle")?)
        .set_cpus(arguments.non_empty_value("cpuset-cpus").map(str::to_owned))
        .set_mems(arguments.non_empty_value("cpuset-mems").map(str::to_owned));
    if cpu != LinuxCpu::default() {
        resources.set_cpu(Some(cpu));
    }
    if let Some(limit) = arguments.number("pids-limit")? {
        let mut pids = LinuxPids::default();
        pids.set_limit(limit);
        resources.set_pids(Some(pids));
    }
    if let Some(weight) = arguments.number("blkio-weight")? {
        let mut block = LinuxBlockIo::default();
        block.set_weight(Some(weight));
        resources.set_block_io(Some(block));
    }
    Ok(resources)
}

/// Fields in which 0 or an empty string means unchanged, because engines write complete structures. In other fields, 0 is a
/// value.
const ZERO_MEANS_UNCHANGED: [&str; 12] = [
    "/cpu/shares",
    "/cpu/quota",
    "/cpu/period",
    "/cpu/realtimeRuntime",
    "/cpu/realtimePeriod",
    "/cpu/cpus",
    "/cpu/mems",
    "/memory/limit",
    "/memory/reservation",
    "/memory/swap",
    "/memory/kernelTCP",
    "/blockIO/weight",
];

/// Merges the changed fields into the container's record.
fn merge_into_config(config: &mut Spec, changed: &LinuxResources) -> Result<(), OciError> {
    let json = |source| OciError::Json {
        path: "linux.resources".into(),
        source,
    };
    let mut linux = config.linux().clone().unwrap_or_default();
    let mut whole = serde_json::to_value(linux.resources().clone().unwrap_or_default()).map_err(json)?;
    let mut changed = serde_json::to_value(changed).map_err(json)?;
    for path in ZERO_MEANS_UNCHANGED {
        let is_unset = |value: &&mut Value| value.as_i64() == Some(0) || value.as_str() == Some("");
        if let Some(value) = changed.pointer_mut(path).filter(is_unset) {
            *value = Value::Null;
        }
    }
    merge(&mut whole, changed);
    linux.set_resources(Some(serde_json::from_value(whole).map_err(json)?));
    config.set_linux(Some(linux));
    Ok(())
}

fn merge(into: &mut Value, from: Value) {
    match from {
        Value::Object(from) => {
            if !into.is_object() {
                *into = Value::Object(Map::new());
            }
            for (key, value) in from {
                merge(&mut into[key], value);
            }
        }
        Value::Null => {}
        value => *into = value,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_sizes_accept_binary_units() {
        for (text, value) in [
            ("-1", -1),
            ("0", 0),
            ("4096", 4096),
            ("64M", 64 << 20),
            ("1gb", 1 << 30),
            ("2KiB", 2048),
        ] {
            assert_eq!(parse_bytes("memory", text).unwrap(), value, "{text}");
        }
        for text in ["", "M", "-2", "1.5G", "99999999999P", "1x"] {
            assert!(parse_bytes("memory", text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn cpu_update_includes_both_quota_and_period() {
        let config = serde_json::json!({
            "ociVersion": "1.2.0",
            "linux": {"resources": {"cpu": {"quota": 25_000, "period": 50_000}}},
        });
        let config: Spec = serde_json::from_value(config).unwrap();
        for (changed, quota, period) in [
            (serde_json::json!({"quota": 30_000}), Some(30_000), Some(50_000)),
            (
                serde_json::json!({"period": 100_000}),
                Some(25_000),
                Some(100_000),
            ),
            (serde_json::json!({"shares": 5}), None, None),
        ] {
            let changed = serde_json::json!({ "cpu": changed });
            let changed: LinuxResources = serde_json::from_value(changed).unwrap();
            let whole = complete_cpu_quota(&changed, &config);
            let cpu = whole.cpu().as_ref().unwrap();
            assert_eq!((cpu.quota(), cpu.period()), (quota, period));
        }
    }

    #[test]
    fn zero_meaning_unchanged_is_not_stored() {
        let config = |resources: Value| -> Spec {
            let config = serde_json::json!({"ociVersion": "1.2.0", "linux": {"resources": resources}});
            serde_json::from_value(config).unwrap()
        };
        let mut whole = config(serde_json::json!({"cpu": {"quota": 5, "cpus": "0"}, "pids": {"limit": 3}}));
        let changed = serde_json::json!({
            "cpu": {"quota": 0, "period": 7, "cpus": "", "idle": 0}, "pids": {"limit": 0},
        });
        merge_into_config(&mut whole, &serde_json::from_value(changed).unwrap()).unwrap();
        let expected = serde_json::json!({
            "cpu": {"quota": 5, "period": 7, "cpus": "0", "idle": 0}, "pids": {"limit": 0},
        });
        assert_eq!(whole, config(expected));
    }

    #[test]
    fn merge_keeps_unspecified_fields() {
        let mut whole = serde_json::json!({"memory": {"limit": 1, "swap": 2}, "pids": {"limit": 3}});
        merge(
            &mut whole,
            serde_json::json!({"memory": {"limit": 9, "swap": null}, "cpu": {"shares": 4}}),
        );
        assert_eq!(
            whole,
            serde_json::json!({"memory": {"limit": 9, "swap": 2}, "pids": {"limit": 3}, "cpu": {"shares": 4}})
        );
    }
}
