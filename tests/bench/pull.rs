//! An image pull against containerd's and Podman's, in turns, from one registry on this machine.
//!
//! Bulkhead's time is that of `ctl apply --wait`, so it includes the pod's start. The peers only pull and unpack. Every round starts with
//! empty stores and a synced disk. The second series runs beside a program that writes to the same file system.

use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tests::cluster::run;
use tests::registry::{self, Layout, Registry, run_successfully};
use tests::{Cluster, ImageRoot, SetOnDrop, can_run, wait_for};

const ROUNDS: usize = 5;
/// The highest allowed ratio to the faster peer.
const BUDGET: f64 = 0.5;
/// One layer each: real programs, libraries and small text files from the packages that `tests/run` installs.
const LAYERS: [&str; 5] = [
    "usr/lib/gcc",
    "usr/include",
    "usr/share/perl",
    "usr/lib/postgresql",
    "usr/share/man",
];
/// The size of the file that a concurrent writer (the "neighbour") keeps rewriting during the second series.
const NEIGHBOUR_MIB: usize = 512;

/// A containerd with directories of its own, stopped on drop.
struct Containerd(Child, String);

impl Containerd {
    fn start(directory: &Path) -> Self {
        let at = |name: &str| directory.join(name).display().to_string();
        let config = format!(
            "version = 2\nroot = {:?}\nstate = {:?}\ndisabled_plugins = [\"io.containerd.grpc.v1.cri\", \"io.containerd.internal.v1.opt\"]\n\
             [grpc]\naddress = {:?}\n",
            at("root"),
            at("state"),
            at("socket"),
        );
        std::fs::write(at("config.toml"), config).expect("containerd's configuration");
        let mut command = Command::new("containerd");
        command
            .args(["--config", &at("config.toml")])
            .stderr(Stdio::null());
        let containerd = Self(command.spawn().expect("containerd"), at("socket"));
        wait_for("containerd to listen", Duration::from_secs(30), || {
            (run(containerd.ctr().arg("version")).code == 0).then_some(())
        });
        containerd
    }

    fn ctr(&self) -> Command {
        let mut command = Command::new("ctr");
        command.args(["--address", &self.1]).env("NO_PROXY", "*");
        command
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait().map(drop)) {
            eprintln!("containerd: {error}");
        }
    }
}

fn podman(directory: &Path) -> Command {
    let mut command = Command::new("podman");
    command.arg("--root").arg(directory.join("podman"));
    command.arg("--runroot").arg(directory.join("podman-run"));
    command.args([
        "--storage-driver=overlay",
        "--storage-opt=overlay.skip_mount_home=true",
    ]);
    command
        .args(["--cgroup-manager=cgroupfs", "--events-backend=none"])
        .env("NO_PROXY", "*");
    command
}

/// Times a command on a synced disk; with `neighbour`, while that file is being rewritten.
fn time_command(command: &mut Command, neighbour: Option<&Path>) -> f64 {
    nix::unistd::sync();
    let write = |path: &Path| {
        let mut dd = Command::new("dd");
        dd.args([
            "if=/dev/zero",
            "bs=1M",
            "conv=notrunc",
            &format!("count={NEIGHBOUR_MIB}"),
        ]);
        run_successfully(dd.arg(format!("of={}", path.display())));
    };
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(&stop);
        if let Some(path) = neighbour {
            write(path);
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    write(path);
                }
            });
        }
        let started = Instant::now();
        run_successfully(command);
        started.elapsed().as_secs_f64()
    })
}

fn report(name: &str, mut times: Vec<f64>) -> f64 {
    times.sort_by(f64::total_cmp);
    let median = times[times.len() / 2];
    println!(
        "  {name:11} median {median:.2} s, {:.2} to {:.2}",
        times[0],
        times[times.len() - 1]
    );
    median
}

fn main() -> ExitCode {
    if !can_run(
        "pull",
        &[&registry::PROGRAMS[..], &["containerd", "ctr", "podman"]].concat(),
    ) {
        return ExitCode::SUCCESS;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let (layout, registry) = (Layout::new(&cluster, "layout"), Registry::on_host(&cluster));
    layout.add_layer(ImageRoot::new(&cluster, "base").path(), &["."]);
    for directory in LAYERS
        .into_iter()
        .filter(|path| Path::new("/").join(path).is_dir())
    {
        let parents: Vec<&str> = directory
            .match_indices('/')
            .map(|(at, _)| &directory[..at])
            .collect();
        layout.add_layer(
            Path::new("/"),
            &[&["--no-recursion"], &parents[..], &["--recursion", directory]].concat(),
        );
    }
    registry.push(&layout, &[], "bench:1");
    registry.configure_as_endpoint(&cluster, "node-1", &registry.host);
    println!(
        "compressed image: {}",
        run_successfully(Command::new("du").args(["-sh", "."]).current_dir(&layout.0))
    );
    let image = format!("{}/bench:1", registry.host);
    let pod = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: bench}}, spec: {{terminationGracePeriodSeconds: 0, \
         containers: [{{name: main, image: '{image}', command: [sleep, '3600']}}]}}}}"
    );
    let pod = cluster.write_file("pod.yaml", &pod).display().to_string();
    // The peers' stores must be on the same file system as the agent's store.
    let peers = tempfile::tempdir_in("/var/lib").expect("a directory for the peers");
    let containerd = Containerd::start(peers.path());
    let neighbour = peers.path().join("neighbour");
    let mut result = ExitCode::SUCCESS;
    for (series, neighbour) in [
        ("idle disk", None),
        ("beside a writer", Some(neighbour.as_path())),
    ] {
        let mut times: [Vec<f64>; 3] = Default::default();
        for _ in 0..ROUNDS {
            times[0].push(time_command(
                &mut cluster.command(&["apply", "--wait", "-f", &pod]),
                neighbour,
            ));
            cluster.ctl_ok(&["delete", "pod/bench"]);
            registry::clear_image_store(&cluster, "node-1");
            times[1].push(time_command(
                containerd.ctr().args(["images", "pull", "--plain-http", &image]),
                neighbour,
            ));
            run_successfully(containerd.ctr().args(["images", "rm", "--sync", &image]));
            times[2].push(time_command(
                podman(peers.path()).args(["pull", "-q", "--tls-verify=false", &image]),
                neighbour,
            ));
            run_successfully(podman(peers.path()).args(["rmi", &image]));
        }
        println!("{series}");
        let [own, containerd, podman] = times;
        let ratio = report("Bulkhead", own) / report("containerd", containerd).min(report("Podman", podman));
        println!("  ratio to the faster peer {ratio:.2} (budget {BUDGET})");
        if ratio > BUDGET {
            result = ExitCode::FAILURE;
        }
    }
    result
}
