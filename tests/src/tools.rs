//! Kubernetes' own programs, unchanged: kubectl and helm.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::run;
use crate::{Cluster, Output, machine};

/// A call that waits for something that never comes is a failure with its logs.
const PATIENCE: Duration = Duration::from_secs(90);

/// A kubectl and the helm of its time; `tests/clients/kubectl` knows where each is from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    /// 1.24 with helm 3.9: SPDY, discovery in its first form, OpenAPI 2.
    Old = 24,
    /// 1.30 with helm 3.17: commands by WebSocket and ports by SPDY; helm sends protobuf.
    Middle = 30,
    /// 1.37 with helm 4: WebSocket, protobuf, watches that begin with what there is; helm applies at the server.
    New = 37,
}

impl Release {
    /// Whether its programs are there, or could be fetched. Where not, `test` says why and counts as skipped.
    pub fn is_fetched(self, test: &str) -> bool {
        let minor = (self as u8).to_string();
        let mut script = Command::new(machine::root().join("tests/clients/kubectl"));
        let what = format!("kubectl 1.{minor}");
        fetches(test, &what, script.arg(self.programs()).arg(minor))
    }

    /// The directory of `kubectl` and `helm`.
    pub fn programs(self) -> PathBuf {
        machine::root().join(format!("target/kubectl/{}", self as u8))
    }
}

/// Whether a script has got what `test` needs. Where not, says why and counts as skipped.
pub fn fetches(test: &str, what: &str, script: &mut Command) -> bool {
    let fetched = run(script);
    let last = fetched.stderr.lines().last().unwrap_or_default();
    fetched.code == 0 || machine::skip(test, &format!("{what} can't be fetched: {last}"))
}

/// Writes the administrator's kubeconfig among the files of the test, and returns its path.
pub fn kubeconfig(cluster: &Cluster) -> PathBuf {
    cluster.manifest("kubeconfig", &cluster.ok(&["config", "kubeconfig"]))
}

/// kubectl and helm, with a configuration for a cluster. Their words are parted by spaces, but between single quotes.
pub struct Tools {
    /// Which they are.
    pub release: Release,
    directory: PathBuf,
    config: PathBuf,
}

impl Tools {
    /// Of a release that is fetched.
    pub fn of(cluster: &Cluster, release: Release) -> Self {
        Self {
            release,
            directory: cluster.directory().to_owned(),
            config: kubeconfig(cluster),
        }
    }

    /// Where they run.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Puts a file there.
    pub fn write(&self, name: &str, text: &str) {
        std::fs::write(self.directory.join(name), text).expect("a file");
    }

    /// `kubectl` or `helm`, ended when it takes too long.
    pub fn command(&self, program: &str, words: &str) -> Command {
        let mut command = Command::new("timeout");
        command.arg(PATIENCE.as_secs().to_string());
        command.arg(self.release.programs().join(program));
        self.configured(command, words)
    }

    fn configured(&self, mut command: Command, words: &str) -> Command {
        command
            .args(parted(words))
            .env("KUBECONFIG", &self.config)
            .env("HOME", &self.directory)
            .current_dir(&self.directory)
            .stdin(Stdio::null());
        command
    }

    /// Runs kubectl to its end.
    pub fn run(&self, words: &str) -> Output {
        run(&mut self.command("kubectl", words))
    }

    /// The answer of kubectl, which must succeed.
    #[track_caller]
    pub fn kubectl(&self, words: &str) -> String {
        succeeded(&mut self.command("kubectl", words))
    }

    /// Likewise of helm.
    #[track_caller]
    pub fn helm(&self, words: &str) -> String {
        succeeded(&mut self.command("helm", words))
    }

    /// Likewise of kubectl that is told this.
    #[track_caller]
    pub fn told(&self, words: &str, input: &str) -> String {
        self.write("input", input);
        let input = File::open(self.directory.join("input")).expect("a file");
        succeeded(self.command("kubectl", words).stdin(input))
    }

    /// The answer of kubectl has this in it.
    #[track_caller]
    pub fn says(&self, words: &str, wanted: &str) {
        let said = self.kubectl(words);
        assert!(said.contains(wanted), "kubectl {words}: no `{wanted}` in\n{said}");
    }

    /// kubectl fails, and has this among its reasons.
    #[track_caller]
    pub fn refuses(&self, words: &str, wanted: &str) {
        let output = self.run(words);
        assert!(
            output.code != 0 && output.stderr.contains(wanted),
            "kubectl {words}: no `{wanted}` in {output:?}"
        );
    }

    /// `kubectl get`, as JSON.
    #[track_caller]
    pub fn get(&self, what: &str) -> Value {
        serde_json::from_str(&self.kubectl(&format!("get {what} -o json"))).expect("JSON")
    }

    /// kubectl, left running; its errors are among its lines.
    pub fn follow(&self, words: &str) -> Following {
        // Without anything around it, which would be ended in its place.
        let mut command = self.configured(Command::new(self.release.programs().join("kubectl")), words);
        let (said, says) = std::io::pipe().expect("a pipe");
        command
            .stdout(says.try_clone().expect("a descriptor"))
            .stderr(says);
        let (child, said) = (command.spawn().expect("kubectl"), BufReader::new(said));
        let (sender, lines) = channel();
        // It ends with the program's output, or when nobody listens any more.
        std::thread::spawn(move || said.lines().try_for_each(|line| sender.send(line)).is_ok());
        Following { child, lines }
    }
}

/// A program that goes on until this is dropped.
pub struct Following {
    child: Child,
    lines: Receiver<std::io::Result<String>>,
}

impl Following {
    /// Its next line that has this in it.
    #[track_caller]
    pub fn until(&self, wanted: &str) -> String {
        let (end, mut others) = (Instant::now() + PATIENCE, Vec::new());
        loop {
            match self
                .lines
                .recv_timeout(end.saturating_duration_since(Instant::now()))
            {
                Ok(Ok(line)) if line.contains(wanted) => return line,
                Ok(line) => others.push(line.expect("text")),
                Err(cause) => panic!("no line with `{wanted}` ({cause}) behind {others:#?}"),
            }
        }
    }
}

impl Drop for Following {
    fn drop(&mut self) {
        if let Err(cause) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("failed to end kubectl: {cause}");
        }
    }
}

/// The answer of a program that must succeed.
#[track_caller]
pub fn succeeded(command: &mut Command) -> String {
    let output = run(command);
    let words: Vec<_> = command.get_args().collect();
    assert_eq!(output.code, 0, "{words:?}\n{}{}", output.stdout, output.stderr);
    output.stdout
}

fn parted(words: &str) -> Vec<&str> {
    let parts = words.split('\'').enumerate();
    let parts = parts.flat_map(|(place, part)| match place % 2 {
        0 => part.split_whitespace().collect(),
        _ => vec![part],
    });
    parts.collect()
}
