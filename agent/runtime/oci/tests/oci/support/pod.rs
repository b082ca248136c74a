//! Starts a monitor as an agent does, with its own directories and cgroup. Everything is removed at the end of the test.

use std::cell::RefCell;
use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use runtime::cgroup::{Cgroup, Layout};
use runtime::monitor::READY;
use runtime::monitor::client::{Client, Session};
use runtime::monitor::frame::StreamFrame;
use runtime::monitor::protocol::{ExecExit, Exit};
use runtime::spec::{
    CgroupSpec, ContainerSpec, FenceSpec, IdRange, LogSpec, NamespaceMode, PidNamespaceMode, Rootfs,
    SandboxSpec,
};
use tempfile::TempDir;
use testkit::{TIMEOUT, wait_for, wait_until};

/// A pod with its monitor.
pub(crate) struct Pod {
    temp: TempDir,
    directory: PathBuf,
    pub(crate) spec: SandboxSpec,
    child: RefCell<Child>,
    parent_cgroup: PathBuf,
}

impl Pod {
    pub(crate) fn start(name: &str) -> Pod {
        Self::start_with(name, None)
    }

    /// Starts a fenced pod.
    pub(crate) fn start_fenced(name: &str, grace_ms: u64) -> Pod {
        Self::start_with(name, Some(FenceSpec { grace_ms }))
    }

    fn start_with(name: &str, fence: Option<FenceSpec>) -> Pod {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let top = PathBuf::from(format!("/bulkhead-test-{}-{number}", std::process::id()));
        let temp = tempfile::Builder::new()
            .prefix("bulkhead-monitor-")
            .tempdir()
            .unwrap();
        // The pod's users must traverse this directory to reach their root file systems.
        fs::set_permissions(temp.path(), fs::Permissions::from_mode(0o711)).unwrap();
        let root = temp.path().join("image");
        for directory in ["bin", "dev", "proc", "sys", "tmp", "etc"] {
            fs::create_dir_all(root.join(directory)).unwrap();
        }
        fs::copy("/usr/bin/busybox", root.join("bin/busybox")).expect("busybox-static is installed");
        for applet in [
            "sh", "sleep", "cat", "head", "tail", "echo", "stty", "tty", "true", "setsid",
        ] {
            std::os::unix::fs::symlink("busybox", root.join("bin").join(applet)).unwrap();
        }
        let directory = temp.path().join("monitor");
        fs::create_dir(&directory).unwrap();
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o700)).unwrap();
        let spec = SandboxSpec {
            id: format!("{name}-{number}"),
            hostname: Some(name.to_owned()),
            users: Some(IdRange {
                // Include the PID, because `tests/run` runs tests concurrently in separate processes.
                start: 3_000_000 + (std::process::id() % 10_000 + number) * 65_536,
                count: 65_536,
            }),
            network: NamespaceMode::Pod,
            ipc: NamespaceMode::Pod,
            pid: PidNamespaceMode::Container,
            cgroup: CgroupSpec {
                path: top.join("pod"),
                resources: Default::default(),
            },
            sysctls: Default::default(),
            fence,
        };
        fs::write(directory.join("sandbox.json"), serde_json::to_vec(&spec).unwrap()).unwrap();
        let mut child = Command::new(super::program::runtime_binary())
            .arg("monitor")
            .arg("--dir")
            .arg(&directory)
            .envs([runtime::monitor::ALLOCATOR_ENV])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut word = [0; READY.len()];
        let mut stdout = child.stdout.take().unwrap();
        stdout.read_exact(&mut word).unwrap_or_else(|_| {
            let log = fs::read_to_string(directory.join("monitor.log"));
            panic!("the monitor did not start: {}", log.unwrap_or_default())
        });
        Pod {
            temp,
            directory,
            spec,
            child: RefCell::new(child),
            parent_cgroup: top,
        }
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(self.directory()).unwrap()
    }

    pub(crate) fn raw_connection(&self) -> UnixStream {
        UnixStream::connect(self.directory().join("monitor.sock")).unwrap()
    }

    pub(crate) fn monitor_pid(&self) -> u32 {
        self.child.borrow().id()
    }

    pub(crate) fn monitor_log(&self) -> String {
        fs::read_to_string(self.directory().join("monitor.log")).unwrap_or_default()
    }

    /// A container that runs a shell script.
    pub(crate) fn container(&self, id: &str, script: &str) -> ContainerSpec {
        let base = self.temp.path().join("containers").join(id);
        for directory in ["upper", "work", "log"] {
            fs::create_dir_all(base.join(directory)).unwrap();
        }
        let users = self.spec.users.unwrap();
        std::os::unix::fs::chown(base.join("upper"), Some(users.start), Some(users.start)).unwrap();
        let mut config = runtime::defaults::spec();
        let mut process = config.process().clone().unwrap_or_default();
        process.set_args(Some(vec!["/bin/sh".into(), "-c".into(), script.into()]));
        process.set_cwd("/".into());
        config.set_process(Some(process));
        let mut linux = config.linux().clone().unwrap_or_default();
        linux.set_cgroups_path(Some(self.spec.cgroup.path.join(id)));
        config.set_linux(Some(linux));
        ContainerSpec {
            id: id.to_owned(),
            config,
            rootfs: Rootfs::Overlay {
                lowers: vec![self.temp.path().join("image")],
                upper: base.join("upper"),
                work: base.join("work"),
            },
            log: Some(LogSpec {
                path: self.log_path(id),
                bytes_max: 10 << 20,
                files_max: 5,
            }),
            stdin: false,
            stop_signal: None,
            default_seccomp: false,
        }
    }

    pub(crate) fn log_path(&self, id: &str) -> PathBuf {
        self.temp.path().join("containers").join(id).join("log/0.log")
    }

    #[track_caller]
    pub(crate) fn wait_log(&self, id: &str, text: &str) {
        wait_until(text, || {
            fs::read_to_string(self.log_path(id)).is_ok_and(|log| log.contains(text))
        });
    }

    #[track_caller]
    pub(crate) fn wait_exit(&self, id: &str) -> Exit {
        let mut client = self.client();
        let mut seen = None;
        wait_for(&format!("container {id} to exit"), TIMEOUT, || {
            let state = client.state(seen, Duration::from_secs(5)).unwrap();
            let container = state
                .containers
                .iter()
                .find(|container| container.id == id)
                .unwrap();
            seen = Some(state.revision);
            let exit = container.exit.clone()?;
            assert_eq!(container.pid, 0);
            Some(exit)
        })
    }

    fn cgroup(&self) -> Cgroup {
        Cgroup::open(&Layout::detect().unwrap(), &self.spec.cgroup.path).unwrap()
    }

    pub(crate) fn cgroup_exists(&self) -> bool {
        self.cgroup().exists()
    }

    /// Returns the names of the pod's child cgroups.
    pub(crate) fn cgroup_children(&self) -> Vec<String> {
        let mut names: Vec<String> = self
            .cgroup()
            .directories()
            .iter()
            .flat_map(|directory| fs::read_dir(directory).unwrap())
            .map(|entry| entry.unwrap())
            .filter(|entry| entry.file_type().unwrap().is_dir())
            .map(|entry| entry.file_name().into_string().unwrap())
            .collect();
        names.sort();
        names.dedup();
        names
    }

    /// Whether a process of this pod's users has `text` in its command line.
    pub(crate) fn has_process(&self, text: &str) -> bool {
        use std::os::unix::fs::MetadataExt;
        let users = self.spec.users.unwrap();
        let range = users.start..users.start + users.count;
        fs::read_dir("/proc").unwrap().flatten().any(|entry| {
            entry
                .metadata()
                .is_ok_and(|metadata| range.contains(&metadata.uid()))
                && fs::read(entry.path().join("cmdline"))
                    .is_ok_and(|line| String::from_utf8_lossy(&line).contains(text))
        })
    }

    fn monitor_field(&self, file: &str, name: &str) -> u64 {
        let text = fs::read_to_string(format!("/proc/{}/{file}", self.child.borrow().id())).unwrap();
        text.lines()
            .filter_map(|line| line.strip_prefix(name))
            .filter_map(|rest| {
                rest.trim_start_matches(':')
                    .split_whitespace()
                    .next()?
                    .parse::<u64>()
                    .ok()
            })
            .sum()
    }

    pub(crate) fn monitor_rss_kib(&self) -> u64 {
        self.monitor_field("status", "VmRSS")
    }

    /// Returns the monitor's private dirty memory, in KiB.
    pub(crate) fn monitor_private_kib(&self) -> u64 {
        self.monitor_field("smaps_rollup", "Private_Dirty")
    }

    pub(crate) fn kill_monitor(&self) {
        self.child.borrow_mut().kill().unwrap();
        self.child.borrow_mut().wait().unwrap();
    }

    pub(crate) fn monitor_exit(&self) -> Option<i32> {
        self.child.borrow_mut().wait().unwrap().code()
    }

    /// Shuts down normally and asserts that nothing remains.
    pub(crate) fn shutdown(self) {
        self.client().shutdown().unwrap();
        assert_eq!(self.monitor_exit(), Some(0), "{}", self.monitor_log());
        assert!(!self.cgroup_exists());
        assert!(!self.has_process(""));
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        if self
            .child
            .borrow_mut()
            .try_wait()
            .is_ok_and(|ended| ended.is_none())
        {
            self.kill_monitor();
        }
        if std::thread::panicking() {
            eprintln!("monitor's log:\n{}", self.monitor_log());
        }
        runtime::monitor::cleanup(&self.spec, self.directory()).unwrap();
        let top = Cgroup::open(&Layout::detect().unwrap(), &self.parent_cgroup).unwrap();
        top.remove(TIMEOUT).unwrap();
    }
}

pub(crate) fn set_args(spec: &mut ContainerSpec, args: &[&str]) {
    let mut process = spec.config.process().clone().unwrap();
    process.set_args(Some(args.iter().map(|arg| (*arg).to_owned()).collect()));
    spec.config.set_process(Some(process));
}

pub(crate) fn limit_memory(spec: &mut ContainerSpec, bytes: i64) {
    let mut linux = spec.config.linux().clone().unwrap();
    let mut resources = linux.resources().clone().unwrap_or_default();
    let mut memory = resources.memory().unwrap_or_default();
    memory.set_limit(Some(bytes));
    resources.set_memory(Some(memory));
    linux.set_resources(Some(resources));
    spec.config.set_linux(Some(linux));
}

/// Every frame up to the exit.
pub(crate) fn read_all_frames(session: &mut Session) -> Vec<StreamFrame> {
    let mut frames = Vec::new();
    loop {
        let frame = session.receive().unwrap();
        let last = matches!(frame, StreamFrame::Exit(_));
        frames.push(frame);
        if last {
            return frames;
        }
    }
}

pub(crate) fn exit_status(frames: &[StreamFrame]) -> ExecExit {
    match frames.last() {
        Some(StreamFrame::Exit(ended)) => ended.clone(),
        other => panic!("the last frame is {other:?}"),
    }
}

pub(crate) fn collect_stdout(frames: &[StreamFrame]) -> String {
    collect_text(frames, |frame| {
        if let StreamFrame::Stdout(bytes) = frame {
            bytes
        } else {
            &[]
        }
    })
}

pub(crate) fn collect_stderr(frames: &[StreamFrame]) -> String {
    collect_text(frames, |frame| {
        if let StreamFrame::Stderr(bytes) = frame {
            bytes
        } else {
            &[]
        }
    })
}

fn collect_text(frames: &[StreamFrame], bytes: impl Fn(&StreamFrame) -> &[u8]) -> String {
    String::from_utf8(frames.iter().flat_map(|frame| bytes(frame).to_vec()).collect()).unwrap()
}
