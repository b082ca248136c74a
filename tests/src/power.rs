//! Simulates power cuts of a cluster's machines: unsynced writes are lost, and no process is notified.
//!
//! Each controller or node keeps its data on its own ext4 in a loop device. A cut shuts that file system down without writing its
//! journal (`EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`) and removes the machine's volatile state: processes, mounts, cgroups
//! and network. Unlike a real power cut, it preserves the kernel's boot id, the logs, and the writes in a disk's cache.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::run;
use crate::{Cluster, can_run, kernel, leaks, machine, wait_for};

/// The size of a disk. Its backing file is sparse.
const DISK_BYTES: u64 = 4 << 30;
/// How long the kernel may take to terminate killed processes and release their resources.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The name and content of a file that is written at each cut and never synced.
const CANARY: &str = "unsynced";

/// As [`can_run`], for a test that cuts the power and also needs these programs.
pub fn can_cut_power(test: &str, programs: &[&str]) -> bool {
    let own = [
        "ip",
        "nft",
        "mkfs.ext4",
        "losetup",
        "xfs_io",
        "nsenter",
        "unshare",
    ];
    can_run(test, &[&own, programs].concat())
        && (Path::new("/dev/loop-control").exists() || machine::skip(test, "needs loop devices"))
}

/// Moves the data of these machines to their own disks. Call it before they run pods. `ctl dev down` removes the disks.
pub fn move_to_loop_disks(cluster: &Cluster, names: &[&str]) {
    for name in names {
        cluster.stop(name);
        let machine = Machine { cluster, name };
        // A spare that is still starting outlives its agent, and writes the seccomp cache in the data directory.
        wait_for("the agent's spares to exit", TIMEOUT, || {
            let mut arguments = machine.processes().into_iter().flat_map(kernel::command_line);
            arguments.all(|argument| argument != "spare").then_some(())
        });
        let made = File::create(machine.disk_file()).and_then(|file| file.set_len(DISK_BYTES));
        made.expect("the file of a disk");
        // A new file reads as zeros, so mkfs need not initialize it.
        run_ok(
            Command::new("mkfs.ext4")
                .args([
                    "-q",
                    "-E",
                    "lazy_itable_init=1,lazy_journal_init=1,nodiscard",
                    "-d",
                ])
                .args([machine.data_dir(), machine.disk_file()]),
        );
        fs::remove_dir_all(machine.data_dir()).expect("the original data directory");
        machine.mount();
    }
    cluster.bring_up();
}

/// Machines that are powered off. Their disks can be inspected in the state that the next boot finds.
#[must_use = "the machines stay powered off"]
pub struct PowerCut<'a> {
    cluster: &'a Cluster,
    machines: Vec<Machine<'a>>,
    /// Whether every disk lost an unsynced file. Only a global sync at the same moment would have saved it.
    pub has_lost_writes: bool,
}

impl<'a> PowerCut<'a> {
    /// Cuts the power of these machines at the same time. They must have their own disks.
    pub fn now(cluster: &'a Cluster, names: &[&'a str]) -> Self {
        Self::after(cluster, names, || ())
    }

    /// As [`PowerCut::now`], within microseconds after `moment` returns.
    pub fn after(cluster: &'a Cluster, names: &[&'a str], moment: impl FnOnce()) -> Self {
        let machines: Vec<Machine> = names.iter().map(|name| Machine { cluster, name }).collect();
        let processes = || -> BTreeSet<i32> { machines.iter().flat_map(Machine::processes).collect() };
        let mut stopped = processes();
        moment();
        // Stop the processes first. None may report the failing disk, and an exiting container would sync the disk through its overlay.
        signal(&stopped, Signal::SIGSTOP);
        wait_for("all processes to stop", TIMEOUT, || {
            let new = &processes() - &stopped;
            signal(&new, Signal::SIGSTOP);
            stopped.extend(&new);
            new.is_empty().then_some(())
        });
        for machine in &machines {
            machine.shut_disk_down();
            machine.unplug(); // before the kill, which would close connections
        }
        wait_for("all processes to exit", TIMEOUT, || {
            stopped.extend(processes());
            stopped.retain(|pid| kernel::is_running(*pid));
            signal(&stopped, Signal::SIGKILL);
            stopped.is_empty().then_some(())
        });
        let mut has_lost_writes = true;
        for machine in &machines {
            machine.clear_volatile_state();
            machine.unmount();
            machine.mount();
            has_lost_writes &= machine.has_lost_canary();
        }
        Self {
            cluster,
            machines,
            has_lost_writes,
        }
    }

    /// Powers the machines on again.
    pub fn power_on(self) {
        self.machines.iter().for_each(Machine::plug_in);
        self.cluster.bring_up();
    }
}

/// A controller or node of `ctl dev up`.
struct Machine<'a> {
    cluster: &'a Cluster,
    name: &'a str,
}

impl Machine<'_> {
    fn run_dir(&self) -> PathBuf {
        Path::new(&leaks::directories(&self.cluster.name)[0]).join(self.name)
    }

    fn data_dir(&self) -> PathBuf {
        Path::new(&leaks::directories(&self.cluster.name)[1]).join(self.name)
    }

    fn disk_file(&self) -> PathBuf {
        self.data_dir().with_extension("disk")
    }

    fn cgroup_path(&self) -> String {
        format!("bulkhead-{}/{}", self.cluster.name, self.name)
    }

    /// Returns the bind mount of a node's network namespace, and its address. Controllers use the test's namespace.
    fn network(&self) -> Option<(PathBuf, String)> {
        let number: u8 = self.name.strip_prefix("node-")?.parse().expect("a node's number");
        let namespace = self.run_dir().with_file_name("netns").join(self.name);
        Some((namespace, format!("10.89.0.{}/24", 10 + number)))
    }

    /// Returns its containers, and the processes that have one of its directories in their arguments.
    fn processes(&self) -> Vec<i32> {
        let directories = [self.run_dir(), self.data_dir()];
        let is_own = |word: &String| directories.iter().any(|own| Path::new(word).starts_with(own));
        let mut all = kernel::processes();
        all.retain(|pid| kernel::command_line(*pid).iter().any(is_own));
        all.extend(self.cluster.cgroup_pids(&self.cgroup_path()));
        all
    }

    fn mount(&self) {
        fs::create_dir(self.data_dir()).expect("the mount point");
        run_ok(
            Command::new("mount")
                .args(["-t", "ext4", "-o", "loop,noinit_itable"])
                .args([self.disk_file(), self.data_dir()]),
        );
    }

    fn shut_disk_down(&self) {
        fs::write(self.data_dir().join(CANARY), CANARY).expect("a write that is not synced");
        // xfs_io(8): without `-f` the log is not flushed. The ioctl is the same for ext4.
        run_ok(
            Command::new("xfs_io")
                .args(["-x", "-c", "shutdown"])
                .arg(self.data_dir()),
        );
        let written = File::create(self.data_dir().join("too-late"));
        assert!(written.is_err(), "the disk of {} is not shut down", self.name);
    }

    fn has_lost_canary(&self) -> bool {
        let path = self.data_dir().join(CANARY);
        if !path.exists() {
            return true;
        }
        let found = fs::read(&path).expect("the canary file");
        fs::remove_file(path).expect("the canary file");
        found != CANARY.as_bytes()
    }

    /// Waits until the kernel has released the file system. Otherwise a new mount would reuse the old superblock.
    fn unmount(&self) {
        detach_below(&self.data_dir());
        // Removing the mount point also unmounts it in the mount namespaces that other tests have copied meanwhile (mount_namespaces(7)).
        fs::remove_dir(self.data_dir()).expect("the mount point");
        wait_for("the loop device to be released", TIMEOUT, || {
            let devices = run_ok(Command::new("losetup").arg("--associated").arg(self.disk_file()));
            devices.is_empty().then_some(())
        });
    }

    /// Removes the machine's volatile state, except its network.
    fn clear_volatile_state(&self) {
        detach_below(&self.run_dir());
        if self.run_dir().exists() {
            fs::remove_dir_all(self.run_dir()).expect("the run directory");
        }
        for (_, root) in kernel::cgroup_hierarchies() {
            for group in kernel::cgroups_below(&root.join(self.cgroup_path())).iter().rev() {
                // A cgroup stays busy for a moment after its last process has exited.
                wait_for("a cgroup to be removed", TIMEOUT, || {
                    (fs::remove_dir(group).is_ok() || !group.exists()).then_some(())
                });
            }
        }
    }

    /// Gives a node a new network namespace that contains only its interface, which is down.
    fn unplug(&self) {
        let Some((namespace, _)) = self.network() else {
            return;
        };
        let next = namespace.with_extension("next");
        File::create(&next).expect("the namespace's mount point");
        let shown = next.display().to_string();
        run_ok(Command::new("unshare").arg(format!("--net={shown}")).arg("true"));
        ip(&namespace, &["link", "set", "eth0", "netns", &shown]);
        umount2(&namespace, MntFlags::MNT_DETACH).expect("the old namespace");
        let bound = mount(
            Some(&next),
            &namespace,
            None::<&str>,
            MsFlags::MS_BIND,
            None::<&str>,
        );
        bound.expect("the bind mount of the new namespace");
        umount2(&next, MntFlags::MNT_DETACH).expect("the temporary mount point");
        fs::remove_file(next).expect("the temporary mount point");
    }

    fn plug_in(&self) {
        let Some((namespace, address)) = self.network() else {
            return;
        };
        ip(&namespace, &["link", "set", "lo", "up"]);
        ip(&namespace, &["address", "add", &address, "dev", "eth0"]);
        ip(&namespace, &["link", "set", "eth0", "up"]);
    }
}

fn signal(pids: &BTreeSet<i32>, signal: Signal) {
    for pid in pids {
        let sent = kill(Pid::from_raw(*pid), signal);
        assert!(matches!(sent, Ok(()) | Err(Errno::ESRCH)), "{pid}: {sent:?}");
    }
}

/// Unmounts a directory and all mounts below it, the newest first.
pub fn detach_below(directory: &Path) {
    let mounts = fs::read_to_string("/proc/self/mountinfo").expect("/proc/self/mountinfo");
    let targets = mounts.lines().rev().filter_map(|line| line.split(' ').nth(4));
    for target in targets.filter(|target| Path::new(target).starts_with(directory)) {
        umount2(target, MntFlags::MNT_DETACH).unwrap_or_else(|error| panic!("{target}: {error}"));
    }
}

fn ip(namespace: &Path, args: &[&str]) {
    run_ok(
        Command::new("nsenter")
            .arg(format!("--net={}", namespace.display()))
            .arg("ip")
            .args(args),
    );
}

#[track_caller]
fn run_ok(command: &mut Command) -> String {
    let output = run(command);
    assert_eq!(output.code, 0, "{command:?}: {}", output.stderr);
    output.stdout
}
