//! Shared fixtures for engine tests: a busybox root file system, a daemon in its own namespaces, and a parent cgroup for its
//! containers. No engine resource outlives a test: when PID 1 of the daemon's namespace exits, the kernel kills the shims and
//! containers, and their mounts disappear with them.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use runtime::cgroup::{Cgroup, Layout};
use tempfile::TempDir;
use testkit::{TIMEOUT, wait_for, wait_until};

pub(crate) mod grpc;

pub(crate) use super::program::runtime_binary;

/// A script that runs until SIGTERM and then exits with 5.
pub(crate) const SERVICE_SCRIPT: &str = "echo started; trap 'exit 5' TERM; while :; do sleep 0.1; done";

/// A command that allocates memory until it is OOM-killed. containerd receives OOM and exit events separately, and reports the
/// OOM only if it arrives before the cgroup is removed. To see the event, run this next to an init process that survives.
pub(crate) const OOM_SCRIPT: &str = "dd if=/dev/zero of=/dev/null bs=512M count=1";

/// Programs that cannot be executed, and the error texts that engines match.
pub(crate) const UNEXECUTABLE_PROGRAMS: [(&str, &str); 4] = [
    ("/no/such", "no such file or directory"),
    ("nosuch", "executable file not found in $PATH"),
    ("/etc", "permission denied"),
    ("/etc/passwd", "permission denied"),
];

/// Whether the programs are installed. If not, reports the test as skipped, also to `tests/run`.
pub(crate) fn are_installed(test: &str, programs: &[&str]) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let here = |program: &&&str| std::env::split_paths(&path).any(|one| one.join(program).is_file());
    let Some(missing) = programs.iter().find(|program| !here(program)) else {
        return true;
    };
    testkit::skip(test, &format!("{missing} is not installed"));
    false
}

/// Creates a directory below /var/tmp. Not every tmpfs can hold an overlay's upper layer, and socket paths must be short.
pub(crate) fn temp_directory() -> TempDir {
    let mut builder = tempfile::Builder::new();
    builder.prefix("bh-engine-").tempdir_in("/var/tmp").unwrap()
}

/// Returns a test's cgroup path.
pub(crate) fn cgroup_path(test: &str) -> PathBuf {
    PathBuf::from(format!("/bulkhead-test-{}-{test}", std::process::id()))
}

/// Removes a test's cgroup. podman also creates plain directories for conmon where a v1 hierarchy is not mounted.
pub(crate) fn remove_cgroup(cgroup: &Path) -> io::Result<()> {
    let groups = || Cgroup::open(&Layout::detect()?, cgroup)?.remove(TIMEOUT);
    groups().map_err(io::Error::other)?;
    let relative = cgroup.strip_prefix("/").map_err(io::Error::other)?;
    for place in fs::read_dir("/sys/fs/cgroup")? {
        let left = place?.path().join(relative);
        if left.is_dir() {
            fs::remove_dir_all(left)?;
        }
    }
    Ok(())
}

/// Repeats a call until its output contains `words`, because the expected state may not be reached yet.
#[track_caller]
pub(crate) fn wait_for_output(words: &str, mut call: impl FnMut() -> Output) -> Output {
    wait_for(words, TIMEOUT, || {
        let output = call();
        let has_words = String::from_utf8_lossy(&output.stdout).contains(words);
        has_words.then_some(output)
    })
}

/// Builds a root file system archive with busybox, its symlinks and a user.
pub(crate) fn build_rootfs_archive(directory: &Path) -> PathBuf {
    let root = directory.join("image");
    for directory in ["bin", "etc", "tmp"] {
        fs::create_dir_all(root.join(directory)).unwrap();
    }
    fs::copy("/usr/bin/busybox", root.join("bin/busybox")).expect("busybox-static is installed");
    let applets = "sh sleep echo cat id grep touch ls true dd hostname";
    for applet in applets.split_whitespace() {
        std::os::unix::fs::symlink("busybox", root.join("bin").join(applet)).unwrap();
    }
    let users = "root:x:0:0:root:/:/bin/sh\nuser:x:1000:1000::/:/bin/sh\n";
    fs::write(root.join("etc/passwd"), users).unwrap();
    fs::write(root.join("etc/group"), "root:x:0:\nuser:x:1000:\n").unwrap();
    create_tar(&root, &[Path::new(".")], directory.join("image.tar"))
}

pub(crate) fn create_tar(from: &Path, files: &[&Path], archive: PathBuf) -> PathBuf {
    let mut tar = Command::new("tar");
    tar.arg("-C").arg(from).arg("-cf").arg(&archive).args(files);
    assert!(tar.status().unwrap().success());
    archive
}

/// Exit code and all output.
pub(crate) fn exit_code_and_output(output: Output) -> (i32, String) {
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&output.stderr));
    (output.status.code().unwrap_or(-1), text)
}

/// The mask of effective capabilities in a line of /proc/self/status.
#[track_caller]
pub(crate) fn parse_capability_mask(line: &str) -> u64 {
    let word = line.split_whitespace().last().unwrap_or_default();
    u64::from_str_radix(word, 16).unwrap_or_else(|_| panic!("no mask in {line:?}"))
}

/// A daemon in mount and PID namespaces of its own, with its own /run.
pub(crate) struct Daemon {
    pub(crate) temp: TempDir,
    pub(crate) cgroup_path: PathBuf,
    unshare: Child,
}

impl Daemon {
    /// Runs the script in the daemon's directory. The script must not `exec`, because the shell is PID 1 of the namespace and
    /// reaps the shims' orphans.
    pub(crate) fn new(test: &str, temp: TempDir, script: &str) -> Daemon {
        let log = fs::File::create(temp.path().join("log")).unwrap();
        let whole = format!("mount -t tmpfs tmpfs /run && : >entered && {script} & wait $!");
        let mut command = Command::new("setpriv");
        command
            // unshare dies with the test, and its descendants die with it.
            .args(["--pdeathsig", "KILL", "unshare", "--mount", "--pid", "--fork"])
            .args(["--kill-child", "--mount-proc", "sh", "-c", &whole])
            .current_dir(temp.path())
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        let daemon = Daemon {
            cgroup_path: cgroup_path(test),
            unshare: command.spawn().unwrap(),
            temp,
        };
        // Newer kernels (seen on 7.3) let a client join the namespace before the shell. The client would become PID 1, and its
        // exit would kill the daemon.
        wait_until("the daemon's namespaces", || daemon.path("entered").exists());
        daemon
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap()
    }

    /// Returns the path through which the test reaches a file in the daemon's mount namespace.
    pub(crate) fn path_in_namespace(&self, path: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{path}", self.unshare.id()))
    }

    /// A client, in the namespaces of the daemon.
    pub(crate) fn client(&self, program: &str) -> Command {
        let namespaces = PathBuf::from(format!("/proc/{}/ns", self.unshare.id()));
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--mount={}", namespaces.join("mnt").display()))
            .arg(format!("--pid={}", namespaces.join("pid_for_children").display()))
            .arg(program)
            .current_dir(self.temp.path())
            .env("HOME", self.temp.path())
            .stdin(Stdio::null());
        command
    }

    /// Waits until this call to the daemon succeeds.
    pub(crate) fn wait_ready(&self, mut call: impl FnMut() -> Output) {
        wait_until("the daemon to respond", || {
            let output = call();
            if !output.status.success() {
                eprintln!("the daemon is not ready: {output:?}");
            }
            output.status.success()
        });
    }

    fn kill(&mut self) -> io::Result<()> {
        let unshare = self.unshare.id();
        let children = fs::read_to_string(format!("/proc/{unshare}/task/{unshare}/children"))?;
        for pid in children.split_whitespace().filter_map(|pid| pid.parse().ok()) {
            sys::process::kill(pid, nix::libc::SIGKILL)?;
        }
        // PID 1 is reaped only after all other processes of the namespace.
        self.unshare.wait().map(drop)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let failed = std::thread::panicking();
        if failed {
            eprintln!("the daemon's log, without info lines:");
            let log = self.log();
            let rest = log.lines().filter(|line| !line.contains("level=info"));
            rest.for_each(|line| eprintln!("{line}"));
        }
        let ended = self.kill();
        let gone = remove_cgroup(&self.cgroup_path);
        if !failed {
            ended.unwrap();
            gone.unwrap();
        }
    }
}
