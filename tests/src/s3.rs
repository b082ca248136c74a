//! A real S3 server, SeaweedFS, in the network namespace of a test's cluster.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::cluster::{Output, run};
use crate::tools::{download_directory, install_conda_packages};
use crate::{can_run, patient_seconds, wait_for};

/// The access key that the server accepts.
pub const ACCESS_KEY_ID: &str = "test-access-key";
/// The secret of that key.
pub const SECRET_ACCESS_KEY: &str = "test-secret-key";
/// The URL of the server's bucket. The address is that of the machine in a cluster's network.
pub const BUCKET_URL: &str = "http://10.89.0.1:8333/backups";

/// A running server with one bucket. Dropping it kills the server and keeps its data.
#[derive(Debug)]
pub struct S3Server(Child);

impl S3Server {
    /// Installs SeaweedFS if necessary, and returns whether `test` has it and restic. Call this before the cluster starts.
    pub fn can_run(test: &str) -> bool {
        can_run(test, &["curl", "restic"]) && install_conda_packages(test, "seaweedfs", &["seaweedfs=4.18"])
    }

    /// Starts a server with the data in `directory`, which may be that of an earlier server. Call this on the thread of a `Cluster`, whose
    /// network namespace has no route to other machines.
    pub fn start(directory: &Path) -> Self {
        let identities = serde_json::json!({"identities": [{
            "name": "test",
            "credentials": [{"accessKey": ACCESS_KEY_ID, "secretKey": SECRET_ACCESS_KEY}],
            "actions": ["Admin", "Read", "Write", "List"],
        }]});
        std::fs::write(directory.join("s3.json"), identities.to_string()).expect("s3.json");
        // With the Raft state of an earlier server, the master waits ten seconds for an election.
        if directory.join("m9333").exists() {
            std::fs::remove_dir_all(directory.join("m9333")).expect("the master's state");
        }
        let log = File::create(directory.join("weed.log")).expect("weed.log");
        // SeaweedFS creates sockets with fixed names in /tmp, so concurrent servers need a private one.
        let child = Command::new("unshare")
            .args([
                "--mount",
                "sh",
                "-c",
                "mount --bind . /tmp && cd /tmp && exec \"$@\"",
                "sh",
            ])
            .arg(download_directory("seaweedfs").join("bin/weed"))
            .args([
                "-logtostderr",
                "server",
                "-dir=.",
                "-ip=127.0.0.1",
                "-ip.bind=127.0.0.1",
            ])
            .args([
                "-master.telemetry=false",
                "-master.peers=none",
                "-master.volumeSizeLimitMB=1024",
            ])
            .args([
                "-volume.max=64",
                "-volume.minFreeSpace=100MiB",
                "-filer.localSocket=filer.sock",
            ])
            .args([
                "-s3",
                "-s3.ip.bind=10.89.0.1",
                "-s3.config=s3.json",
                "-s3.localSocket=s3.sock",
            ])
            .arg("-s3.port.iceberg=0")
            .current_dir(directory)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        let mut server = Self(child.expect("weed"));
        wait_for("SeaweedFS to store an object", Duration::from_secs(120), || {
            let exit = server.0.try_wait().expect("the server's status");
            assert_eq!(
                exit,
                None,
                "{:?}",
                std::fs::read_to_string(directory.join("weed.log"))
            );
            // The bucket of an earlier server exists already.
            let has_bucket = matches!(put(BUCKET_URL, "").as_str(), "200" | "409");
            (has_bucket && put(&format!("{BUCKET_URL}/ready"), "ready") == "200").then_some(())
        });
        server
    }

    /// Runs stock restic on the repository at `path` in the bucket.
    pub fn restic(&self, path: &str, password: &str, args: &[&str]) -> Output {
        run(Command::new("restic")
            .args(["--no-cache", "--repo", &format!("s3:{BUCKET_URL}/{path}")])
            .args(args)
            .env("RESTIC_PASSWORD", password)
            .env("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID)
            .env("AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY))
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("failed to stop SeaweedFS: {error}");
        }
    }
}

/// Sends a signed PUT request, and returns the HTTP status.
fn put(url: &str, body: &str) -> String {
    let sent = run(Command::new("curl")
        .args([
            "--silent",
            "--noproxy",
            "*",
            "--max-time",
            &patient_seconds(10),
            "--request",
            "PUT",
        ])
        .args(["--output", "/dev/null", "--write-out", "%{http_code}"])
        .args(["--aws-sigv4", "aws:amz:us-east-1:s3"])
        .args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"])
        .args(["--header", "content-type: application/octet-stream"])
        .args(["--user", &format!("{ACCESS_KEY_ID}:{SECRET_ACCESS_KEY}")])
        .args(["--data-binary", body, url]));
    sent.stdout
}
