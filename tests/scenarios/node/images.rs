//! Pulls images from a real registry server, and imports archives that other tools created.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tests::cluster::string_at;
use tests::registry::{self, Layout, Registry, run_successfully as run};
use tests::{Cluster, ImageRoot, PowerCut, SmallDisk, can_run, patient, wait_for};

const TOOLS: &[&str] = &[
    "ip",
    "nft",
    "docker-registry",
    "skopeo",
    "umoci",
    "openssl",
    "perl",
];

/// Builds the examples' image with umoci.
pub(crate) fn hello_layout(cluster: &Cluster) -> Layout {
    let (tree, layout) = (cluster.directory().join("tree"), Layout::new(cluster, "layout"));
    run(Command::new(tests::machine::root().join("deploy/hello-image")).arg(&tree));
    run(layout.umoci(&["insert"]).arg(&tree).arg("/"));
    run(layout
        .umoci(&["config"])
        .args(["--config.cmd=sleep", "--config.cmd=3600"]));
    layout
}

fn skopeo() -> Command {
    let mut command = Command::new("skopeo");
    command.args(["--insecure-policy", "copy", "--quiet"]);
    command
}

fn pod(name: &str, image: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: {name}\nspec:\n  terminationGracePeriodSeconds: 0\n  \
         containers:\n    - name: main\n      image: {image}\n"
    )
}

/// Waits until a pod's image pull has failed, and returns the error message.
fn wait_for_pull_error(cluster: &Cluster, name: &str) -> String {
    wait_for("the pull error", Duration::from_secs(60), || {
        let pod = cluster.get(&format!("pod/{name}"));
        let waiting = pod.pointer("/status/containerStatuses/0/state/waiting").cloned();
        let waiting = waiting.unwrap_or(Value::Null);
        ["ErrImagePull", "ImagePullBackOff"]
            .contains(&&*string_at(&waiting, "/reason"))
            .then(|| string_at(&waiting, "/message"))
    })
}

#[test]
fn image_is_pulled_by_tag_and_digest_from_a_loopback_http_registry() {
    if !can_run(
        "image_is_pulled_by_tag_and_digest_from_a_loopback_http_registry",
        TOOLS,
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let layout = hello_layout(&cluster);
    let registry = Registry::on_node(&cluster, 5000, "", "");
    registry.push(&layout, &[], "team/hello:1");
    cluster.apply(&pod("tag", "127.0.0.1:5000/team/hello:1"));
    let ready = cluster.wait_ready("tag");
    let id = string_at(&ready, "/status/containerStatuses/0/imageID");
    let mut inspect = registry.skopeo();
    inspect.args(["inspect", "--tls-verify=false", "--format", "{{.Digest}}"]);
    let digest = run(inspect.arg("docker://127.0.0.1:5000/team/hello:1"));
    assert_eq!(id, format!("127.0.0.1:5000/team/hello@{digest}"));
    cluster.apply(&pod("digest", &format!("127.0.0.1:5000/team/hello@{digest}")));
    cluster.wait_ready("digest");
    cluster.apply(&pod("absent", "127.0.0.1:5000/team/absent:1"));
    let message = wait_for_pull_error(&cluster, "absent");
    assert!(message.contains("team/absent"), "{message}");
}

#[test]
fn pull_from_a_private_tls_registry_needs_its_ca_and_credentials() {
    if !can_run(
        "pull_from_a_private_tls_registry_needs_its_ca_and_credentials",
        TOOLS,
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let layout = hello_layout(&cluster);
    let directory = cluster.directory();
    let (key, certificate) = (directory.join("key.pem"), directory.join("certificate.pem"));
    let mut openssl = Command::new("openssl");
    openssl.args([
        "req",
        "-x509",
        "-config",
        "/dev/null",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-days",
        "2",
    ]);
    openssl.args(["-subj", "/CN=registry", "-addext", "subjectAltName=IP:127.0.0.1"]);
    // Mark the certificate as a CA, as `openssl req -x509` does by default.
    openssl.args(["-addext", "basicConstraints=critical,CA:TRUE"]);
    run(openssl.arg("-keyout").arg(&key).arg("-out").arg(&certificate));
    // The server accepts only bcrypt hashes, which crypt(3) can create.
    let hash = run(Command::new("perl").args([
        "-e",
        r#"print crypt("open sesame", "\$2y\$05\$abcdefghijklmnopqrstuu")"#,
    ]));
    let passwords = directory.join("htpasswd");
    std::fs::write(&passwords, format!("ali:{hash}\n")).expect("a file");
    let tls = format!(
        "  tls: {{certificate: {}, key: {}}}\n",
        certificate.display(),
        key.display()
    );
    let auth = format!(
        "auth:\n  htpasswd: {{realm: cave, path: {}}}\n",
        passwords.display()
    );
    let registry = Registry::on_node(&cluster, 5443, &tls, &auth);
    registry.push(&layout, &["--dest-creds", "ali:open sesame"], "hello:1");
    let image = "127.0.0.1:5443/hello:1";

    cluster.apply(&pod("stranger", image));
    let message = wait_for_pull_error(&cluster, "stranger");
    assert!(message.contains("certificate"), "without its CA: {message}");

    let trusted = registry::settings_directory(&cluster, "node-1");
    let host = trusted.join("127.0.0.1:5443");
    std::fs::create_dir_all(&host).expect("a directory");
    std::fs::copy(&certificate, host.join("ca.crt")).expect("a copy");
    cluster.apply(&pod("nobody", image));
    let message = wait_for_pull_error(&cluster, "nobody");
    assert!(
        ["401", "nauthori", "credentials"]
            .iter()
            .any(|word| message.contains(word)),
        "without credentials: {message}"
    );

    let secret = [
        "create",
        "secret",
        "docker-registry",
        "cave",
        "--docker-server",
        "127.0.0.1:5443",
    ];
    let login = ["--docker-username", "ali", "--docker-password", "open sesame"];
    cluster.ctl_ok(&[&secret[..], &login].concat());
    let account = |secrets: &str| {
        let patch = format!(r#"{{"imagePullSecrets": {secrets}}}"#);
        cluster.ctl_ok(&[
            "patch",
            "serviceaccount",
            "default",
            "--type",
            "merge",
            "-p",
            &patch,
        ]);
    };
    account(r#"[{"name": "cave"}]"#);
    // The failed pod retries by itself, with the ServiceAccount's new pull secret.
    cluster.wait_ready("nobody");
    account("null");
    // The image is cached now, but `imagePullPolicy: Always` still requires valid credentials.
    let always = |name: &str| pod(name, image) + "      imagePullPolicy: Always\n";
    cluster.apply(&always("other"));
    wait_for_pull_error(&cluster, "other");
    cluster.apply(&(always("named") + "  imagePullSecrets: [{name: lost}, {name: cave}]\n"));
    cluster.wait_ready("named");
    let events = cluster.ctl_ok(&["describe", "pod/named"]);
    assert!(events.contains("lost: there is no such Secret"), "{events}");

    let config = r#"{"auths": {"127.0.0.1:5443": {"username": "ali", "password": "open sesame"}}}"#;
    std::fs::write(trusted.join("config.json"), config).expect("a file");
    cluster.wait_ready("other");
    drop(registry);
}

#[test]
fn oci_and_docker_archives_are_imported() {
    if !can_run("oci_and_docker_archives_are_imported", TOOLS) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let layout = hello_layout(&cluster);
    for (name, transport) in [("oci", "oci-archive"), ("docker", "docker-archive")] {
        let archive = cluster.directory().join(format!("{name}.tar"));
        let target = format!("{transport}:{}:{name}.example/hello:1", archive.display());
        run(skopeo().arg(format!("oci:{}:1", layout.0.display())).arg(target));
        let reference = format!("{name}.example/hello:1");
        cluster.ctl_ok(&["image", "import", &archive.display().to_string(), &reference]);
        assert!(cluster.ctl_ok(&["image", "ls"]).contains(&reference));
        cluster.apply(&pod(name, &reference));
        cluster.wait_ready(name);
    }
}

#[test]
fn layer_that_fills_the_disk_fails_without_affecting_pods() {
    if !can_run("layer_that_fills_the_disk_fails_without_affecting_pods", TOOLS) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    cluster.kill("node-1");
    let [_, data, _] = tests::leaks::directories(&cluster.name);
    let disk = SmallDisk::mount_over(&Path::new(&data).join("node-1/data"), "32m");
    cluster.bring_up();
    wait_for("the node to accept images", Duration::from_secs(30), || {
        let image = cluster.directory().join("hello-image");
        run(Command::new(tests::machine::root().join("deploy/hello-image")).arg(&image));
        let import = cluster.ctl(&["image", "import", &image.display().to_string(), "hello:1"]);
        (import.code == 0).then_some(())
    });
    let sleeping = |name: &str| pod(name, "hello:1") + "      command: [sleep, \"3600\"]\n";
    cluster.apply(&sleeping("before"));
    cluster.wait_ready("before");
    let free = disk.free_bytes();

    // The compressed archive has a few MiB and fits on the disk. The unpacked layer does not.
    let (layout, big) = (hello_layout(&cluster), cluster.directory().join("big"));
    std::fs::create_dir(&big).expect("a directory");
    let dice = std::fs::read("/proc/sys/kernel/random/uuid").expect("random bytes");
    let noise: Vec<u8> = (0..4u32 << 20)
        .map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8 ^ dice[0])
        .collect();
    std::fs::write(big.join("noise"), noise).expect("a file");
    // Zeros would be unpacked as a sparse file and use no space.
    std::fs::write(big.join("ones"), vec![1; 64 << 20]).expect("a file");
    let image = format!("{}:1", layout.0.display());
    run(Command::new("umoci")
        .args(["insert", "--image", &image])
        .arg(&big)
        .arg("/big"));
    let archive = cluster.directory().join("big.tar");
    let target = format!("oci-archive:{}:big.example/hello:1", archive.display());
    run(skopeo().arg(format!("oci:{image}")).arg(target));
    let reference = "big.example/hello:1";
    let refused = cluster.ctl(&["image", "import", &archive.display().to_string(), reference]);
    assert_eq!(refused.code, 1, "{}{}", refused.stdout, refused.stderr);
    assert!(
        refused.stderr.contains("No space left on device"),
        "{}",
        refused.stderr
    );
    assert!(!cluster.ctl_ok(&["image", "ls"]).contains("big"));
    // The complete base layer may stay for the next attempt. The partial layer must be removed.
    wait_for("the partial layer to be removed", Duration::from_secs(20), || {
        (disk.free_bytes() + (3 << 20) >= free).then_some(())
    });

    cluster.apply(&sleeping("after"));
    cluster.wait_ready("after");
    let before = cluster.wait_ready("before");
    assert_eq!(
        before.pointer("/status/containerStatuses/0/restartCount"),
        Some(&0.into())
    );
    cluster.ctl_ok(&["delete", "pods", "before", "after"]);
    cluster.kill("node-1");
}

/// The script of [`official_image`], and its output.
const START_SCRIPT: &str = "echo $(id -u) $PWD $JAVA_HOME $(stat -c %a / /tmp) $(ls /var/lib/lists) $(ls webapps) $(cat $JAVA_HOME/bin/java version)";
const START_OUTPUT: &str = "1000 /usr/local/server /opt/java 755 1777 lock ROOT java 1\n";

/// An image with the layer structure of `tomcat:latest` and of other official images: a root file system packed from a private
/// directory, whiteouts, hard links, layers without their parent directories, and the same layers several times.
fn official_image(cluster: &Cluster) -> Layout {
    let layout = Layout::new(cluster, "official");
    let shell =
        |directory: &Path, script: &str| run(Command::new("sh").args(["-ec", script]).current_dir(directory));
    let base = ImageRoot::new(cluster, "base");
    shell(
        base.path(),
        "chmod 700 .; mkdir -p var/lib/lists; touch var/lib/lists/lock var/lib/lists/stale",
    );
    layout.add_layer(base.path(), &["."]);
    let step = |script: &str, arguments: &[&str]| {
        let directory = tempfile::tempdir_in(cluster.directory()).expect("a directory");
        shell(directory.path(), &format!("umask 022; {script}"));
        layout.add_layer(
            directory.path(),
            &[&["--mtime=@1", "--sort=name"], arguments].concat(),
        );
    };
    let version = |number: u32| {
        let script = format!("mkdir -p usr/local/server; echo {number} > usr/local/server/version");
        step(&script, &["usr"]);
    };
    step(
        "mkdir -p var/lib/lists tmp; touch var/lib/lists/.wh.stale tmp/log",
        &["var", "tmp/log"],
    );
    step(
        "mkdir -p opt/java/bin; cd opt/java; echo java > launcher; ln launcher bin/java",
        &["opt"],
    );
    layout.add_empty_layer();
    version(1);
    step("mkdir -p usr/local/server/webapps/examples", &["usr"]);
    layout.add_empty_layer();
    version(2);
    step(
        "mkdir -p usr/local/server/webapps/ROOT; touch usr/local/server/webapps/.wh..wh..opq",
        &["usr"],
    );
    version(1);
    layout.add_empty_layer();
    let mut config = layout.umoci(&["config"]);
    config.args([
        "--config.user=1000",
        "--config.workingdir=/usr/local/server",
        "--config.env=JAVA_HOME=/opt/java",
    ]);
    config.args(["--config.entrypoint=", "--config.cmd=sh", "--config.cmd=-c"]);
    run(config.arg(format!("--config.cmd={START_SCRIPT}; exec sleep 3600")));
    layout
}

#[track_caller]
fn wait_for_first_log(cluster: &Cluster, pod: &str) -> String {
    cluster.wait_ready(pod);
    wait_for("the pod's first line", Duration::from_secs(60), || {
        Some(cluster.ctl(&["logs", pod]).stdout).filter(|log| log.ends_with('\n'))
    })
}

#[test]
fn official_style_image_runs_from_a_mirror_and_from_an_archive() {
    if !can_run(
        "official_style_image_runs_from_a_mirror_and_from_an_archive",
        TOOLS,
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let (layout, registry) = (official_image(&cluster), Registry::on_host(&cluster));
    registry.push(&layout, &["--format=v2s2"], "library/tomcat:latest");

    cluster.apply(&pod("plain", &format!("{}/library/tomcat", registry.host)));
    let message = wait_for_pull_error(&cluster, "plain");
    assert!(message.contains("does not use TLS"), "{message}");
    cluster.ctl_ok(&["delete", "pod/plain"]);

    registry.configure_as_endpoint(&cluster, "node-1", "docker.io");
    cluster.apply(&pod("pulled", "tomcat:latest"));
    assert_eq!(wait_for_first_log(&cluster, "pulled"), START_OUTPUT);
    cluster.ctl_ok(&["delete", "pod/pulled"]);
    registry::clear_image_store(&cluster, "node-1");

    let archive = cluster.directory().join("saved.tar");
    let target = format!("docker-archive:{}:saved.example/tomcat:1", archive.display());
    run(skopeo().arg(format!("oci:{}:1", layout.0.display())).arg(target));
    cluster.ctl_ok(&["image", "import", &archive.display().to_string()]);
    cluster.apply(&pod("imported", "saved.example/tomcat:1"));
    assert_eq!(wait_for_first_log(&cluster, "imported"), START_OUTPUT);
}

#[test]
fn an_image_is_intact_after_a_power_cut_at_the_end_of_its_pull() {
    if !tests::power::can_cut_power(
        "an_image_is_intact_after_a_power_cut_at_the_end_of_its_pull",
        TOOLS,
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    tests::power::move_to_loop_disks(&cluster, &["node-1"]);
    let (layout, registry) = (hello_layout(&cluster), Registry::on_host(&cluster));
    // Use many small files, so that the power cut happens before their sync completes.
    let files = cluster.directory().join("files");
    std::fs::create_dir(&files).expect("a directory");
    let script = "mkdir data; cd data; head -c 16M /dev/urandom | split -b 8K -a 3; md5sum * > ../sums";
    run(Command::new("sh").args(["-ec", script]).current_dir(&files));
    layout.add_layer(&files, &["data", "sums"]);
    registry.push(&layout, &[], "files:1");
    registry.configure_as_endpoint(&cluster, "node-1", &registry.host);

    let [_, data, _] = tests::leaks::directories(&cluster.name);
    let index = Path::new(&data).join("node-1/data/images.json");
    cluster.apply(&pod("files", &format!("{}/files:1", registry.host)));
    let cut = PowerCut::after(&cluster, &["node-1"], || {
        let end = std::time::Instant::now() + patient(Duration::from_secs(60));
        while !index.exists() {
            assert!(std::time::Instant::now() < end, "the pull did not finish");
            std::thread::yield_now();
        }
        // Syncing the directory commits the file system's journal, as the pull is about to do, but does not write the content of the files.
        let directory = std::fs::File::open(index.parent().expect("the store"));
        directory
            .and_then(|directory| directory.sync_all())
            .expect("a sync");
    });
    cut.power_on();
    let check = "cd /data && md5sum -c /sums | grep -c OK";
    let intact = wait_for("the pod to run again", Duration::from_secs(60), || {
        Some(cluster.ctl(&["exec", "files", "--", "sh", "-c", check]))
            .filter(|output| !output.stdout.is_empty())
    });
    assert_eq!(intact.stdout.trim(), "2048");
}
