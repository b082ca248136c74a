//! Scheduling and clock settings: `scheduler`, `ioPriority`, `execCPUAffinity`, `memoryPolicy`, `timeOffsets`.

use std::ffi::CString;

use oci_spec::runtime::{
    IOPriorityClass, Linux, LinuxMemoryPolicy, LinuxPersonalityDomain, LinuxSchedulerFlag,
    LinuxSchedulerPolicy, MemoryPolicyFlagType, MemoryPolicyModeType, Process,
};
use sys::schedule::{Cpus, MemoryPolicy, Scheduler};

use super::StartError;
use super::process_plan::{c_string, invalid};

/// Returns the kernel's number for a scheduling policy (linux/sched.h).
fn policy_number(policy: LinuxSchedulerPolicy) -> Option<u32> {
    match policy {
        LinuxSchedulerPolicy::SchedOther => Some(0),
        LinuxSchedulerPolicy::SchedFifo => Some(1),
        LinuxSchedulerPolicy::SchedRr => Some(2),
        LinuxSchedulerPolicy::SchedBatch => Some(3),
        // Reserved in the kernel but never implemented.
        LinuxSchedulerPolicy::SchedIso => None,
        LinuxSchedulerPolicy::SchedIdle => Some(5),
        LinuxSchedulerPolicy::SchedDeadline => Some(6),
    }
}

fn flag_bit(flag: LinuxSchedulerFlag) -> Option<u64> {
    match flag {
        LinuxSchedulerFlag::SchedResetOnFork => Some(0x01),
        LinuxSchedulerFlag::SchedFlagReclaim => Some(0x02),
        LinuxSchedulerFlag::SchedFlagDLOverrun => Some(0x04),
        LinuxSchedulerFlag::SchedFlagKeepPolicy => Some(0x08),
        LinuxSchedulerFlag::SchedFlagKeepParams => Some(0x10),
        // The specification has no field for the clamp values that these flags require.
        LinuxSchedulerFlag::SchedFlagUtilClampMin | LinuxSchedulerFlag::SchedFlagUtilClampMax => None,
    }
}

pub(super) fn scheduler(process: &Process) -> Result<Option<Scheduler>, StartError> {
    let Some(configured) = process.scheduler() else {
        return Ok(None);
    };
    let mut scheduler = Scheduler::default();
    scheduler.policy = policy_number(*configured.policy())
        .ok_or_else(|| invalid("process.scheduler.policy", "the kernel has no such policy"))?;
    for one in configured.flags().iter().flatten() {
        scheduler.flags |= flag_bit(*one)
            .ok_or_else(|| invalid("process.scheduler.flags", format!("{one} cannot be set")))?;
    }
    let nice = configured.nice().unwrap_or(0);
    if !(-20..=19).contains(&nice) {
        return Err(invalid("process.scheduler.nice", "must be -20 to 19"));
    }
    scheduler.nice = nice;
    let priority = configured.priority().unwrap_or(0);
    scheduler.priority =
        u32::try_from(priority).map_err(|_| invalid("process.scheduler.priority", "must not be negative"))?;
    scheduler.runtime = configured.runtime().unwrap_or(0);
    scheduler.deadline = configured.deadline().unwrap_or(0);
    scheduler.period = configured.period().unwrap_or(0);
    Ok(Some(scheduler))
}

pub(super) fn io_priority(process: &Process) -> Result<Option<(u16, u16)>, StartError> {
    let Some(configured) = process.io_priority() else {
        return Ok(None);
    };
    let class = match configured.class() {
        IOPriorityClass::IoprioClassRt => 1,
        IOPriorityClass::IoprioClassBe => 2,
        IOPriorityClass::IoprioClassIdle => 3,
    };
    let level = u16::try_from(configured.priority())
        .ok()
        .filter(|level| *level < 8);
    let level = level.ok_or_else(|| invalid("process.ioPriority.priority", "must be 0 to 7"))?;
    Ok(Some((class, level)))
}

/// Parses a list such as `0-3,7`. Every number must be below `limit`.
fn parse_number_list(field: &str, text: &str, limit: usize) -> Result<Vec<usize>, StartError> {
    let wrong = || invalid(field, format!("{text:?} is not a list of numbers below {limit}"));
    let mut found = Vec::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: usize = first.trim().parse().map_err(|_| wrong())?;
        let last: usize = last.trim().parse().map_err(|_| wrong())?;
        // Bound the length too: a list with more than `limit` entries contains duplicates and would only use memory.
        if first > last || last >= limit || found.len() + (last - first) >= limit {
            return Err(wrong());
        }
        found.extend(first..=last);
    }
    Ok(found)
}

/// Returns the CPU affinity of an exec process before and after it enters the container's cgroup (runtime-spec 1.2, config.md,
/// Linux Process: "not applicable to the container's init process").
pub(crate) fn exec_cpus(process: &Process) -> Result<(Option<Cpus>, Option<Cpus>), StartError> {
    let Some(configured) = process.exec_cpu_affinity() else {
        return Ok((None, None));
    };
    let set = |field: &str, text: &Option<String>| -> Result<Option<Cpus>, StartError> {
        match text.as_deref().filter(|text| !text.is_empty()) {
            None => Ok(None),
            Some(text) => Ok(Cpus::new(parse_number_list(
                field,
                text,
                sys::schedule::CPUS_MAX,
            )?)),
        }
    };
    Ok((
        set("process.execCPUAffinity.initial", configured.initial())?,
        set("process.execCPUAffinity.final", configured.cpu_affinity_final())?,
    ))
}

pub(super) fn memory_policy(configured: &LinuxMemoryPolicy) -> Result<MemoryPolicy, StartError> {
    // linux/mempolicy.h
    let mut mode = match configured.mode() {
        MemoryPolicyModeType::MpolDefault => 0,
        MemoryPolicyModeType::MpolPreferred => 1,
        MemoryPolicyModeType::MpolBind => 2,
        MemoryPolicyModeType::MpolInterleave => 3,
        MemoryPolicyModeType::MpolLocal => 4,
        MemoryPolicyModeType::MpolPreferredMany => 5,
        MemoryPolicyModeType::MpolWeightedInterleave => 6,
    };
    for flag in configured.flags().iter().flatten() {
        mode |= match flag {
            MemoryPolicyFlagType::MpolFNumaBalancing => 1 << 13,
            MemoryPolicyFlagType::MpolFRelativeNodes => 1 << 14,
            MemoryPolicyFlagType::MpolFStaticNodes => 1 << 15,
        };
    }
    let field = "linux.memoryPolicy.nodes";
    let nodes = match configured.nodes().as_deref().filter(|nodes| !nodes.is_empty()) {
        Some(text) => parse_number_list(field, text, sys::schedule::NODES_MAX)?,
        None => Vec::new(),
    };
    MemoryPolicy::new(mode, nodes).ok_or_else(|| invalid(field, "too many"))
}

/// Formats the offsets for /proc/PID/timens_offsets. The result is empty if there are none.
pub(super) fn time_offsets(linux: &Linux) -> Result<CString, StartError> {
    let mut lines = String::new();
    for (clock, offset) in linux.time_offsets().iter().flatten() {
        let field = format!("linux.timeOffsets.{clock}");
        if !matches!(clock.as_str(), "monotonic" | "boottime") {
            return Err(invalid(field, "only monotonic and boottime can have an offset"));
        }
        let nanoseconds = offset.nanosecs().unwrap_or(0);
        if nanoseconds >= 1_000_000_000 {
            return Err(invalid(field, "nanosecs must be below 1000000000"));
        }
        lines.push_str(&format!("{clock} {} {nanoseconds}\n", offset.secs().unwrap_or(0)));
    }
    c_string("linux.timeOffsets", &lines)
}

/// Returns the kernel's number for the execution domain.
pub fn personality(linux: &Linux) -> Result<Option<u64>, StartError> {
    let Some(personality) = linux.personality() else {
        return Ok(None);
    };
    if personality
        .flags()
        .as_ref()
        .is_some_and(|flags| !flags.is_empty())
    {
        return Err(invalid(
            "linux.personality.flags",
            "the OCI specification defines no flags",
        ));
    }
    Ok(Some(match personality.domain() {
        LinuxPersonalityDomain::PerLinux => 0,
        LinuxPersonalityDomain::PerLinux32 => 8,
    }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn number_lists_are_bounded() {
        assert_eq!(parse_number_list("x", "0-2,5", 8).unwrap(), [0, 1, 2, 5]);
        assert_eq!(parse_number_list("x", "0-3,4-7", 8).unwrap().len(), 8);
        assert!(parse_number_list("x", "0-7,0", 8).is_err(), "more than there are");
        for text in ["", "8", "3-1", "-", "1-", "a", "0-99999999999999999999"] {
            assert!(parse_number_list("x", text, 8).is_err(), "{text:?}");
        }
    }

    #[test]
    fn settings_unsupported_by_the_kernel_are_rejected() {
        let with = |key: &str, value: serde_json::Value| -> Process {
            let mut process = json!({"user": {"uid": 0, "gid": 0}, "cwd": "/", "args": ["x"]});
            process[key] = value;
            serde_json::from_value(process).unwrap()
        };
        assert!(scheduler(&with("scheduler", json!({"policy": "SCHED_ISO"}))).is_err());
        assert!(scheduler(&with("scheduler", json!({"policy": "SCHED_OTHER", "nice": 20}))).is_err());
        let fifo = scheduler(&with("scheduler", json!({"policy": "SCHED_FIFO", "priority": 3}))).unwrap();
        assert_eq!(fifo.unwrap().priority, 3);
        let bad = json!({"class": "IOPRIO_CLASS_BE", "priority": 8});
        assert!(io_priority(&with("ioPriority", bad)).is_err());
        let good = json!({"class": "IOPRIO_CLASS_IDLE", "priority": 0});
        assert_eq!(io_priority(&with("ioPriority", good)).unwrap(), Some((3, 0)));
        let linux: Linux = serde_json::from_value(json!({"timeOffsets": {"realtime": {"secs": 1}}})).unwrap();
        assert!(time_offsets(&linux).is_err());
    }
}
