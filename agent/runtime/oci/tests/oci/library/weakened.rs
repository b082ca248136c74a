//! Weakens each isolation layer in turn. The comparison must report that layer and no intact one.

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::AsFd;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::CloneFlags;
use oci_spec::runtime::{Capability, LinuxNamespaceType, LinuxResources, Root};
use runtime::cgroup::{Cgroup, Layout};
use runtime::container::{self, RunningProcess, Stdio};
use runtime::sandbox::Sandbox;
use runtime::spec::{CgroupSpec, ContainerSpec, IdRange, NamespaceMode, PidNamespaceMode, SandboxSpec};
use runtime::{capability, defaults, inspect};
use serde_json::json;
use testkit::TIMEOUT;

use crate::support::sandbox::{POD_ID_RANGE, SandboxFixture};

/// Returns the strict specification that the containers are compared with.
fn strict_specs(fixture: &SandboxFixture, id: &str) -> (SandboxSpec, ContainerSpec) {
    let mut spec = fixture.container(id, "exec sleep 1000");
    let limits: LinuxResources = serde_json::from_value(json!({
        "cpu": {"quota": 50000, "period": 100000, "shares": 512},
        "memory": {"limit": 67108864, "reservation": 33554432, "swap": 67108864},
        "pids": {"limit": 42},
        "devices": [{"allow": false, "access": "rwm"}],
    }))
    .unwrap();
    linux(&mut spec).set_resources(Some(limits));
    (fixture.sandbox_spec(), spec)
}

fn linux(spec: &mut ContainerSpec) -> &mut oci_spec::runtime::Linux {
    spec.config.linux_mut().as_mut().unwrap()
}

fn process(spec: &mut ContainerSpec) -> &mut oci_spec::runtime::Process {
    spec.config.process_mut().as_mut().unwrap()
}

fn remove_namespace(spec: &mut ContainerSpec, kind: LinuxNamespaceType) {
    let linux = linux(spec);
    let mut namespaces = linux.namespaces().clone().unwrap();
    namespaces.retain(|namespace| namespace.typ() != kind);
    linux.set_namespaces(Some(namespaces));
}

/// A running container and its expected specification.
struct WeakenedContainer {
    fixture: SandboxFixture,
    sandbox: Sandbox,
    cgroup: Cgroup,
    running: RunningProcess,
    expected: (SandboxSpec, ContainerSpec),
}

impl WeakenedContainer {
    /// Starts a container from the strict specification after applying `change`.
    fn new(change: impl FnOnce(&mut SandboxSpec, &mut ContainerSpec)) -> WeakenedContainer {
        let ground = SandboxFixture::new();
        let wanted = strict_specs(&ground, "web");
        let (mut pod, mut spec) = wanted.clone();
        change(&mut pod, &mut spec);
        let sandbox = Sandbox::create(&pod, &ground.layout).unwrap();
        let resources = linux(&mut spec).resources().clone().unwrap();
        let cgroup = Cgroup::create(
            &ground.layout,
            &CgroupSpec {
                path: ground.parent.path().join("pod/web"),
                resources,
            },
        )
        .unwrap();
        // In cgroup v2, a reservation takes effect only if the ancestors have it too.
        cgroup.update_ancestor_memory_low().unwrap();
        let running = container::start(
            &spec,
            Some(&sandbox),
            &cgroup,
            Stdio::null().unwrap(),
            &ground.options(),
        )
        .unwrap();
        WeakenedContainer {
            fixture: ground,
            sandbox,
            cgroup,
            running,
            expected: wanted,
        }
    }

    /// Returns the layers that differ from the specification.
    fn reported_layers(&self) -> BTreeSet<&'static str> {
        let (pod, spec) = &self.expected;
        let observed = inspect::observe(self.running.pid, &self.cgroup, spec).unwrap();
        let rows = inspect::compare(spec, Some(pod), &observed);
        rows.iter()
            .filter(|row| !row.isolated)
            .map(|row| row.layer)
            .collect()
    }

    /// Runs `work` in the container's mount namespace, with host privileges.
    fn run_in_mount_namespace(&self, work: impl FnOnce() + Send + 'static) {
        let namespace = fs::File::open(format!("/proc/{}/ns/mnt", self.running.pid)).unwrap();
        let entered = std::thread::spawn(move || {
            // setns rejects a thread that shares its root and working directory with other threads.
            nix::sched::unshare(CloneFlags::CLONE_FS).unwrap();
            nix::sched::setns(&namespace, CloneFlags::CLONE_NEWNS).unwrap();
            work();
        });
        entered.join().unwrap();
    }

    fn tear_down(self) {
        self.cgroup.kill().unwrap();
        sys::process::wait(self.running.pidfd.as_fd()).unwrap();
        self.cgroup.remove(TIMEOUT).unwrap();
        self.sandbox.destroy().unwrap();
        drop(self.fixture);
    }
}

/// Clears the read-only flag of a mount.
fn remount_writable(point: &str) {
    let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND;
    mount(None::<&str>, point, None::<&str>, flags, None::<&str>).unwrap();
}

#[track_caller]
fn assert_reports(layers: &[&'static str], change: impl FnOnce(&mut SandboxSpec, &mut ContainerSpec)) {
    let weak = WeakenedContainer::new(change);
    assert_eq!(
        weak.reported_layers(),
        BTreeSet::from_iter(layers.iter().copied())
    );
    weak.tear_down();
}

#[test]
fn intact_container_reports_no_layer() {
    assert_reports(&[], |_, _| {});
}

#[test]
fn host_namespace_is_reported() {
    // Without a user namespace there is no map either.
    assert_reports(&["uid map", "user namespace"], |pod, _| pod.users = None);
    assert_reports(&["uts namespace"], |pod, _| pod.hostname = None);
    // A pod with its own user namespace cannot use these host namespaces.
    assert_reports(&["network namespace", "uid map", "user namespace"], |pod, _| {
        (pod.users, pod.network) = (None, NamespaceMode::Host);
    });
    assert_reports(&["ipc namespace", "uid map", "user namespace"], |pod, _| {
        (pod.users, pod.ipc) = (None, NamespaceMode::Host);
    });
    assert_reports(&["pid namespace", "uid map", "user namespace"], |pod, spec| {
        (pod.users, pod.pid) = (None, PidNamespaceMode::Host);
        remove_namespace(spec, LinuxNamespaceType::Pid);
    });
    assert_reports(&["cgroup namespace"], |_, spec| {
        remove_namespace(spec, LinuxNamespaceType::Cgroup)
    });
}

#[test]
fn different_id_range_is_reported() {
    assert_reports(&["uid map"], |pod, _| {
        pod.users = Some(IdRange {
            start: POD_ID_RANGE.start + POD_ID_RANGE.count,
            count: POD_ID_RANGE.count,
        });
    });
}

#[test]
fn extra_privileges_are_reported() {
    assert_reports(&["seccomp"], |_, spec| {
        linux(spec).set_seccomp(None);
    });
    assert_reports(&["no_new_privs"], |_, spec| {
        process(spec).set_no_new_privileges(Some(false));
    });
    assert_reports(&["capabilities"], |_, spec| {
        let more = capability::DEFAULT.into_iter().chain([Capability::SysAdmin]);
        process(spec).set_capabilities(Some(capability::sets(more)));
    });
}

#[test]
fn raised_limits_are_reported() {
    for (layer, resources) in [
        ("pids", json!({"pids": {"limit": 43}})),
        ("cpu", json!({"cpu": {"quota": 60000, "period": 100000}})),
        (
            "memory",
            json!({"memory": {"limit": 134217728, "swap": 134217728}}),
        ),
    ] {
        let weak = WeakenedContainer::new(|_, _| {});
        weak.cgroup
            .update(&serde_json::from_value(resources).unwrap())
            .unwrap();
        assert_eq!(weak.reported_layers(), BTreeSet::from([layer]));
        weak.tear_down();
    }
}

#[test]
fn process_in_another_cgroup_is_reported() {
    let weak = WeakenedContainer::new(|_, _| {});
    let other = Cgroup::create(
        &Layout::detect().unwrap(),
        &CgroupSpec {
            path: weak.fixture.parent.path().join("other"),
            resources: LinuxResources::default(),
        },
    )
    .unwrap();
    let enter = |group: &Cgroup| {
        for directory in group.directories() {
            fs::write(directory.join("cgroup.procs"), weak.running.pid.to_string()).unwrap();
        }
    };
    enter(&other);
    assert_eq!(weak.reported_layers(), BTreeSet::from(["cgroup"]));
    enter(&weak.cgroup);
    other.remove(TIMEOUT).unwrap();
    assert_eq!(weak.reported_layers(), BTreeSet::new());
    weak.tear_down();
}

#[test]
fn unmasked_path_is_reported() {
    let weak = WeakenedContainer::new(|_, _| {});
    weak.run_in_mount_namespace(|| {
        // The set of existing paths depends on the kernel.
        let lifted = defaults::MASKED_PATHS
            .iter()
            .any(|path| umount2(*path, MntFlags::MNT_DETACH).is_ok());
        assert!(lifted, "nothing is masked");
    });
    assert_eq!(weak.reported_layers(), BTreeSet::from(["masked paths"]));
    weak.run_in_mount_namespace(|| remount_writable("/proc/sys"));
    assert_eq!(
        weak.reported_layers(),
        BTreeSet::from(["masked paths", "read-only paths"])
    );
    weak.tear_down();
}

#[test]
fn writable_root_is_reported() {
    let root: Root = serde_json::from_value(json!({"path": "/", "readonly": true})).unwrap();
    let mut weak = WeakenedContainer::new(|_, spec| {
        spec.config.set_root(Some(root.clone()));
    });
    weak.expected.1.config.set_root(Some(root));
    assert_eq!(weak.reported_layers(), BTreeSet::new());
    weak.run_in_mount_namespace(|| remount_writable("/"));
    assert_eq!(weak.reported_layers(), BTreeSet::from(["root file system"]));
    weak.tear_down();
}

#[test]
fn missing_apparmor_profile_is_reported() {
    let mut weak = WeakenedContainer::new(|_, _| {});
    process(&mut weak.expected.1).set_apparmor_profile(Some("bulkhead-default".into()));
    assert_eq!(weak.reported_layers(), BTreeSet::from(["apparmor"]));
    weak.tear_down();
}

#[test]
fn missing_selinux_label_is_reported() {
    let mut weak = WeakenedContainer::new(|_, _| {});
    // With SELinux enforcing, the process has a different label; otherwise it has none.
    process(&mut weak.expected.1).set_selinux_label(Some("system_u:system_r:container_t:s0:c1,c2".into()));
    assert_eq!(weak.reported_layers(), BTreeSet::from(["selinux"]));
    weak.tear_down();
}

#[test]
fn missing_block_io_limit_is_reported() {
    let mut weak = WeakenedContainer::new(|_, _| {});
    let device = fs::metadata(weak.fixture.temp.path()).unwrap();
    let device = std::os::unix::fs::MetadataExt::dev(&device);
    let throttle = json!({"blockIO": {"throttleWriteBpsDevice": [
        {"major": nix::libc::major(device), "minor": nix::libc::minor(device), "rate": 1048576},
    ]}});
    let mut wanted = serde_json::to_value(linux(&mut weak.expected.1).resources()).unwrap();
    wanted["blockIO"] = throttle["blockIO"].clone();
    linux(&mut weak.expected.1).set_resources(Some(serde_json::from_value(wanted).unwrap()));
    assert_eq!(
        weak.reported_layers(),
        BTreeSet::from(["block io"]),
        "none is set"
    );
    weak.tear_down();
}
