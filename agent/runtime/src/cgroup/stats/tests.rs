use std::cell::Cell;
use std::fs;
use std::path::Path;

use super::*;
use crate::cgroup::{Hierarchy, Layout};

const V1: &[(&str, &str)] = &[
    (
        "cpu/cpu.stat",
        "nr_periods 40\nnr_throttled 10\nthrottled_time 700000000\nnr_bursts 0\n",
    ),
    ("cpu/cpu.cfs_quota_us", "50000\n"),
    ("cpu/cpu.cfs_period_us", "100000\n"),
    ("cpu/cpu.shares", "1024\n"),
    ("cpuacct/cpuacct.usage", "1500000000\n"),
    ("cpuacct/cpuacct.stat", "user 100\nsystem 50\n"),
    (
        "memory/memory.stat",
        "cache 1\nrss 1\ninactive_file 1\ntotal_cache 6000\ntotal_rss 3000\ntotal_rss_huge 7\ntotal_mapped_file 500\n\
         total_swap 9\ntotal_pgfault 80\ntotal_pgmajfault 3\ntotal_inactive_file 4000\n",
    ),
    ("memory/memory.usage_in_bytes", "10000\n"),
    ("memory/memory.max_usage_in_bytes", "12000\n"),
    ("memory/memory.limit_in_bytes", "65536\n"),
    ("memory/memory.failcnt", "5\n"),
    (
        "memory/memory.oom_control",
        "oom_kill_disable 0\nunder_oom 0\noom_kill 1\n",
    ),
    ("pids/pids.current", "4\n"),
    ("pids/pids.max", "max\n"),
    ("pids/cgroup.procs", "17\n18\n"),
    (
        "blkio/blkio.throttle.io_service_bytes_recursive",
        "7:0 Read 0\n7:0 Write 0\n254:0 Read 4096\n254:0 Write 8192\n254:0 Total 12288\nTotal 12288\n",
    ),
    (
        "blkio/blkio.throttle.io_serviced_recursive",
        "254:0 Read 1\n254:0 Write 2\nTotal 3\n",
    ),
];

const V2: &[(&str, &str)] = &[
    (
        "cpu/cpu.stat",
        "usage_usec 1500000\nuser_usec 1000000\nsystem_usec 500000\nnr_periods 40\nnr_throttled 10\nthrottled_usec 700000\n",
    ),
    ("cpu/cpu.max", "50000 100000\n"),
    ("cpu/cpu.weight", "40\n"),
    (
        "memory/memory.stat",
        "anon 3000\nfile 6000\nfile_mapped 500\nanon_thp 7\ninactive_file 4000\npgfault 80\npgmajfault 3\n",
    ),
    ("memory/memory.current", "10000\n"),
    ("memory/memory.peak", "12000\n"),
    ("memory/memory.max", "65536\n"),
    ("memory/memory.swap.current", "9\n"),
    (
        "memory/memory.events",
        "low 0\nhigh 0\nmax 5\noom 2\noom_kill 1\noom_group_kill 0\n",
    ),
    ("pids/pids.current", "4\n"),
    ("pids/pids.max", "max\n"),
    ("pids/cgroup.procs", "17\n18\n"),
    (
        "io/io.stat",
        "7:0 \n254:0 rbytes=4096 wbytes=8192 rios=1 wios=2 dbytes=0 dios=0\n",
    ),
];

#[derive(Clone, Copy, PartialEq)]
enum Version {
    V1,
    Hybrid,
    V2,
}

/// Writes the files of a cgroup to a temporary directory. The first file of a name applies.
fn create(version: Version, files: &[(&str, &str)]) -> (tempfile::TempDir, Cgroup) {
    let top = tempfile::tempdir().unwrap();
    let mount = top.path().join("unified");
    let hierarchy = |name: &str| Hierarchy {
        mount: top.path().join(name),
        controllers: [name.to_owned()].into(),
    };
    let layout = match version {
        Version::V2 => Layout::V2 { mount },
        Version::V1 | Version::Hybrid => Layout::V1 {
            hierarchies: ["cpu", "cpuacct", "memory", "pids", "blkio"]
                .map(hierarchy)
                .into(),
            unified: (version == Version::Hybrid).then_some(mount),
        },
    };
    let cgroup = Cgroup::open(&layout, Path::new("/pod")).unwrap();
    for (path, content) in files.iter().rev() {
        let (controller, file) = path.split_once('/').unwrap();
        let directory = cgroup.controller(controller).unwrap();
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join(file), content).unwrap();
    }
    (top, cgroup)
}

fn parse(version: Version, files: &[(&str, &str)]) -> Option<CgroupStats> {
    let (_top, cgroup) = create(version, files);
    cgroup.read(|files| files.stats()).unwrap()
}

#[test]
fn single_values_are_equal_in_every_layout() {
    for (version, files) in [(Version::V1, V1), (Version::Hybrid, V1), (Version::V2, V2)] {
        let (_top, cgroup) = create(version, files);
        assert_eq!(cgroup.working_set().unwrap(), 6_000);
        assert_eq!(cgroup.memory_peak().unwrap(), Some(12_000));
        assert_eq!(cgroup.oom_kills().unwrap(), 1);
        assert_eq!(cgroup.cpu_throttling().unwrap().unwrap().limit_millis, 500);
        assert_eq!(cgroup.effective_limits().unwrap().memory_max, Some(65_536));
        assert_eq!(cgroup.child("missing").unwrap().working_set().unwrap(), 0);
    }
}

#[test]
fn unreadable_file_is_reported_and_hides_no_other_value() {
    let (top, cgroup) = create(Version::V2, V2);
    let peak = top.path().join("unified/pod/memory.peak");
    fs::remove_file(&peak).unwrap();
    fs::create_dir(&peak).unwrap();
    assert!(cgroup.memory_peak().is_err());
    let errors = Cell::new(0);
    let files = Files {
        layout: cgroup.layout(),
        path: &cgroup.path(),
        on_error: &|_| errors.set(errors.get() + 1),
    };
    assert_eq!(files.stats().unwrap().rss, 3_000);
    assert_eq!(errors.get(), 1);
}

#[test]
fn both_versions_yield_the_same_stats() {
    let stats = parse(Version::V1, V1).unwrap();
    assert_eq!(stats, parse(Version::V2, V2).unwrap());
    assert_eq!(stats, parse(Version::Hybrid, V1).unwrap());
    assert_eq!(
        (stats.counters.cpu_ns, stats.counters.working_set),
        (1_500_000_000, 6_000)
    );
    assert_eq!(Vec::from_iter(stats.io.keys()), ["254:0"]);
}

#[test]
fn unlimited_cgroup_has_no_limits() {
    let v1 = [
        ("cpu/cpu.cfs_quota_us", "-1\n"),
        ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
    ];
    let v2 = [("cpu/cpu.max", "max 100000\n"), ("memory/memory.max", "max\n")];
    for (version, files) in [
        (Version::V1, [&v1, V1].concat()),
        (Version::V2, [&v2, V2].concat()),
    ] {
        let limits = parse(version, &files).unwrap().limits;
        assert_eq!(
            (limits.cpu_quota_us, limits.memory, limits.threads),
            (None, None, None)
        );
        assert_eq!(limits.cpu_period_us, Some(100_000));
    }
}

#[test]
fn cgroup_that_is_removed_while_it_is_read_is_omitted() {
    assert_eq!(
        parse(Version::V2, &[&[("pids/pids.current", "")], V2].concat()),
        None
    );
}

#[test]
fn unlimited_v1_memory_is_recognized_for_every_page_size() {
    for page in [4_i64 << 10, 16 << 10, 64 << 10] {
        let text = (i64::MAX / page * page).to_string();
        let files = [&[("memory/memory.limit_in_bytes", text.as_str())], V1].concat();
        assert_eq!(parse(Version::V1, &files).unwrap().limits.memory, None, "{page}");
    }
}
