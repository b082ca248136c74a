//! Compares the agent's start of a container with a bare clone3, from the decision until the program's exec.
//!
//! The baseline is one clone3 with the same seven namespaces, mapped ids, a root with bind, proc, sysfs and tmpfs, pivot_root and exec.
//! Bulkhead gives the pod to the node's spare monitor, uses its prepared cgroups, and starts a container with limits, the default seccomp
//! profile, masked paths and an overlay. Two more cases are measured: a start without a spare, as for all but the first of many pods,
//! and a container in an existing pod, as after an init container or at a restart.

use std::ffi::{CString, OsStr};
use std::fs;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::libc;
use runtime::cgroup::{Cgroup, Layout};
use runtime::monitor::client::Client;
use runtime::monitor::{ALLOCATOR_ENV, READY, SECCOMP_CACHE_ENV, SPEC_FILE, spare};
use runtime::spec::{
    CgroupSpec, ContainerSpec, IdRange, LogSpec, NamespaceMode, PidNamespaceMode, Rootfs, SandboxSpec,
    WarmSpec,
};
use serde_json::json;
use sys::mount::{self, FsContext};
use sys::path::{self, Resolve};
use sys::process::{self, CStrings, CloneArgs};
use sys::{cred, fd, socket};

/// Starts of each kind. With 40, the ratio varies by 10 % between runs.
const ROUNDS: usize = 160;
/// The largest allowed multiple of the baseline's median.
const BUDGET: f64 = 3.0;
const IDS: IdRange = IdRange {
    start: 900_000_000,
    count: 65_536,
};
/// The pause before every start. The kernel destroys the previous namespaces in the background, and the spare needs time to prepare.
const SETTLE_TIME: Duration = Duration::from_millis(60);
/// The time limit after which the processes of a stuck pod are terminated.
const TIMEOUT: Duration = Duration::from_secs(10);

fn main() {
    if !nix::unistd::geteuid().is_root() {
        println!("skipped: start: needs root");
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o711)).expect("its mode");
    // As in the agent, monitor directories are in memory (/run), and images, writable layers and logs are on disk.
    let run = tempfile::tempdir_in("/dev/shm").expect("a directory in memory");
    let image = directory.path().join("image");
    for path in ["bin", "proc", "dev", "sys", "tmp"] {
        fs::create_dir_all(image.join(path)).expect("a directory");
    }
    fs::copy("/usr/bin/busybox", image.join("bin/sleep")).expect("busybox-static is installed");
    let bare_plan = Baseline::new(&image);
    // A node also has one cgroup above all its pods.
    let top = ParentCgroup::new();
    let mut times = <[Vec<Duration>; 4]>::default();
    for round in 0..=ROUNDS {
        let pod = |kind| pod(run.path(), directory.path(), &image, &top.0, kind, round);
        let ((warm, further), (cold, _)) = (pod(StartMode::Warm), pod(StartMode::Cold));
        std::thread::sleep(SETTLE_TIME);
        let bare = bare_plan.time_start().expect("a bare clone3");
        // The first round warms the caches.
        for (all, one) in times.iter_mut().zip([bare, warm, cold, further]) {
            all.extend((round > 0).then_some(one));
        }
    }
    let [bare, warm, cold, further] = times.map(median_ms);
    println!(
        "start                    bare clone3 {bare:.1} ms; pod and container {warm:.1} ms, {:.2} of it (budget {BUDGET}); \
         without a spare {cold:.1} ms, {:.2}; container in a pod {further:.1} ms, {:.2}",
        warm / bare,
        cold / bare,
        further / bare
    );
}

/// Whether a spare monitor is ready for the pod.
#[derive(Clone, Copy, Debug, PartialEq)]
enum StartMode {
    Warm,
    Cold,
}

/// The parent cgroup of the pods, which is removed on drop.
struct ParentCgroup(Cgroup);

impl ParentCgroup {
    fn new() -> Self {
        let spec = CgroupSpec {
            path: format!("/bulkhead-bench-{}", std::process::id()).into(),
            resources: Default::default(),
        };
        Self(Cgroup::create(&Layout::detect().expect("cgroups"), &spec).expect("a group"))
    }
}

impl Drop for ParentCgroup {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill_and_remove(TIMEOUT) {
            eprintln!("start: {error}");
        }
    }
}

fn median_ms(mut times: Vec<Duration>) -> f64 {
    times.sort();
    times[times.len() / 2].as_secs_f64() * 1000.0
}

/// The inputs of a baseline start, prepared in advance.
struct Baseline {
    image: CString,
    arguments: CStrings,
    environment: CStrings,
}

impl Baseline {
    fn new(image: &Path) -> Baseline {
        Baseline {
            image: CString::new(image.as_os_str().as_encoded_bytes()).expect("no NUL"),
            arguments: CStrings::new(vec![c"sleep".into(), c"1000".into()]),
            environment: CStrings::new(Vec::new()),
        }
    }

    fn time_start(&self) -> io::Result<Duration> {
        let started = Instant::now();
        let (ours, theirs) = socket::seqpacket_pair()?;
        let flags = libc::CLONE_NEWUSER
            | libc::CLONE_NEWNS
            | libc::CLONE_NEWPID
            | libc::CLONE_NEWNET
            | libc::CLONE_NEWIPC
            | libc::CLONE_NEWUTS
            | libc::CLONE_NEWCGROUP;
        let args = CloneArgs {
            flags: flags as u64,
            exit_signal: libc::SIGCHLD,
            cgroup: None,
        };
        let pid = process::spawn(args, || {
            fd::close_inherited(ours.as_fd());
            i32::from(self.child(&theirs).is_err())
        })?;
        drop(theirs);
        let ids = format!("0 {} {}\n", IDS.start, IDS.count);
        fs::write(format!("/proc/{pid}/uid_map"), &ids)?;
        fs::write(format!("/proc/{pid}/gid_map"), &ids)?;
        socket::send(ours.as_fd(), b"0")?;
        // The child's end of the channel closes at exec.
        let told = fd::read(ours.as_fd(), &mut [0])?;
        let took = started.elapsed();
        process::kill(pid, libc::SIGKILL)?;
        let ended = process::wait_pid(pid)?;
        match (told, ended) {
            (0, process::Termination::Signaled(libc::SIGKILL)) => Ok(took),
            _ => Err(io::Error::other(format!("the bare child ended early: {ended:?}"))),
        }
    }

    fn child(&self, theirs: &OwnedFd) -> io::Result<()> {
        fd::read(theirs.as_fd(), &mut [0])?;
        cred::setgid(0)?;
        cred::setuid(0)?;
        mount::mount(None, c"/", None, libc::MS_REC | libc::MS_PRIVATE, None)?;
        let root = mount::clone_tree(path::cwd(), &self.image, false)?;
        mount::attach_at(root.as_fd(), &self.image)?;
        for (kind, place) in [(c"proc", c"proc"), (c"tmpfs", c"dev"), (c"sysfs", c"sys")] {
            let tree = FsContext::open(kind)?.mount(0)?;
            let target = path::open(root.as_fd(), place, libc::O_PATH, 0, Resolve::InRoot)?;
            mount::attach(tree.as_fd(), target.as_fd())?;
        }
        path::fchdir(root.as_fd())?;
        mount::pivot_root_to_cwd()?;
        mount::detach(c".")?;
        Err(process::execve(c"/bin/sleep", &self.arguments, &self.environment))
    }
}

/// Starts a pod with one container, then a second container in it. Returns both durations.
fn pod(
    run: &Path,
    directory: &Path,
    image: &Path,
    above: &Cgroup,
    kind: StartMode,
    round: usize,
) -> (Duration, Duration) {
    let (name, top) = (format!("{kind:?}-{round}"), &above.path());
    let (home, monitor_home) = (directory.join(&name), run.join(&name));
    let first = container(&home, image, top, "first");
    let second = container(&home, image, top, "second");
    let spare = (kind == StartMode::Warm).then(|| {
        above.precreate_children().expect("groups");
        let spec = WarmSpec {
            users: IDS,
            sysctls: Default::default(),
        };
        let spec = serde_json::to_string(&spec).expect("JSON");
        Monitor::start(run, [spare::SUBCOMMAND.as_ref(), run.as_ref(), spec.as_ref()])
    });
    std::thread::sleep(SETTLE_TIME);
    let started = Instant::now();
    fs::create_dir(&monitor_home).expect("a directory");
    let text = serde_json::to_vec(&sandbox(top)).expect("JSON");
    fs::write(monitor_home.join(SPEC_FILE), text).expect("the specification");
    let mut monitor = match spare {
        Some(mut spare) => {
            let mut input = spare.0.stdin.take().expect("a pipe");
            input.write_all(name.as_bytes()).expect("the spare waits");
            spare
        }
        None => Monitor::start(run, ["monitor".as_ref(), "--dir".as_ref(), monitor_home.as_ref()]),
    };
    let told = monitor.0.stdout.as_mut().expect("a pipe");
    told.read_exact(&mut [0; READY.len()])
        .expect("the monitor listens");
    let mut client = Client::connect(&monitor_home).expect("the monitor listens");
    client.start(first).expect("a container");
    let pod = started.elapsed();
    let started = Instant::now();
    client.start(second).expect("a further container");
    let container = started.elapsed();
    for id in ["first", "second"] {
        client.kill(id).expect("it runs");
    }
    client.shutdown().expect("the monitor ends");
    monitor.wait_for_exit();
    (pod, container)
}

fn sandbox(top: &Path) -> SandboxSpec {
    SandboxSpec {
        id: "bench".into(),
        hostname: Some("bench".into()),
        users: Some(IDS),
        network: NamespaceMode::Pod,
        ipc: NamespaceMode::Pod,
        pid: PidNamespaceMode::Container,
        cgroup: CgroupSpec {
            path: top.join("pod"),
            resources: Default::default(),
        },
        sysctls: Default::default(),
        fence: None,
    }
}

/// A monitor process. It is terminated with its containers if the benchmark fails.
struct Monitor(Child);

impl Monitor {
    /// Starts a monitor as the agent does.
    fn start(run: &Path, words: [&OsStr; 3]) -> Monitor {
        let program = std::env::var_os("BULKHEAD_BIN").map_or_else(
            || PathBuf::from(env!("CARGO_BIN_EXE_bulkhead-runtime")),
            |bin| PathBuf::from(bin).join("bulkhead-runtime"),
        );
        Command::new(program)
            .args(words)
            .env_clear()
            .env(SECCOMP_CACHE_ENV, run.join("cache"))
            .envs([ALLOCATOR_ENV])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map(Monitor)
            .expect("the monitor")
    }

    fn wait_for_exit(&mut self) {
        let status = self.0.wait().expect("our child");
        assert!(status.success(), "the monitor: {status}");
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            let ended = process::kill(self.0.id() as i32, libc::SIGTERM).and_then(|()| self.0.wait());
            println!("start: ended a monitor: {ended:?}");
        }
    }
}

/// Returns a container with limits and the default seccomp profile.
fn container(home: &Path, image: &Path, top: &Path, id: &str) -> ContainerSpec {
    let base = home.join(id);
    for path in ["upper", "work", "log"] {
        fs::create_dir_all(base.join(path)).expect("a directory");
    }
    let mut config = runtime::defaults::spec_with_seccomp(None);
    let mut process = config.process().clone().unwrap_or_default();
    process.set_args(Some(vec!["/bin/sleep".into(), "1000".into()]));
    process.set_cwd("/".into());
    config.set_process(Some(process));
    let mut linux = config.linux().clone().unwrap_or_default();
    linux.set_cgroups_path(Some(top.join("pod").join(id)));
    let resources = json!({
        "memory": {"limit": 64 << 20},
        "cpu": {"quota": 50_000, "period": 100_000},
        "pids": {"limit": 64},
    });
    linux.set_resources(Some(serde_json::from_value(resources).expect("resources")));
    config.set_linux(Some(linux));
    ContainerSpec {
        id: id.to_owned(),
        config,
        rootfs: Rootfs::Overlay {
            lowers: vec![image.to_owned()],
            upper: base.join("upper"),
            work: base.join("work"),
        },
        log: Some(LogSpec {
            path: base.join("log/0.log"),
            bytes_max: 10 << 20,
            files_max: 5,
        }),
        stdin: false,
        stop_signal: None,
        default_seccomp: true,
    }
}
