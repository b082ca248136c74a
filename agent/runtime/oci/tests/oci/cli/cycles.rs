//! Repeats container lifecycles and kills commands at random times, and checks that nothing leaks. A normal test run does a few
//! cycles; `tests/run cycles` sets the counts through environment variables.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use runtime::cgroup::{Cgroup, Layout};
use testkit::{patient, wait_until};

use crate::support::bundle::Bundle;

fn env_or(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Lists the processes, mounts, cgroups and state files of a bundle's containers, and the test's own descriptors.
fn list_resources(bundle: &Bundle) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let state = bundle.path().join("state");
    let group = bundle.cgroup.to_str().unwrap();
    for entry in fs::read_dir("/proc").unwrap().flatten() {
        let path = entry.path();
        let text = |name: &str| fs::read(path.join(name)).unwrap_or_default(); // the process may have exited
        let (line, groups, stat) = (text("cmdline"), text("cgroup"), text("stat"));
        // A zombie holds only its PID, which the host's init eventually reaps.
        let zombie = contains(&stat, ") Z ");
        let ours = contains(&line, state.to_str().unwrap()) || contains(&groups, group);
        if ours && !zombie && entry.file_name().to_string_lossy().parse::<u32>().is_ok() {
            let of = String::from_utf8_lossy(if line.is_empty() { &groups } else { &line }).into_owned();
            found.insert(format!("process {}: {of:?}", entry.file_name().to_string_lossy()));
        }
    }
    for line in fs::read_to_string("/proc/self/mountinfo").unwrap().lines() {
        if line.contains(bundle.path().to_str().unwrap()) {
            found.insert(format!("mount {line}"));
        }
    }
    let cgroup = Cgroup::open(&Layout::detect().unwrap(), &bundle.cgroup.join("c")).unwrap();
    for directory in cgroup.directories() {
        if directory.exists() {
            found.insert(format!("cgroup {}", directory.display()));
        }
    }
    list_files(&state, &mut found);
    for entry in fs::read_dir("/proc/self/fd").unwrap().flatten() {
        found.insert(format!("descriptor {}", entry.file_name().to_string_lossy()));
    }
    found
}

/// Waits until `list_resources` returns `before` again. The wait is needed because an orphaned child exits only when it next writes to its
/// parent.
#[track_caller]
fn assert_no_leaks(bundle: &Bundle, before: &BTreeSet<String>, context: &str) {
    let mut last = before.clone();
    wait_until(&format!("the resources of {context} to be released"), || {
        let now = list_resources(bundle);
        let is_clean = now == *before;
        if !is_clean && now != last {
            eprintln!("{context}: {:?}", now.symmetric_difference(before));
        }
        last = now;
        is_clean
    });
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|part| part == text.as_bytes())
}

fn list_files(directory: &Path, found: &mut BTreeSet<String>) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        found.insert(format!("file {}", entry.path().display()));
        list_files(&entry.path(), found);
    }
}

#[test]
fn repeated_lifecycles_leak_nothing() {
    let bundle = Bundle::new("lives", "exec sleep 1000");
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["delete", "--force", "c"]);
    let before = list_resources(&bundle);
    for cycle in 0..env_or("BULKHEAD_CYCLES", 30) {
        bundle.create(&["create", "c"]);
        bundle.expect_success(&["start", "c"]);
        bundle.expect_success(&["kill", "c", "KILL"]);
        bundle.wait_status("stopped");
        bundle.expect_success(&["delete", "c"]);
        assert_no_leaks(&bundle, &before, &format!("cycle {cycle}"));
    }
}

#[test]
fn randomly_killed_commands_leak_nothing_after_force_delete() {
    let seed = env_or("BULKHEAD_SEED", RandomState::new().hash_one(0));
    let mut random = seed | 1;
    let mut below = |bound: u64| {
        // Marsaglia's xorshift, which is good enough to pick a delay.
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        random % bound
    };
    let bundle = Bundle::new("killed", "sleep 1000 & exec sleep 1000");
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["delete", "--force", "c"]);
    let before = list_resources(&bundle);
    let mut longest = Duration::from_millis(20);
    for cycle in 0..env_or("BULKHEAD_KILLED", 30) {
        let verbs: [&[&str]; 6] = [
            &["create", "c"],
            &["run", "--detach", "c"],
            &["start", "c"],
            &["exec", "c", "true"],
            &["kill", "c", "KILL"],
            &["delete", "--force", "c"],
        ];
        let verb = verbs[below(6) as usize];
        match verb[0] {
            "create" | "run" => {}
            "start" => bundle.create(&["create", "c"]),
            _ => bundle.create(&["run", "--detach", "c"]),
        }
        let begin = Instant::now();
        let mut command = bundle
            .command(verb)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let moment = Duration::from_micros(below(longest.as_micros() as u64));
        while begin.elapsed() < moment {
            std::hint::spin_loop();
        }
        command.kill().unwrap();
        if command.wait().unwrap().success() {
            // Adapt the range, so that it covers the whole command even on a slow host.
            longest = longest.mul_f64(0.9).max(Duration::from_millis(5));
        } else {
            longest = longest.mul_f64(1.1).min(patient(Duration::from_millis(100)));
        }
        bundle.expect_success(&["delete", "--force", "c"]);
        let context = format!("cycle {cycle} of seed {seed}: {verb:?} killed after {moment:?}");
        assert_no_leaks(&bundle, &before, &context);
        assert!(
            bundle.expect_failure(&["state", "c"]).contains("does not exist"),
            "{context}"
        );
    }
}
