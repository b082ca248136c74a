//! Validates a configuration without side effects, using the same functions as `plan`.

use oci_spec::runtime::Spec;

use super::plan::{check_namespaces, reject_unsupported};
use super::process_plan::plan_rlimits;
use super::{StartError, net_devices, scheduling};
use super::{mounts, targets};
use crate::{cgroup, rdt, seccomp};

/// Rejects an invalid configuration and names the field, before any directory, cgroup or process is created.
pub fn validate_config(config: &Spec) -> Result<(), StartError> {
    if let Some(process) = config.process() {
        scheduling::scheduler(process)?;
        scheduling::io_priority(process)?;
        scheduling::exec_cpus(process)?;
        plan_rlimits(process)?;
    }
    mounts::validate(config.mounts().as_deref().unwrap_or_default())?;
    let Some(linux) = config.linux() else {
        return Ok(());
    };
    reject_unsupported(config, linux)?;
    check_namespaces(linux)?;
    if let Some(rdt) = linux.intel_rdt() {
        rdt::validate(rdt)?;
    }
    if let Some(profile) = linux.seccomp() {
        seccomp::validate(profile)?;
    }
    scheduling::time_offsets(linux)?;
    if let Some(policy) = linux.memory_policy() {
        scheduling::memory_policy(policy)?;
    }
    targets::restricted_targets("linux.maskedPaths", linux.masked_paths())?;
    targets::restricted_targets("linux.readonlyPaths", linux.readonly_paths())?;
    // Whether a target network namespace exists is known only after the namespaces are opened.
    net_devices::plan(linux, true)?;
    if let Some(resources) = linux.resources() {
        cgroup::validate_resources(resources)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use base::error_chain;
    use serde_json::{Value, json};

    use super::*;

    fn validation_error(change: impl FnOnce(&mut Value)) -> String {
        let mut config = json!({"ociVersion": "1.2.0", "linux": {},
            "process": {"user": {"uid": 0, "gid": 0}, "cwd": "/", "args": ["x"]}});
        change(&mut config);
        match validate_config(&serde_json::from_value(config).unwrap()) {
            Ok(()) => String::new(),
            Err(error) => error_chain(&error),
        }
    }

    #[test]
    fn mount_count_depth_and_path_length_are_limited() {
        let mount = |place: String| json!([{"destination": place, "type": "tmpfs"}]);
        for (depth, good) in [(128, true), (129, false)] {
            let refusal = validation_error(|config| config["mounts"] = mount("/d".repeat(depth)));
            assert_eq!(refusal.is_empty(), good, "{depth}: {refusal}");
        }
        let long = validation_error(|config| config["mounts"] = mount(format!("/{}", "d".repeat(4095))));
        assert!(
            long.contains("longer than 4095 bytes") && long.len() < 300,
            "{long}"
        );
        let many = validation_error(|config| config["linux"]["maskedPaths"] = json!(vec!["/x"; 1025]));
        assert!(many.contains("linux.maskedPaths"), "{many}");
        let one = mount("/x".into())[0].clone();
        let many = validation_error(|config| config["mounts"] = json!(vec![one; 1025]));
        assert!(many.contains("mounts: more than 1024"), "{many}");
    }

    #[test]
    fn validation_error_names_the_invalid_field() {
        for (place, value, named) in [
            (
                "/process/scheduler",
                json!({"policy": "SCHED_ISO"}),
                "process.scheduler",
            ),
            (
                "/process/execCPUAffinity",
                json!({"initial": "8192"}),
                "process.execCPUAffinity.initial",
            ),
            (
                "/process/rlimits",
                json!([{"type": "RLIMIT_CPU", "soft": 2, "hard": 1}]),
                "process.rlimits",
            ),
            (
                "/mounts",
                json!([{"destination": "/x", "type": "bind"}]),
                "mounts[0]",
            ),
            (
                "/mounts",
                json!([{"destination": "/x", "source": "a\u{0}"}]),
                "NUL byte",
            ),
            ("/linux/readonlyPaths", json!(["x"]), "must be absolute"),
            ("/linux/timeOffsets", json!({"realtime": {}}), "linux.timeOffsets"),
            (
                "/linux/memoryPolicy",
                json!({"mode": "MPOL_BIND", "nodes": "z"}),
                "linux.memoryPolicy",
            ),
            ("/linux/netDevices", json!({"a/b": {}}), "linux.netDevices"),
            (
                "/linux/intelRdt",
                json!({"memBwSchema": "L3:0=f"}),
                "linux.intelRdt.memBwSchema",
            ),
            (
                "/linux/resources",
                json!({"devices": [{"allow": true, "access": "x"}]}),
                "devices[0].access",
            ),
        ] {
            let refusal = validation_error(|config| {
                let (parent, key) = place.rsplit_once('/').unwrap();
                config.pointer_mut(parent).unwrap()[key] = value;
            });
            assert!(refusal.contains(named), "{place}: {refusal}");
        }
    }
}
