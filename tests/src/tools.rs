//! Runs the real kubectl and helm.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::run;
use crate::{Cluster, Output, machine, patient};

/// The time limit of one call. It turns a hang into a failure with logs.
const TIMEOUT: Duration = Duration::from_secs(90);

/// A kubectl version and the helm version of the same period. `tests/clients/kubectl` has their download locations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    /// 1.24 with helm 3.9: SPDY, legacy discovery, OpenAPI 2.
    Old = 24,
    /// 1.30 with helm 3.17: exec over WebSocket and port forwarding over SPDY; helm sends protobuf.
    Middle = 30,
    /// 1.37 with helm 4: WebSocket, protobuf, watches with initial events; helm uses server-side apply.
    New = 37,
}

impl Release {
    /// Downloads the programs if necessary, and returns whether they are available. If not, `test` is recorded as skipped.
    pub fn ensure_downloaded(self, test: &str) -> bool {
        let minor = (self as u8).to_string();
        let mut script = Command::new(machine::root().join("tests/clients/kubectl"));
        let what = format!("kubectl 1.{minor}");
        download_or_skip(test, &what, script.arg(self.programs()).arg(minor))
    }

    /// Returns the directory of `kubectl` and `helm`.
    pub fn programs(self) -> PathBuf {
        download_directory(&format!("kubectl-1.{}", self as u8))
    }
}

/// Returns a directory in the cache of downloads. It is outside the clone, so that a fresh clone downloads nothing again.
pub fn download_directory(name: &str) -> PathBuf {
    let cache = std::env::var_os("BULKHEAD_CACHE").unwrap_or_else(|| "/var/cache/bulkhead-tests".into());
    PathBuf::from(cache).join(name)
}

/// Installs packages from conda-forge in [`download_directory`] if necessary, and returns whether they are available. If not, `test` is recorded
/// as skipped. Call it before the cluster starts: its network namespace has no route to a registry.
pub fn install_conda_packages(test: &str, name: &str, packages: &[&str]) -> bool {
    let mut script = Command::new(machine::root().join("tests/clients/conda"));
    download_or_skip(test, name, script.arg(download_directory(name)).args(packages))
}

/// Runs a download script, and returns whether it succeeded. If not, `test` is recorded as skipped.
pub fn download_or_skip(test: &str, what: &str, script: &mut Command) -> bool {
    let fetched = run(script);
    let last = fetched.stderr.lines().last().unwrap_or_default();
    fetched.code == 0 || machine::skip(test, &format!("{what} can't be fetched: {last}"))
}

/// Writes the administrator's kubeconfig to the test's directory, and returns its path.
pub fn kubeconfig(cluster: &Cluster) -> PathBuf {
    cluster.write_file("kubeconfig", &cluster.ctl_ok(&["config", "kubeconfig"]))
}

/// kubectl and helm with a cluster's kubeconfig. Arguments are split at spaces, except inside single quotes.
pub struct Tools {
    /// The version of kubectl and helm.
    pub release: Release,
    directory: PathBuf,
    config: PathBuf,
}

impl Tools {
    /// The release must have been downloaded.
    pub fn new(cluster: &Cluster, release: Release) -> Self {
        Self {
            release,
            directory: cluster.directory().to_owned(),
            config: kubeconfig(cluster),
        }
    }

    /// Returns the working directory of kubectl and helm.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Writes a file to the working directory.
    pub fn write(&self, name: &str, text: &str) {
        std::fs::write(self.directory.join(name), text).expect("a file");
    }

    /// Returns a command for `kubectl` or `helm`, with a time limit.
    pub fn command(&self, program: &str, args: &str) -> Command {
        let mut command = Command::new("timeout");
        command.arg(patient(TIMEOUT).as_secs().to_string());
        command.arg(self.release.programs().join(program));
        self.configure(command, args)
    }

    fn configure(&self, mut command: Command, args: &str) -> Command {
        command
            .args(split_arguments(args))
            .env("KUBECONFIG", &self.config)
            .env("HOME", &self.directory)
            .current_dir(&self.directory)
            .stdin(Stdio::null());
        command
    }

    /// Runs kubectl to completion.
    pub fn run(&self, args: &str) -> Output {
        run(&mut self.command("kubectl", args))
    }

    /// Runs kubectl, which must succeed, and returns its output.
    #[track_caller]
    pub fn kubectl(&self, args: &str) -> String {
        run_checked(&mut self.command("kubectl", args))
    }

    /// Runs helm, which must succeed, and returns its output.
    #[track_caller]
    pub fn helm(&self, args: &str) -> String {
        run_checked(&mut self.command("helm", args))
    }

    /// As [`Tools::kubectl`], with `input` on standard input.
    #[track_caller]
    pub fn kubectl_with_input(&self, args: &str, input: &str) -> String {
        self.write("input", input);
        let input = File::open(self.directory.join("input")).expect("a file");
        run_checked(self.command("kubectl", args).stdin(input))
    }

    /// Asserts that kubectl's output contains `wanted`.
    #[track_caller]
    pub fn assert_prints(&self, args: &str, wanted: &str) {
        let stdout = self.kubectl(args);
        assert!(
            stdout.contains(wanted),
            "kubectl {args}: no `{wanted}` in\n{stdout}"
        );
    }

    /// Asserts that kubectl fails and that its error output contains `wanted`.
    #[track_caller]
    pub fn assert_fails(&self, args: &str, wanted: &str) {
        let output = self.run(args);
        assert!(
            output.code != 0 && output.stderr.contains(wanted),
            "kubectl {args}: no `{wanted}` in {output:?}"
        );
    }

    /// Returns the output of `kubectl get` as JSON.
    #[track_caller]
    pub fn get(&self, what: &str) -> Value {
        serde_json::from_str(&self.kubectl(&format!("get {what} -o json"))).expect("JSON")
    }

    /// Starts kubectl in the background. Its standard error is merged into its output.
    pub fn spawn(&self, args: &str) -> BackgroundProcess {
        // No `timeout` wrapper: a kill would terminate the wrapper instead of kubectl.
        let mut command = self.configure(Command::new(self.release.programs().join("kubectl")), args);
        let (stdout, says) = std::io::pipe().expect("a pipe");
        command
            .stdout(says.try_clone().expect("a descriptor"))
            .stderr(says);
        let (child, stdout) = (command.spawn().expect("kubectl"), BufReader::new(stdout));
        let (sender, lines) = channel();
        // The thread exits at the end of the output, or when the receiver is dropped.
        std::thread::spawn(move || stdout.lines().try_for_each(|line| sender.send(line)).is_ok());
        BackgroundProcess { child, lines }
    }
}

/// A program that runs until this value is dropped.
pub struct BackgroundProcess {
    child: Child,
    lines: Receiver<std::io::Result<String>>,
}

impl BackgroundProcess {
    /// Returns the next line that contains `wanted`.
    #[track_caller]
    pub fn wait_for_line(&self, wanted: &str) -> String {
        let (end, mut others) = (Instant::now() + patient(TIMEOUT), Vec::new());
        loop {
            match self
                .lines
                .recv_timeout(end.saturating_duration_since(Instant::now()))
            {
                Ok(Ok(line)) if line.contains(wanted) => return line,
                Ok(line) => others.push(line.expect("text")),
                Err(cause) => panic!("no line with `{wanted}` ({cause}) after {others:#?}"),
            }
        }
    }
}

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        if let Err(cause) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("cannot terminate kubectl: {cause}");
        }
    }
}

/// Runs a program, which must succeed, and returns its output.
#[track_caller]
pub fn run_checked(command: &mut Command) -> String {
    let output = run(command);
    let args: Vec<_> = command.get_args().collect();
    assert_eq!(output.code, 0, "{args:?}\n{}{}", output.stdout, output.stderr);
    output.stdout
}

fn split_arguments(args: &str) -> Vec<&str> {
    let parts = args.split('\'').enumerate();
    let parts = parts.flat_map(|(place, part)| match place % 2 {
        0 => part.split_whitespace().collect(),
        _ => vec![part],
    });
    parts.collect()
}
