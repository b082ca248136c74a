//! Checks config-linux.md, Control groups, against the cgroup files. Needs root and busybox (static).

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use runtime::cgroup::{Cgroup, Layout};
use serde_json::{Value, json};
use testkit::skip;

use crate::support::bundle::{self, Bundle};

fn layout() -> Layout {
    Layout::detect().unwrap()
}

fn cgroup_directory(bundle: &Bundle, controller: &str) -> PathBuf {
    let group = Cgroup::open(&layout(), &bundle.cgroup.join("c")).unwrap();
    group.controller(controller).unwrap()
}

fn read_cgroup_file(bundle: &Bundle, controller: &str, file: &str) -> String {
    let path = cgroup_directory(bundle, controller).join(file);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Cgroups Path: an absolute path is "relative to the cgroups mount point", and the same value always yields the same cgroup.
#[test]
fn cgroup_path_is_relative_to_the_mount_point() {
    let bundle = Bundle::new("cgpath", "exec sleep 1000");
    let mut seen = Vec::new();
    for path in [
        bundle.cgroup.join("c"),
        bundle.cgroup.join("c"),
        bundle.cgroup.strip_prefix("/").unwrap().join("c"),
    ] {
        bundle.edit_config(|config| config["linux"]["cgroupsPath"] = json!(path));
        bundle.create(&["create", "c"]);
        let state: Value = serde_json::from_str(&bundle.expect_success(&["state", "c"])).unwrap();
        let groups = fs::read_to_string(format!("/proc/{}/cgroup", state["pid"])).unwrap();
        let own = bundle.cgroup.join("c").display().to_string();
        assert!(
            groups.lines().filter(|line| line.ends_with(&own)).count() >= 1,
            "{groups}"
        );
        seen.push(groups);
        bundle.expect_success(&["delete", "c"]);
    }
    assert!(seen.iter().all(|one| *one == seen[0]), "{seen:?}");
    for bad in ["/a/../../b", "/", "../x"] {
        bundle.edit_config(|config| config["linux"]["cgroupsPath"] = json!(bad));
        assert!(
            bundle.expect_failure(&["create", "c"]).contains("cgroup path"),
            "{bad}"
        );
    }
}

/// Allowed Device list: "The runtime MUST apply entries in the listed order".
#[test]
fn device_rules_apply_in_order() {
    let bundle = Bundle::new(
        "rules",
        "head -c1 /dev/loop 2>&1 > /dev/null; echo; head -c1 /dev/null",
    );
    let deny = json!({ "allow": false, "access": "rwm" });
    let allow = json!({ "allow": true, "type": "b", "major": 7, "minor": 77, "access": "r" });
    for (rules, allowed) in [(json!([deny, allow]), true), (json!([allow, deny]), false)] {
        bundle.edit_config(|config| {
            config["linux"]["devices"] =
                json!([{ "path": "/dev/loop", "type": "b", "major": 7, "minor": 77 }]);
            config["linux"]["resources"] = json!({ "devices": rules });
        });
        let out = bundle.run(0);
        // The device does not exist, so an allowed open fails too, but with a different error.
        assert_eq!(!out.contains("not permitted"), allowed, "{rules}: {out}");
    }
}

/// The specification does not define the default without rules, so this follows runc.
#[test]
fn without_rules_only_the_default_devices_can_be_used() {
    let script = "head -c1 /dev/loop 2>&1 > /dev/null; head -c1 /dev/zero | wc -c";
    let bundle = Bundle::new("norules", script);
    bundle.edit_config(|config| {
        config["linux"]["devices"] = json!([{ "path": "/dev/loop", "type": "b", "major": 7, "minor": 77 }]);
    });
    let out = bundle.run(0);
    assert!(out.contains("not permitted") && out.ends_with("1\n"), "{out}");
}

/// Memory, checkBeforeUpdate: a limit below what is in use "MUST [be] reject[ed]".
#[test]
fn memory_limit_below_usage_is_rejected() {
    let bundle = Bundle::new("inuse", "exec sleep 1000");
    let limit = 256 << 20;
    bundle.edit_config(|config| config["linux"]["resources"] = json!({ "memory": { "limit": limit } }));
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    let file = if layout().is_v2() {
        "memory.max"
    } else {
        "memory.limit_in_bytes"
    };
    assert_eq!(
        read_cgroup_file(&bundle, "memory", file).trim(),
        limit.to_string()
    );
    let resources = bundle.path().join("resources");
    for (mut low, words) in [
        (json!({ "limit": 4096 }), "rejecting memory limit 4096"),
        (
            json!({ "limit": 4096, "swap": 8192 }),
            "rejecting memory+swap limit 8192",
        ),
    ] {
        low["checkBeforeUpdate"] = json!(true);
        fs::write(&resources, json!({ "memory": low }).to_string()).unwrap();
        let stderr = bundle.expect_failure(&["update", "--resources", resources.to_str().unwrap(), "c"]);
        assert!(stderr.contains(words) && stderr.contains("in use"), "{stderr}");
    }
    assert_eq!(
        read_cgroup_file(&bundle, "memory", file).trim(),
        limit.to_string()
    );
    assert_eq!(bundle.status(), "running");
}

/// Under a limited parent, a valid final quota and period must be accepted regardless of the write order.
#[test]
fn a_quota_and_its_period_are_changed_together() {
    let bundle = Bundle::new("quota", "exec sleep 1000");
    let parent = Cgroup::open(&layout(), &bundle.cgroup).unwrap();
    bundle.edit_config(|config| {
        config["linux"]["resources"] = json!({ "cpu": { "quota": 50_000, "period": 100_000 } });
    });
    bundle.create(&["create", "c"]);
    let half = json!({ "cpu": { "quota": 50_000, "period": 100_000 } });
    parent.update(&serde_json::from_value(half).unwrap()).unwrap();
    for (quota, period) in [(3000, 10_000), (40_000, 100_000), (1000, 2000)] {
        bundle.expect_success(&[
            "update",
            "--cpu-period",
            &period.to_string(),
            "--cpu-quota",
            &quota.to_string(),
            "c",
        ]);
        let now = Cgroup::open(&layout(), &bundle.cgroup.join("c"))
            .unwrap()
            .effective_limits()
            .unwrap();
        assert_eq!(
            (now.cpu_quota_us, now.cpu_period_us.unwrap_or(period)),
            (Some(quota), period)
        );
        if !layout().is_v2() {
            assert_eq!(
                read_cgroup_file(&bundle, "cpu", "cpu.cfs_period_us").trim(),
                period.to_string()
            );
        }
    }
    if !layout().is_v2() {
        // This exceeds the parent's limit in either order.
        let stderr = bundle.expect_failure(&["update", "--cpu-quota", "600000", "c"]);
        assert!(stderr.contains("cpu.cfs_quota_us"), "{stderr}");
    }
}

/// "`-1` for unlimited memory" also lifts the memory+swap limit, which cannot be below the memory limit.
#[test]
fn unlimited_memory_also_lifts_the_swap_limit() {
    let bundle = Bundle::new("unlimited", "exec sleep 1000");
    bundle.edit_config(|config| {
        config["linux"]["resources"] = json!({ "memory": { "limit": 64 << 20 } });
    });
    bundle.create(&["create", "c"]);
    let (memory, swap) = match layout().is_v2() {
        true => ("memory.max", "memory.swap.max"),
        false => ("memory.limit_in_bytes", "memory.memsw.limit_in_bytes"),
    };
    if cgroup_directory(&bundle, "memory").join(swap).exists() {
        bundle.expect_success(&["update", "--memory-swap", "96M", "--memory", "64M", "c"]);
    }
    bundle.expect_success(&["update", "--memory", "-1", "c"]);
    let now = Cgroup::open(&layout(), &bundle.cgroup.join("c"))
        .unwrap()
        .effective_limits()
        .unwrap();
    assert_eq!((now.memory_max, now.swap_max), (None, None), "{memory} {swap}");
}

/// oomScoreAdj: if it is set, "the runtime MUST set `oom_score_adj`". Otherwise the runtime "MUST NOT change" it.
#[test]
fn oom_score_is_configured_or_inherited() {
    let bundle = Bundle::new("oomscore", "cat /proc/self/oom_score_adj");
    for (stderr, seen) in [
        (json!(100), "100\n"),
        (Value::Null, "321\n"),
        (json!(321), "321\n"),
        (json!(500), "500\n"),
    ] {
        bundle.edit_config(|config| config["process"]["oomScoreAdj"] = stderr);
        // Simulate a caller with a non-default score.
        let script = format!(
            "echo 321 > /proc/self/oom_score_adj; exec {} --root {} run c",
            bundle::runtime_binary(),
            bundle.path().join("state").display()
        );
        let output = Command::new("sh")
            .args(["-c", &script])
            .current_dir(bundle.path())
            .output()
            .unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), seen, "{output:?}");
    }
}

/// POSIX process, rlimits: getrlimit "MUST succeed", `rlim_cur` and `rlim_max` "MUST match the configured value".
#[test]
fn every_rlimit_is_applied() {
    const KINDS: [(&str, &str); 16] = [
        ("RLIMIT_AS", "Max address space"),
        ("RLIMIT_CORE", "Max core file size"),
        ("RLIMIT_CPU", "Max cpu time"),
        ("RLIMIT_DATA", "Max data size"),
        ("RLIMIT_FSIZE", "Max file size"),
        ("RLIMIT_LOCKS", "Max file locks"),
        ("RLIMIT_MEMLOCK", "Max locked memory"),
        ("RLIMIT_MSGQUEUE", "Max msgqueue size"),
        ("RLIMIT_NICE", "Max nice priority"),
        ("RLIMIT_NOFILE", "Max open files"),
        ("RLIMIT_NPROC", "Max processes"),
        ("RLIMIT_RSS", "Max resident set"),
        ("RLIMIT_RTPRIO", "Max realtime priority"),
        ("RLIMIT_RTTIME", "Max realtime timeout"),
        ("RLIMIT_SIGPENDING", "Max pending signals"),
        ("RLIMIT_STACK", "Max stack size"),
    ];
    let bundle = Bundle::new("rlimits", "cat /proc/self/limits");
    let of = |text: &str, name: &str| -> [String; 2] {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        let mut words = line
            .unwrap_or_else(|| panic!("{name}: {text}"))
            .split_whitespace();
        [words.next().unwrap().to_owned(), words.next().unwrap().to_owned()]
    };
    // Stay within the current hard limits, because root is not always allowed to raise them.
    let ours = fs::read_to_string("/proc/self/limits").unwrap();
    let wanted = KINDS.iter().enumerate().map(|(index, (_, name))| {
        let most = of(&ours, name)[1].parse().unwrap_or(u64::MAX);
        let hard = most.min((64 << 20) - index as u64);
        (hard.saturating_sub(1), hard)
    });
    let wanted: Vec<(u64, u64)> = wanted.collect();
    bundle.edit_config(|config| {
        let limits = KINDS.iter().zip(&wanted);
        let limits =
            limits.map(|((kind, _), (soft, hard))| json!({ "type": kind, "soft": soft, "hard": hard }));
        config["process"]["rlimits"] = limits.collect();
    });
    let out = bundle.run(0);
    for ((kind, name), (soft, hard)) in KINDS.iter().zip(wanted) {
        assert_eq!(
            of(&out, name),
            [soft.to_string(), hard.to_string()],
            "{kind}: {out}"
        );
    }
}

/// Block IO: per-device weights go to BFQ's file, which accepts them only for devices that use BFQ.
#[test]
fn per_device_io_weight_is_written() {
    const NAME: &str = "per_device_io_weight_is_written";
    let bundle = Bundle::new("deviceweight", "exec sleep 1000");
    let file = fs::File::create(bundle.path().join("disk")).unwrap();
    file.set_len(8 << 20).unwrap();
    let Some(device) = LoopDevice::attach(&bundle.path().join("disk")) else {
        return skip(NAME, "no loop devices, or no BFQ");
    };
    let (major, minor) = device.number;
    bundle.edit_config(|config| {
        let weights = json!([{ "major": major, "minor": minor, "weight": 321 }]);
        config["linux"]["resources"] = json!({ "blockIO": { "weight": 200, "weightDevice": weights } });
    });
    let out = bundle.path().join("out");
    let created = bundle
        .command(&["create", "c"])
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::null())
        .stderr(fs::File::create(&out).unwrap())
        .status();
    if !created.unwrap().success() {
        assert!(
            bundle
                .output()
                .contains("this host cannot limit block I/O weight"),
            "{}",
            bundle.output()
        );
        return skip(NAME, "the kernel has no block I/O weights");
    }
    let (controller, file) = if layout().is_v2() {
        ("io", "io.bfq.weight")
    } else {
        ("blkio", "blkio.bfq.weight_device")
    };
    let text = read_cgroup_file(&bundle, controller, file);
    assert!(
        text.lines().any(|line| line == format!("{major}:{minor} 321")),
        "{text}"
    );
    assert!(text.contains("default 200"), "{text}");
}

/// A loop device that uses the BFQ scheduler.
struct LoopDevice {
    path: PathBuf,
    number: (u64, u64),
    original_scheduler: String,
}

impl LoopDevice {
    fn attach(file: &Path) -> Option<LoopDevice> {
        let output = Command::new("losetup")
            .args(["--find", "--show"])
            .arg(file)
            .output()
            .ok()?;
        let path = PathBuf::from(String::from_utf8(output.stdout).ok()?.trim());
        let number = fs::metadata(&path)
            .ok()
            .filter(|_| output.status.success())?
            .rdev();
        let mut device = LoopDevice {
            number: (nix::libc::major(number).into(), nix::libc::minor(number).into()),
            path,
            original_scheduler: "none".to_owned(),
        };
        let text = fs::read_to_string(device.scheduler()).ok()?;
        let now = text
            .split_whitespace()
            .find_map(|word| word.strip_prefix('[')?.strip_suffix(']'));
        device.original_scheduler = now.unwrap_or("none").to_owned();
        fs::write(device.scheduler(), "bfq").ok()?;
        Some(device)
    }

    fn scheduler(&self) -> PathBuf {
        let name = self.path.file_name().unwrap_or_default();
        Path::new("/sys/block").join(name).join("queue/scheduler")
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        fs::write(self.scheduler(), &self.original_scheduler).unwrap();
        let detached = Command::new("losetup").arg("--detach").arg(&self.path).status();
        assert!(detached.unwrap().success());
    }
}

/// Unified: "Configuration unknown to the runtime MUST still be written to the relevant file", and the required controllers are
/// enabled. For a missing controller, or if "the conversion is not possible", "the runtime MUST generate an error".
#[test]
fn unified_files_are_written_even_if_unknown() {
    let bundle = Bundle::new("unified", "exec sleep 1000");
    let unified = |value: Value| {
        bundle.edit_config(|config| config["linux"]["resources"] = json!({ "unified": value }))
    };
    if !layout().is_v2() {
        unified(json!({ "memory.high": "1000" }));
        assert!(bundle.expect_failure(&["create", "c"]).contains("unified"));
        return skip(
            "unified_files_are_written_even_if_unknown",
            "cgroup v1 has no such files",
        );
    }
    unified(
        json!({ "memory.high": "67108864", "pids.max": "77", "cgroup.max.depth": "5", "cpu.weight": "55" }),
    );
    bundle.create(&["create", "c"]);
    for (file, value) in [
        ("memory.high", "67108864"),
        ("pids.max", "77"),
        ("cgroup.max.depth", "5"),
        ("cpu.weight", "55"),
    ] {
        assert_eq!(read_cgroup_file(&bundle, "", file).trim(), value, "{file}");
    }
    bundle.expect_success(&["delete", "c"]);
    for (file, value) in [("no_such.max", "1"), ("memory.no_such", "1"), ("pids.max", "x")] {
        unified(json!({ file: value }));
        let stderr = bundle.expect_failure(&["create", "c"]);
        assert!(stderr.contains(file), "{stderr}");
        assert!(!cgroup_directory(&bundle, "").exists());
    }
}

/// Cgroup ownership: the user of the container's process owns the cgroup if the cgroup mount is writable.
#[test]
fn writable_cgroup_is_owned_by_the_container_user() {
    if !layout().is_v2() {
        return skip(
            "writable_cgroup_is_owned_by_the_container_user",
            "cgroup v1 is not safe to delegate",
        );
    }
    let bundle = Bundle::new("cgowner", "exec sleep 1000");
    for (writable, owner) in [(false, 0), (true, 1234)] {
        bundle.edit_config(|config| {
            config["process"]["user"]["uid"] = json!(1234);
            let mounts = config["mounts"].as_array_mut().unwrap();
            let own = mounts
                .iter_mut()
                .find(|mount| mount["destination"] == "/sys/fs/cgroup")
                .unwrap();
            own["source"] = json!("cgroup");
            own["options"] = if writable {
                json!(["nosuid"])
            } else {
                json!(["nosuid", "ro"])
            };
        });
        bundle.create(&["create", "c"]);
        let uid = |file: &str| {
            fs::metadata(cgroup_directory(&bundle, "").join(file))
                .unwrap()
                .uid()
        };
        for file in ["", "cgroup.procs", "cgroup.subtree_control", "cgroup.threads"] {
            assert_eq!(uid(file), owner, "{file}");
        }
        assert_eq!(uid("cgroup.max.depth"), 0);
        bundle.expect_success(&["delete", "c"]);
    }
}
