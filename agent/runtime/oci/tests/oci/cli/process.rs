//! Tests the initial state of the configured process, including missing and unknown settings. Needs root and busybox (static).

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use testkit::wait_until;

use crate::support::bundle::{self, Bundle};

/// Allowlists that predate openat2, faccessat2 and close_range are still in use. Without no_new_privs, loading a filter needs
/// CAP_SYS_ADMIN, which this process lacks.
#[test]
fn seccomp_profile_need_not_allow_the_runtime_syscalls() {
    let bundle = Bundle::new(
        "oldfilter",
        "grep -E '^(Seccomp|NoNewPrivs|CapEff|CapPrm):' /proc/self/status",
    );
    let old = "execve read write open openat close fstat stat lstat newfstatat mmap mprotect munmap brk arch_prctl \
        exit exit_group ioctl uname readlink getrandom set_tid_address set_robust_list rseq prlimit64 getuid getgid \
        geteuid getegid getpid getppid rt_sigaction rt_sigprocmask rt_sigreturn fork vfork clone wait4 pipe pipe2 dup dup2 \
        fcntl lseek access getcwd sysinfo setuid setgid poll writev readv prctl capset";
    let names: Vec<&str> = old.split_whitespace().collect();
    for (no_new_privs, says) in [(false, "0"), (true, "1")] {
        bundle.edit_config(|config| {
            config["linux"]["seccomp"] = json!({
                "defaultAction": "SCMP_ACT_ERRNO",
                "architectures": ["SCMP_ARCH_X86_64", "SCMP_ARCH_AARCH64"],
                "syscalls": [{ "names": names, "action": "SCMP_ACT_ALLOW" }],
            });
            config["process"]["noNewPrivileges"] = json!(no_new_privs);
            for set in ["bounding", "effective", "permitted"] {
                config["process"]["capabilities"][set] = json!(["CAP_KILL"]);
            }
        });
        assert_eq!(
            bundle.run(0),
            format!(
                "CapPrm:\t0000000000000020\nCapEff:\t0000000000000020\nNoNewPrivs:\t{says}\nSeccomp:\t2\n"
            )
        );
    }
}

/// config.md, Linux Process: an unknown capability "MUST be logged as a warning", and the runtime "SHOULD NOT fail".
#[test]
fn unknown_capabilities_are_left_out_with_a_warning() {
    let bundle = Bundle::new("unknowncap", "grep CapEff: /proc/self/status; exec sleep 1000");
    bundle.edit_config(|config| {
        for set in ["bounding", "effective", "permitted"] {
            config["process"]["capabilities"][set] = json!(["CAP_UNKNOWN", "CAP_KILL"]);
        }
    });
    bundle.create(&["create", "c"]);
    assert!(bundle.output().contains("level=warning") && bundle.output().contains("CAP_UNKNOWN"));
    bundle.expect_success(&["start", "c"]);
    let exec = [
        "exec",
        "--cap",
        "CAP_NOPE",
        "--cap",
        "CAP_CHOWN",
        "c",
        "/bin/grep",
        "CapEff:",
        "/proc/self/status",
    ];
    let output = bundle.call(&exec);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "CapEff:\t0000000000000021\n"
    );
    assert!(String::from_utf8_lossy(&output.stderr).contains("CAP_NOPE"));
}

#[test]
fn missing_working_directory_is_created() {
    let bundle = Bundle::new("cwd", "pwd; stat -c %a .");
    bundle.edit_config(|config| config["process"]["cwd"] = json!("/new/place"));
    assert_eq!(bundle.run(0), "/new/place\n755\n");
    bundle.edit_config(|config| config["process"]["cwd"] = json!("/proc/new"));
    assert!(
        bundle
            .expect_failure(&["run", "c"])
            .contains("failed to chdir to cwd")
    );
}

#[test]
fn a_variable_that_is_given_twice_has_its_last_value() {
    let bundle = Bundle::new("environment", "exec env");
    bundle.edit_config(|config| {
        config["process"]["env"] = json!(["ONE=two", "HOME=", "PATH=/bin", "ONE=three"]);
        config["process"]["args"] = json!(["/bin/env"]);
    });
    assert_eq!(bundle.run(0), "ONE=three\nHOME=/\nPATH=/bin\n");
    bundle.edit_config(|config| config["process"]["args"] = json!(["/bin/sleep", "1000"]));
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    let env = bundle.expect_success(&["exec", "--env", "ONE=four", "-e", "HOME=/x", "c", "/bin/env"]);
    assert_eq!(env, "ONE=four\nHOME=/x\nPATH=/bin\n");
}

#[test]
fn preserve_fds_does_not_leak_runtime_descriptors() {
    let bundle = Bundle::new("holes", "");
    // ls opens the directory under the lowest free number.
    bundle.edit_config(|config| config["process"]["args"] = json!(["/bin/ls", "/proc/self/fd"]));
    let file = bundle.path().join("passed");
    fs::write(&file, "content\n").unwrap();
    let script = format!(
        "exec 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9<{}; exec {} --root {} run --preserve-fds 7 c",
        file.display(),
        bundle::runtime_binary(),
        bundle.path().join("state").display()
    );
    let output = Command::new("sh")
        .args(["-c", &script])
        .current_dir(bundle.path())
        .output()
        .unwrap();
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "0\n1\n2\n3\n9\n",
        "{output:?}"
    );
}

#[test]
fn annotation_keeps_the_caller_groups() {
    let bundle = Bundle::new("groups", "id -G");
    let run = || {
        let output = Command::new("setpriv")
            .args(["--groups", "7,8", bundle::runtime_binary(), "--root"])
            .arg(bundle.path().join("state"))
            .args(["run", "c"])
            .current_dir(bundle.path())
            .output()
            .expect("setpriv is installed");
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(run(), "0\n");
    bundle.edit_config(|config| config["annotations"] = json!({ "run.oci.keep_original_groups": "1" }));
    assert_eq!(run(), "0 7 8\n");
}

/// config-linux.md, Namespaces: for an unlisted type, the container "MUST inherit the runtime namespace".
#[test]
fn shared_mount_namespace_leaks_no_mounts() {
    let bundle = Bundle::new(
        "sharedmounts",
        "ls /; readlink /proc/self/ns/mnt; exec sleep 1000",
    );
    let root = bundle.path().join("rootfs");
    std::os::unix::fs::symlink(&root, bundle.path().join("link")).unwrap();
    bundle.edit_config(|config| {
        config["root"]["path"] = json!("link");
        let list = config["linux"]["namespaces"].as_array_mut().unwrap();
        list.retain(|one| one["type"] != "mount");
    });
    let own = fs::read_link("/proc/self/ns/mnt").unwrap();
    let mounts = || {
        let all = fs::read_to_string("/proc/self/mountinfo").unwrap();
        all.lines()
            .filter(|line| line.contains(root.to_str().unwrap()))
            .count()
    };
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    let inside = bundle.expect_success(&["exec", "c", "/bin/sh", "-c", "ls /; readlink /proc/self/ns/mnt"]);
    assert_eq!(
        inside,
        format!("bin\ndev\netc\nproc\nsys\ntmp\n{}\n", own.display())
    );
    assert_eq!(bundle.output(), inside);
    assert!(mounts() > 1);
    bundle.expect_success(&["delete", "--force", "c"]);
    assert_eq!(mounts(), 0);
    // No mount remains after a failed start, or after joining the namespace by path.
    bundle.edit_config(|config| config["process"]["args"] = json!(["/nowhere"]));
    assert!(bundle.expect_failure(&["run", "c"]).contains("no such file"));
    assert_eq!(mounts(), 0);
    bundle.edit_config(|config| {
        config["process"]["args"] = json!(["/bin/readlink", "/proc/self/ns/mnt"]);
        let list = config["linux"]["namespaces"].as_array_mut().unwrap();
        list.push(json!({ "type": "mount", "path": "/proc/self/ns/mnt" }));
    });
    assert_eq!(bundle.run(0), format!("{}\n", own.display()));
    assert_eq!(mounts(), 0);
    bundle.edit_config(|config| {
        let list = config["linux"]["namespaces"].as_array_mut().unwrap();
        list.retain(|one| one["type"] != "mount");
        list.push(json!({ "type": "user" }));
        config["linux"]["uidMappings"] = json!([{ "containerID": 0, "hostID": 100_000, "size": 1000 }]);
        config["linux"]["gidMappings"] = json!([{ "containerID": 0, "hostID": 100_000, "size": 1000 }]);
    });
    assert!(
        bundle
            .expect_failure(&["run", "c"])
            .contains("mount namespace of its own")
    );
}

#[test]
fn hostname_sysctl_is_rejected() {
    let bundle = Bundle::new("hostnamesysctl", "true");
    bundle.edit_config(|config| config["linux"]["sysctl"] = json!({ "kernel.hostname": "x" }));
    assert!(bundle.expect_failure(&["run", "c"]).contains("kernel.hostname"));
    bundle.edit_config(|config| config["linux"]["sysctl"] = json!({ "kernel.domainname": "d" }));
    bundle.run(0);
    bundle.edit_config(|config| config["linux"]["sysctl"] = Value::Null);
}

#[test]
fn tmpfs_inherits_the_mode_of_its_mount_point() {
    let bundle = Bundle::new("tmpfsmode", "stat -c %a /covered /new /told");
    for name in ["covered", "told"] {
        let place = bundle.path().join("rootfs").join(name);
        fs::create_dir(&place).unwrap();
        fs::set_permissions(&place, fs::Permissions::from_mode(0o710)).unwrap();
    }
    bundle.edit_config(|config| {
        for (place, options) in [
            ("/covered", json!([])),
            ("/new", json!([])),
            ("/told", json!(["mode=1500"])),
        ] {
            let mount =
                json!({ "destination": place, "type": "tmpfs", "source": "tmpfs", "options": options });
            config["mounts"].as_array_mut().unwrap().push(mount);
        }
    });
    assert_eq!(bundle.run(0), "710\n1777\n1500\n");
}

/// config.md, Mounts: "The runtime MUST mount entries in the listed order". Many programs infer that order from mountinfo.
#[test]
fn mountinfo_lists_mounts_in_config_order() {
    let bundle = Bundle::new("order", "cut -d' ' -f5 /proc/self/mountinfo; cat /data/file");
    let data = bundle.path().join("data");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("file"), "content\n").unwrap();
    bundle.edit_config(|config| {
        let tmpfs = |to: &str| json!({ "destination": to, "type": "tmpfs", "source": "tmpfs" });
        config["mounts"] = json!([
            { "destination": "/proc", "type": "proc", "source": "proc" },
            tmpfs("/dev"),
            { "destination": "/before", "source": data, "options": ["bind", "runbindable"] },
            tmpfs("/tmp"),
            // mount(2) ignores file system options for a bind mount.
            { "destination": "/link", "source": data.join("file"), "options": ["bind"] },
            { "destination": "/data", "source": data, "options": ["rbind", "shared", "size=1k", "sync"] },
            tmpfs("/after"),
        ]);
        config["linux"]["maskedPaths"] = json!([]);
        config["linux"]["readonlyPaths"] = json!([]);
    });
    assert_eq!(
        bundle.run(0),
        "/\n/proc\n/dev\n/before\n/tmp\n/link\n/data\n/after\ncontent\n"
    );
    bundle.edit_config(|config| config["mounts"][5]["options"] = json!(["bind", "roo"]));
    assert!(bundle.expect_failure(&["run", "c"]).contains("roo"));
}

/// A container uses the CPUs of its cgroup, regardless of the caller's affinity.
#[test]
fn caller_cpu_affinity_is_not_inherited() {
    let bundle = Bundle::new(
        "callerscpus",
        "grep Cpus_allowed_list: /proc/self/status; exec sleep 1000",
    );
    let own = fs::read_to_string("/proc/self/status").unwrap();
    let own = own
        .lines()
        .find(|line| line.starts_with("Cpus_allowed_list:"))
        .unwrap();
    let pinned = |words: &[&str]| {
        let mut command = Command::new("taskset");
        command.args(["--cpu-list", "0", bundle::runtime_binary(), "--root"]);
        command
            .arg(bundle.path().join("state"))
            .args(words)
            .current_dir(bundle.path());
        command
    };
    let out = fs::File::create(bundle.path().join("out")).unwrap();
    let mut run = pinned(&["run", "--detach", "c"]);
    run.stdin(Stdio::null())
        .stdout(out.try_clone().unwrap())
        .stderr(out);
    assert!(run.status().expect("taskset is installed").success());
    wait_until("the program's output", || bundle.output() == format!("{own}\n"));
    let exec = pinned(&[
        "exec",
        "c",
        "/bin/grep",
        "Cpus_allowed_list:",
        "/proc/self/status",
    ])
    .output();
    assert_eq!(String::from_utf8_lossy(&exec.unwrap().stdout), format!("{own}\n"));
}

/// Root owns an engine's pipes, but programs open /dev/stdout to write their logs.
#[test]
fn non_root_user_can_open_stdout_and_stderr() {
    let script = "echo out >/dev/stdout; echo error >/dev/stderr";
    let bundle = Bundle::new("streams", script);
    bundle.edit_config(|config| config["process"]["user"] = json!({ "uid": 1000, "gid": 1000 }));
    let speaks = |arguments: &[&str]| {
        let output = bundle.call(arguments);
        assert_eq!(output.stdout, b"out\n", "{output:?}");
        assert!(output.stderr.ends_with(b"error\n"), "{output:?}");
    };
    speaks(&["run", "c"]);
    bundle.edit_config(|config| config["process"]["args"] = json!(["/bin/sleep", "1000"]));
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    speaks(&["exec", "c", "/bin/sh", "-c", script]);
}
