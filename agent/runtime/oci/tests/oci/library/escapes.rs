//! Regression tests for known container escapes.

use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::symlink;
use std::path::Path;

use oci_spec::runtime::Capability;
use runtime::container::{self, Stdio};
use runtime::spec::ContainerSpec;
use runtime::{capability, seccomp};
use serde_json::json;

use crate::support::sandbox::SandboxFixture;

fn add_mount(spec: &mut ContainerSpec, mount: serde_json::Value) {
    spec.config
        .mounts_mut()
        .as_mut()
        .unwrap()
        .push(serde_json::from_value(mount).unwrap());
}

/// CVE-2021-30465, CVE-2024-45310: a mount target that is a symlink to a host path.
#[test]
fn mount_targets_resolve_inside_the_root() {
    let fixture = SandboxFixture::new();
    let sandbox = fixture.sandbox();
    let cgroup = fixture.cgroup("web", json!({}));
    let outside = fixture.temp.path().join("outside");
    fs::create_dir(&outside).unwrap();
    symlink(&outside, fixture.layer().join("absolute")).unwrap();
    symlink("../../../../../../../../tmp", fixture.layer().join("relative")).unwrap();
    symlink("/proc/self/fd", fixture.layer().join("magic")).unwrap();
    let script = "echo y > /relative/file && cat /tmp/file";
    // The symlink dangles in the container, so its target is created there and not on the host.
    let mut spec = fixture.container("dangling", "cd /absolute/deep && echo x > file && cat file");
    add_mount(
        &mut spec,
        json!({"destination": "/absolute/deep", "type": "tmpfs", "source": "tmpfs"}),
    );
    let (code, output) = fixture.run(&spec, Some(&sandbox), &cgroup).unwrap();
    assert_eq!((code, &*output), (0, "x\n"));
    let mut spec = fixture.container("web", script);
    add_mount(
        &mut spec,
        json!({"destination": "/relative", "type": "tmpfs", "source": "tmpfs"}),
    );
    let (code, output) = fixture.run(&spec, Some(&sandbox), &cgroup).unwrap();
    assert_eq!((code, &*output), (0, "y\n"));
    assert_eq!(
        fs::read_dir(&outside).unwrap().count(),
        0,
        "nothing was made on the host"
    );
    assert!(!Path::new("/tmp/file").exists());
    sandbox.destroy().unwrap();
}

/// CVE-2019-19921, CVE-2023-27561: /proc is a symlink, so masks and label writes would go to a fake.
#[test]
fn symlinked_proc_is_rejected() {
    let fixture = SandboxFixture::new();
    let sandbox = fixture.sandbox();
    let cgroup = fixture.cgroup("web", json!({}));
    fs::remove_dir(fixture.layer().join("proc")).unwrap();
    fs::create_dir(fixture.layer().join("fake")).unwrap();
    symlink("/fake", fixture.layer().join("proc")).unwrap();
    let error = fixture
        .run(&fixture.container("web", "true"), Some(&sandbox), &cgroup)
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("/proc in the root file system: a symbolic link"),
        "{error}"
    );
    sandbox.destroy().unwrap();
}

/// CVE-2025-31133: masks hide their paths, and no process in the container can remove them.
#[test]
fn root_cannot_bypass_masked_and_readonly_paths() {
    let fixture = SandboxFixture::new();
    let sandbox = fixture.sandbox();
    let cgroup = fixture.cgroup("web", json!({}));
    let script = "cat /proc/kcore /proc/keys /proc/timer_list 2>/dev/null | wc -c; ls /proc/acpi /sys/firmware 2>/dev/null | grep -v : | grep -c .; \
        echo 1 > /proc/sys/vm/drop_caches; echo b > /proc/sysrq-trigger; echo x > /proc/sys/kernel/core_pattern; \
        echo 1 > /sys/fs/cgroup/cgroup.procs; ls -l /dev/null | cut -c1; mknod /tmp/disk b 254 0; mount -t tmpfs x /tmp";
    let spec = fixture.container("web", script);
    let (_, output) = fixture.run(&spec, Some(&sandbox), &cgroup).unwrap();
    let lines: Vec<&str> = output.lines().collect();
    assert_eq!(lines[..2], ["0", "0"], "{output}");
    assert!(output.matches("Read-only file system").count() >= 3, "{output}");
    assert!(
        output.contains("mknod: /tmp/disk: Operation not permitted"),
        "{output}"
    );
    assert!(
        output.contains("permission denied") || output.contains("Operation not permitted"),
        "{output}"
    );
    sandbox.destroy().unwrap();
}

/// With SYS_ADMIN in its user namespace a container may mount, but reach neither the host's devices nor its files.
#[test]
fn sys_admin_in_a_user_namespace_cannot_reach_the_host() {
    let fixture = SandboxFixture::new();
    let sandbox = fixture.sandbox();
    let cgroup = fixture.cgroup("web", json!({}));
    let script = "mkdir /m; mount -t tmpfs x /m && echo mounted; mknod /m/disk b 254 0; mount -o remount,rw /proc/sys 2>&1; \
        echo x > /proc/sys/kernel/core_pattern; mkdir /c; \
        mount -t cgroup -o memory x /c && echo /x > /c/release_agent && echo an agent; true";
    let mut spec = fixture.container("web", script);
    let capabilities: Vec<Capability> = capability::DEFAULT
        .into_iter()
        .chain([Capability::SysAdmin, Capability::Mknod])
        .collect();
    spec.config
        .process_mut()
        .as_mut()
        .unwrap()
        .set_capabilities(Some(capability::sets(capabilities.clone())));
    let profile = seccomp::default_profile(&capabilities);
    spec.config
        .linux_mut()
        .as_mut()
        .unwrap()
        .set_seccomp(Some(profile));
    let before = fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap();
    let (_, output) = fixture.run(&spec, Some(&sandbox), &cgroup).unwrap();
    assert!(output.contains("mounted"), "{output}");
    assert!(
        output.contains("mknod: /m/disk: Operation not permitted"),
        "{output}"
    );
    // If the v1 hierarchy can be mounted, the write is denied. With only v2, the mount fails.
    assert!(!output.contains("an agent"), "CVE-2022-0492: {output}");
    assert_eq!(
        fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap(),
        before,
        "{output}"
    );
    sandbox.destroy().unwrap();
}

/// CVE-2024-21626: a working directory that resolves through a host descriptor.
#[test]
fn working_directory_through_a_descriptor_is_refused() {
    let fixture = SandboxFixture::new();
    let sandbox = fixture.sandbox();
    let cgroup = fixture.cgroup("web", json!({}));
    let held = fs::File::open("/").unwrap();
    fs::write(fixture.layer().join("marker"), "").unwrap();
    for number in 3..40 {
        let mut spec = fixture.container(&format!("fd{number}"), "ls ../../../../../../marker");
        let cwd = format!("/proc/self/fd/{number}");
        spec.config.process_mut().as_mut().unwrap().set_cwd(cwd.into());
        // A descriptor of the container's own root or mounts is no escape, because `..` stops at the container's root.
        if let Ok((code, output)) = fixture.run(&spec, Some(&sandbox), &cgroup) {
            assert_eq!(code, 0, "descriptor {number}: {output}");
        }
    }
    drop(held);
    sandbox.destroy().unwrap();
}

/// CVE-2024-21626 through the program's path, which the kernel resolves before exec closes any descriptor.
#[test]
fn a_program_through_a_descriptor_is_not_found() {
    let fixture = SandboxFixture::new();
    let sandbox = fixture.sandbox();
    let cgroup = fixture.cgroup("web", json!({}));
    let outside = fixture.layer().join("bin/true");
    for number in 3..40 {
        let mut spec = fixture.container(&format!("fd{number}"), "");
        let program = format!("/proc/self/fd/{number}/..{}", outside.display());
        let process = spec.config.process_mut().as_mut().unwrap();
        process.set_args(Some(vec![program]));
        let ended = fixture.run(&spec, Some(&sandbox), &cgroup);
        assert!(ended.is_err(), "descriptor {number}: {ended:?}");
    }
    sandbox.destroy().unwrap();
}

/// CVE-2019-5736: the container executes the runtime's binary and then tries to overwrite it.
#[test]
fn container_cannot_overwrite_the_runtime_binary() {
    let fixture = SandboxFixture::new();
    let sandbox = fixture.sandbox();
    let cgroup = fixture.cgroup("web", json!({}));
    fs::write(fixture.layer().join("bin/evil"), "#!/proc/self/exe\n").unwrap();
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(fixture.layer().join("bin/evil"), mode).unwrap();
    let before = fs::metadata("/proc/self/exe").unwrap();
    let mut spec = fixture.container("evil", "");
    spec.config
        .process_mut()
        .as_mut()
        .unwrap()
        .set_args(Some(vec!["/bin/evil".into()]));
    // The binary may run, without privileges. Its owner is unmapped in the pod, so it cannot be written.
    if let Ok(running) = container::start(
        &spec,
        Some(&sandbox),
        &cgroup,
        Stdio::null().unwrap(),
        &fixture.options(),
    ) {
        sys::process::wait(running.pidfd.as_fd()).unwrap();
    }
    let script = "for p in /proc/[0-9]*; do echo x 2>/dev/null >> $p/exe && echo written; done; true";
    let (_, output) = fixture
        .run(&fixture.container("writer", script), Some(&sandbox), &cgroup)
        .unwrap();
    assert!(!output.contains("written"), "{output}");
    let after = fs::metadata("/proc/self/exe").unwrap();
    assert_eq!(
        (before.len(), before.modified().unwrap()),
        (after.len(), after.modified().unwrap())
    );
    sandbox.destroy().unwrap();
}

/// A container's mounts do not appear on the host, even below a volume.
#[test]
fn mounts_do_not_propagate_out() {
    let fixture = SandboxFixture::new();
    let sandbox = fixture.sandbox();
    let cgroup = fixture.cgroup("web", json!({}));
    let volume = fixture.temp.path().join("volume");
    fs::create_dir_all(volume.join("sub")).unwrap();
    let mut spec = fixture.container("web", "touch /data/sub/inside; ls /data/sub");
    add_mount(
        &mut spec,
        json!({"destination": "/data", "type": "bind", "source": volume, "options": ["rbind", "idmap"]}),
    );
    add_mount(
        &mut spec,
        json!({"destination": "/data/sub", "type": "tmpfs", "source": "tmpfs"}),
    );
    let before = crate::support::mounts_in(fixture.temp.path());
    let (_, output) = fixture.run(&spec, Some(&sandbox), &cgroup).unwrap();
    assert_eq!(output, "inside\n");
    assert_eq!(crate::support::mounts_in(fixture.temp.path()), before);
    assert_eq!(fs::read_dir(volume.join("sub")).unwrap().count(), 0);
    sandbox.destroy().unwrap();
}
