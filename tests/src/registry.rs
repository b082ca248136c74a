//! A real registry server (`docker-registry`), and images in OCI layouts to push to it.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::cluster::run;
use crate::{Cluster, leaks, wait_for};

/// The programs that this module runs.
pub const PROGRAMS: [&str; 5] = ["ip", "nft", "docker-registry", "skopeo", "umoci"];
/// The address at which nodes reach the test's own network namespace.
const GATEWAY: &str = "10.89.0.1";

/// Runs a program that must succeed, and returns its output.
#[track_caller]
pub fn run_successfully(command: &mut Command) -> String {
    let output = run(command);
    assert_eq!(output.code, 0, "{command:?}: {}", output.stderr);
    output.stdout.trim().to_owned()
}

/// The directory of a node's registry settings, which this call creates.
pub fn settings_directory(cluster: &Cluster, node: &str) -> PathBuf {
    let [_, data, _] = leaks::directories(&cluster.name);
    let directory = Path::new(&data).join(node).join("config/registries");
    std::fs::create_dir_all(&directory).expect("the registry settings directory");
    directory
}

/// Empties a node's image store and restarts its agent. The node must have no pods.
pub fn clear_image_store(cluster: &Cluster, node: &str) {
    let [_, data, _] = leaks::directories(&cluster.name);
    cluster.stop(node);
    // At its start, the agent deletes the layers that no image refers to.
    std::fs::remove_file(Path::new(&data).join(node).join("data/images.json")).expect("the image index");
    cluster.bring_up();
    // The node's status may be that of the stopped agent, so wait for a call that the new one answers.
    wait_for("the agent's session", Duration::from_secs(30), || {
        (cluster.ctl(&["image", "ls", "--node", node]).code == 0).then_some(())
    });
}

/// An OCI layout with one image, tagged `1` and built by umoci.
pub struct Layout(pub PathBuf);

impl Layout {
    /// Creates an image without layers among the test's files.
    pub fn new(cluster: &Cluster, name: &str) -> Self {
        let layout = Self(cluster.directory().join(name));
        run_successfully(Command::new("umoci").args(["init", "--layout"]).arg(&layout.0));
        run_successfully(&mut layout.umoci(&["new"]));
        layout
    }

    /// A umoci command on the image.
    pub fn umoci(&self, verb: &[&str]) -> Command {
        let mut command = Command::new("umoci");
        command
            .args(verb)
            .arg("--image")
            .arg(format!("{}:1", self.0.display()));
        command
    }

    /// Adds the archive that GNU tar creates with these arguments as a layer.
    pub fn add_layer(&self, directory: &Path, arguments: &[&str]) {
        let archive = self.0.with_extension("tar");
        let mut tar = Command::new("tar");
        run_successfully(
            tar.arg("-cf")
                .arg(&archive)
                .arg("-C")
                .arg(directory)
                .args(arguments),
        );
        run_successfully(self.umoci(&["raw", "add-layer"]).arg(&archive));
    }

    /// Adds the 1,024 zero bytes that builders write for a step without changes.
    pub fn add_empty_layer(&self) {
        self.add_layer(&self.0, &["--blocking-factor=2", "--files-from=/dev/null"]);
    }
}

/// A registry server, stopped on drop.
pub struct Registry {
    /// `ADDRESS:PORT`.
    pub host: String,
    child: Child,
    netns: PathBuf,
}

impl Registry {
    /// Starts a server on the loopback of node-1. `http` and `auth` are further lines of its configuration.
    pub fn on_node(cluster: &Cluster, port: u16, http: &str, auth: &str) -> Self {
        let netns = PathBuf::from(format!("/run/bulkhead/{}/netns/node-1", cluster.name));
        Self::start(
            cluster,
            netns,
            format!("127.0.0.1:{port}"),
            &format!("{http}{auth}"),
        )
    }

    /// Starts a plain HTTP server in the test's network namespace, where all nodes reach it.
    pub fn on_host(cluster: &Cluster) -> Self {
        let netns = PathBuf::from("/proc/thread-self/ns/net");
        Self::start(cluster, netns, format!("{GATEWAY}:5000"), "")
    }

    fn start(cluster: &Cluster, netns: PathBuf, host: String, settings: &str) -> Self {
        let directory = cluster.directory().join(format!("registry-{host}"));
        std::fs::create_dir(&directory).expect("the registry's directory");
        let config = directory.join("config.yml");
        let lines = format!(
            "version: 0.1\nlog: {{level: error}}\nstorage:\n  filesystem: {{rootdirectory: '{}'}}\nhttp:\n  addr: {host}\n{settings}",
            directory.join("storage").display()
        );
        std::fs::write(&config, lines).expect("the registry's configuration");
        let child = command_in_netns(&netns, "docker-registry")
            .arg("serve")
            .arg(&config)
            .stdout(Stdio::null())
            .spawn()
            .expect("docker-registry");
        let registry = Self { host, child, netns };
        wait_for("the registry to listen", Duration::from_secs(20), || {
            let url = format!("http://{}/", registry.host);
            let code =
                run(command_in_netns(&registry.netns, "curl").args(["-s", "--noproxy", "*", &url])).code;
            // curl exits with 52 (empty reply) if a TLS server closes the plain HTTP connection.
            (code == 0 || code == 52).then_some(())
        });
        registry
    }

    /// A skopeo command in the server's network namespace.
    pub fn skopeo(&self) -> Command {
        command_in_netns(&self.netns, "skopeo")
    }

    /// Pushes an image as `REPOSITORY:TAG`, with further flags of `skopeo copy`.
    pub fn push(&self, layout: &Layout, flags: &[&str], name: &str) {
        let mut command = self.skopeo();
        command.args(["--insecure-policy", "copy", "--quiet", "--dest-tls-verify=false"]);
        command.args(flags).arg(format!("oci:{}:1", layout.0.display()));
        run_successfully(command.arg(format!("docker://{}/{name}", self.host)));
    }

    /// Makes this registry a node's plain HTTP endpoint for `registry`.
    pub fn configure_as_endpoint(&self, cluster: &Cluster, node: &str, registry: &str) {
        let path = settings_directory(cluster, node).join("registries.yaml");
        let settings = format!(
            "mirrors:\n  \"{registry}\":\n    endpoint: [\"http://{}\"]\n",
            self.host
        );
        std::fs::write(&path, settings).expect("registries.yaml");
        run_successfully(Command::new("sync").arg("--file-system").arg(path));
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait().map(drop)) {
            eprintln!("docker-registry: {error}");
        }
    }
}

fn command_in_netns(netns: &Path, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net={}", netns.display()))
        .arg("--")
        .arg(program);
    command.env("NO_PROXY", "*").env("no_proxy", "*");
    command
}
