//! Reads a container's resource usage from the cgroup files into runc's output fields.

use std::fs;
use std::io;

use serde_json::{Map, Value, json};

use crate::{OciError, file_error};
use runtime::cgroup::{Cgroup, Files, keyed, parse_io_stat};

/// Reads a number as runc reports it: v1's "no limit" is unchanged, v2's `max` is the maximum value, and a missing file is 0.
fn raw_number(files: &Files<'_>, controller: &str, name: &str) -> u64 {
    match files.text(controller, name).trim() {
        "max" => u64::MAX,
        number => number.parse().unwrap_or(0),
    }
}

/// Converts lines `KEY NUMBER` to an object.
fn key_values(text: &str) -> Map<String, Value> {
    let parse = |line: &str| {
        let (key, number) = line.split_once(' ')?;
        Some((key.to_owned(), number.trim().parse::<u64>().ok()?.into()))
    };
    text.lines().filter_map(parse).collect()
}

/// Limit, usage, peak and failures of a counter of v1's memory controller.
fn memory_v1(files: &Files<'_>, prefix: &str) -> Value {
    let read = |name: &str| raw_number(files, "memory", &format!("memory.{prefix}{name}"));
    json!({
        "limit": read("limit_in_bytes"),
        "usage": read("usage_in_bytes"),
        "max": read("max_usage_in_bytes"),
        "failcnt": read("failcnt"),
    })
}

/// Lines `MAJOR:MINOR OP COUNT` of v1's block controller.
fn block_v1(files: &Files<'_>, name: &str) -> Vec<Value> {
    let parse = |line: &str| {
        let (device, rest) = line.split_once(' ')?;
        let (op, value) = rest.split_once(' ').unwrap_or(("", rest));
        blkio_entry(device, op, value.parse().ok()?)
    };
    files.text("blkio", name).lines().filter_map(parse).collect()
}

fn blkio_entry(device: &str, op: &str, value: u64) -> Option<Value> {
    let (major, minor) = device.split_once(':')?;
    Some(json!({
        "major": major.parse::<u64>().ok()?,
        "minor": minor.parse::<u64>().ok()?,
        "op": op,
        "value": value,
    }))
}

/// Parses pressure stall information (cgroup-v2.rst, PSI) from lines such as `some avg10=0.00 avg60=0.00 avg300=0.00 total=0`.
fn parse_pressure(text: &str) -> Value {
    let figures = |words: &str| -> Map<String, Value> {
        words
            .split_whitespace()
            .filter_map(|word| {
                let (name, figure) = word.split_once('=')?;
                Some((name.to_owned(), figure.parse().ok()?))
            })
            .collect()
    };
    let kinds = text.lines().filter_map(|line| line.split_once(' '));
    Value::Object(
        kinds
            .map(|(kind, words)| (kind.to_owned(), Value::Object(figures(words))))
            .collect(),
    )
}

/// Expands a list such as `0-2,5`.
fn expand_ranges(text: &str) -> Vec<u64> {
    text.trim()
        .split(',')
        .filter_map(|part| match part.split_once('-') {
            Some((first, last)) => Some(first.parse().ok()?..=last.parse().ok()?),
            None => {
                let one: u64 = part.parse().ok()?;
                Some(one..=one)
            }
        })
        .flatten()
        .take(NUMBERS_MAX)
        .collect()
}

/// Maximum length of an expanded list (CONFIG_NR_CPUS is at most 8192).
const NUMBERS_MAX: usize = 8192;

/// Returns the current usage.
pub(super) fn stats(cgroup: &Cgroup) -> Result<Value, OciError> {
    let sizes = huge_page_sizes(cgroup)?;
    Ok(cgroup.read(|files| {
        let is_v2 = files.layout.is_v2();
        let mut data = if is_v2 { stats_v2(files) } else { stats_v1(files) };
        data["hugetlb"] = sizes.iter().map(|size| (size, huge_pages(files, size))).collect();
        data["pids"] = json!({
            "current": files.number("pids", "pids.current").unwrap_or(0),
            "limit": files.number("pids", "pids.max").unwrap_or(0),
        });
        data["intel_rdt"] = json!({});
        data["network_interfaces"] = Value::Null;
        data
    })?)
}

fn cpu_stats(files: &Files<'_>) -> Value {
    let stat = files.text("cpu", "cpu.stat");
    let [user, kernel, throttled] = files.cpu_times(&stat);
    json!({
        "usage": { "total": files.cpu_usage(&stat).unwrap_or(0), "kernel": kernel, "user": user },
        "throttling": {
            "periods": keyed(&stat, "nr_periods"),
            "throttledPeriods": keyed(&stat, "nr_throttled"),
            "throttledTime": throttled,
        },
    })
}

fn stats_v1(files: &Files<'_>) -> Value {
    let mut cpu = cpu_stats(files);
    for (field, suffix) in [
        ("percpu", ""),
        ("percpu_kernel", "_sys"),
        ("percpu_user", "_user"),
    ] {
        let text = files.text("cpuacct", &format!("cpuacct.usage_percpu{suffix}"));
        cpu["usage"][field] = text.split_whitespace().flat_map(str::parse::<u64>).collect();
    }
    let set = |name: &str| raw_number(files, "cpuset", &format!("cpuset.{name}"));
    let relax = files.text("cpuset", "cpuset.sched_relax_domain_level");
    let memory = files.text("memory", "memory.stat");
    json!({
        "cpu": cpu,
        "cpuset": {
            "cpus": expand_ranges(&files.text("cpuset", "cpuset.cpus")),
            "cpu_exclusive": set("cpu_exclusive"),
            "mems": expand_ranges(&files.text("cpuset", "cpuset.mems")),
            "mem_hardwall": set("mem_hardwall"),
            "mem_exclusive": set("mem_exclusive"),
            "memory_migrate": set("memory_migrate"),
            "memory_spread_page": set("memory_spread_page"),
            "memory_spread_slab": set("memory_spread_slab"),
            "memory_pressure": set("memory_pressure"),
            "sched_load_balance": set("sched_load_balance"),
            "sched_relax_domain_level": relax.trim().parse::<i64>().unwrap_or(0),
        },
        "memory": {
            "cache": keyed(&memory, "cache"),
            "usage": memory_v1(files, ""),
            "swap": memory_v1(files, "memsw."),
            "kernel": memory_v1(files, "kmem."),
            "kernelTCP": memory_v1(files, "kmem.tcp."),
            "raw": key_values(&memory),
        },
        "blkio": {
            "ioServiceBytesRecursive": block_v1(files, "blkio.throttle.io_service_bytes_recursive"),
            "ioServicedRecursive": block_v1(files, "blkio.throttle.io_serviced_recursive"),
        },
    })
}

fn stats_v2(files: &Files<'_>) -> Value {
    let memory = files.text("memory", "memory.stat");
    let read = |name: &str| raw_number(files, "memory", name);
    let (usage, swap) = (read("memory.current"), read("memory.swap.current"));
    let (limit, swap_limit) = (read("memory.max"), read("memory.swap.max"));
    let (mut bytes, mut operations) = (Vec::new(), Vec::new());
    for (device, io) in parse_io_stat(&files.text("io", "io.stat")) {
        bytes.extend(blkio_entry(&device, "Read", io.read_bytes));
        bytes.extend(blkio_entry(&device, "Write", io.written_bytes));
        operations.extend(blkio_entry(&device, "Read", io.reads));
        operations.extend(blkio_entry(&device, "Write", io.writes));
    }
    let mut data = json!({
        "cpu": cpu_stats(files),
        "cpuset": {
            "cpus": expand_ranges(&files.text("cpuset", "cpuset.cpus.effective")),
            "mems": expand_ranges(&files.text("cpuset", "cpuset.mems.effective")),
        },
        "memory": {
            "cache": keyed(&memory, "file"),
            "usage": {
                "limit": limit,
                "usage": usage,
                "max": read("memory.peak"),
                "failcnt": keyed(&files.text("memory", "memory.events"), "max"),
            },
            // As in v1, report memory plus swap.
            "swap": { "limit": limit.saturating_add(swap_limit), "usage": usage.saturating_add(swap), "max": 0, "failcnt": 0 },
            "kernel": { "limit": 0, "usage": keyed(&memory, "kernel"), "max": 0, "failcnt": 0 },
            "kernelTCP": { "limit": 0, "usage": keyed(&memory, "sock"), "max": 0, "failcnt": 0 },
            "raw": key_values(&memory),
        },
        "blkio": { "ioServiceBytesRecursive": bytes, "ioServicedRecursive": operations },
    });
    for (part, controller) in [("cpu", "cpu"), ("memory", "memory"), ("blkio", "io")] {
        // The kernel may be built or booted without PSI.
        let text = files.text(controller, &format!("{controller}.pressure"));
        if !text.is_empty() {
            data[part]["psi"] = parse_pressure(&text);
        }
    }
    data
}

fn huge_pages(files: &Files<'_>, size: &str) -> Value {
    let read = |name: &str| raw_number(files, "hugetlb", &format!("hugetlb.{size}.{name}"));
    if files.layout.is_v2() {
        let events = files.text("hugetlb", &format!("hugetlb.{size}.events"));
        json!({ "usage": read("current"), "max": 0, "failcnt": keyed(&events, "max") })
    } else {
        json!({ "usage": read("usage_in_bytes"), "max": read("max_usage_in_bytes"), "failcnt": read("failcnt") })
    }
}

/// Returns the huge page sizes that the cgroup has files for.
fn huge_page_sizes(cgroup: &Cgroup) -> Result<Vec<String>, OciError> {
    let Some(path) = cgroup.controller("hugetlb") else {
        return Ok(Vec::new());
    };
    let entries: Vec<fs::DirEntry> = match fs::read_dir(&path).and_then(Iterator::collect) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(file_error("list", &path))?,
    };
    let sizes = entries.iter().filter_map(|entry| {
        let name = entry.file_name();
        let (size, counter) = name.to_str()?.strip_prefix("hugetlb.")?.split_once('.')?;
        matches!(counter, "usage_in_bytes" | "current").then(|| size.to_owned())
    });
    Ok(sizes.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_ranges_are_expanded() {
        assert_eq!(expand_ranges("0-2,5\n"), [0, 1, 2, 5]);
        assert_eq!(expand_ranges(""), Vec::<u64>::new());
        assert!(expand_ranges("0-99999999999").len() <= NUMBERS_MAX);
    }

    #[test]
    fn psi_lines_parse_into_numbers() {
        let text = "some avg10=1.50 avg60=0.00 avg300=0.25 total=4711\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=0\n";
        assert_eq!(
            parse_pressure(text),
            json!({
                "some": { "avg10": 1.5, "avg60": 0.0, "avg300": 0.25, "total": 4711 },
                "full": { "avg10": 0.0, "avg60": 0.0, "avg300": 0.0, "total": 0 },
            })
        );
    }
}
