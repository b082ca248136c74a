//! Mounts NFS exports with the kernel's client, so the node needs no NFS utilities.
//!
//! Any access to an export whose server is down blocks forever, so that no write is lost (nfs(5), `hard`). The agent therefore never
//! accesses one. A separate process mounts the export and checks that it responds, and is abandoned after a timeout.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::errno::Errno;
use nix::mount::MsFlags;
use proto::v1::NfsVolumeSource;
use tokio::process::Command;

use crate::host::files::{FileError, file_error};
use crate::host::mounts::mount_points;

/// Time limit for the server. The kernel retries only after a minute (nfs(5), `timeo`). A server that has not responded by then is
/// down, or a firewall drops the requests.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The port of NFS version 4 (RFC 7530, section 3.1).
const PORT: u16 = 2049;
/// The versions to try, the newest first, if the options specify none.
const VERSIONS: [&str; 3] = ["4.2", "4.1", "4.0"];
/// Most bytes that are read of the process's error output.
const MESSAGE_BYTES_MAX: usize = 1 << 10;
/// Options of every file system, which mount(2) takes as flags.
const FLAGS: [(&str, MsFlags); 7] = [
    ("ro", MsFlags::MS_RDONLY),
    ("sync", MsFlags::MS_SYNCHRONOUS),
    ("noexec", MsFlags::MS_NOEXEC),
    ("noatime", MsFlags::MS_NOATIME),
    ("nodiratime", MsFlags::MS_NODIRATIME),
    ("relatime", MsFlags::MS_RELATIME),
    ("strictatime", MsFlags::MS_STRICTATIME),
];
/// Options that are the default, or that apply only to fstab(5).
const IGNORED_OPTIONS: [&str; 10] = [
    "defaults", "rw", "async", "exec", "suid", "dev", "auto", "_netdev", "nofail", "hard",
];

/// Why an NFS export cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub enum NfsError {
    /// The server's name does not resolve.
    #[error(
        "cannot resolve the NFS server {server}: check the name; it is resolved by the node, not by cluster DNS"
    )]
    UnresolvedServer {
        /// The name as written in the manifest.
        server: String,
        /// The resolver's error.
        source: io::Error,
    },
    /// NFS version 3 needs a locking daemon on the node.
    #[error(
        "NFS 3 locking needs daemons that the node does not run: add `nolock` to mountOptions, or set nfsvers=4"
    )]
    NeedsNolock,
    /// The kernel refused the mount.
    #[error("failed to mount {share}: {advice}")]
    Mount {
        /// SERVER:PATH.
        share: String,
        /// The next step for the user.
        advice: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
    /// A file operation on the node failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// The server does not respond in time.
    #[error("{share} did not answer within {} s: check that the server is up and that no firewall blocks it", RESPONSE_TIMEOUT.as_secs())]
    Timeout {
        /// SERVER:PATH.
        share: String,
    },
    /// The mounting process reported an error.
    #[error("{message}")]
    Helper {
        /// Its last line.
        message: String,
    },
}

/// Formats an export as SERVER:PATH.
fn export_name(source: &NfsVolumeSource) -> String {
    format!("{}:{}", source.server, source.path)
}

/// Mounts an export on a directory and checks that it responds. An existing mount is only checked.
pub(crate) async fn mount(source: &NfsVolumeSource, target: &Path) -> Result<(), NfsError> {
    let mut command = Command::new("/proc/self/exe"); // works even if an upgrade has replaced the file
    command.arg0("bulkhead-agent").arg("share").arg(target);
    command
        .args([&source.server, &source.path])
        .arg("--")
        .args(&source.options);
    command
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true); // SIGKILL interrupts the kernel's wait for a server
    let output = match tokio::time::timeout(RESPONSE_TIMEOUT, command.output()).await {
        Err(_) => {
            return Err(NfsError::Timeout {
                share: export_name(source),
            });
        }
        Ok(output) => output.map_err(file_error("start a process of", Path::new("/proc/self/exe")))?,
    };
    if output.status.success() {
        return Ok(());
    }
    let stderr = output.stderr.get(..MESSAGE_BYTES_MAX).unwrap_or(&output.stderr);
    let stderr = String::from_utf8_lossy(stderr);
    let message = stderr.lines().last().unwrap_or_default();
    Err(NfsError::Helper {
        message: message.strip_prefix("error: ").unwrap_or(message).to_owned(),
    })
}

/// Mounts and checks an export. Runs in the separate process.
pub fn mount_in_process(target: &Path, server: &str, path: &str, options: &[String]) -> Result<(), NfsError> {
    if !mount_points(target)?.iter().any(|point| point == target) {
        fs::create_dir_all(target).map_err(file_error("create", target))?;
        let address = resolve_server(server)?;
        let share = match server.contains(':') {
            true => format!("[{server}]:{path}"),
            false => format!("{server}:{path}"),
        };
        mount_export(target, &share, address, &MountOptions::parse(options)?)?;
    }
    // Blocks until the server responds.
    fs::metadata(target).map_err(file_error("inspect", target))?;
    Ok(())
}

fn resolve_server(server: &str) -> Result<IpAddr, NfsError> {
    let unknown = |source| NfsError::UnresolvedServer {
        server: server.to_owned(),
        source,
    };
    let mut all = (server, PORT).to_socket_addrs().map_err(unknown)?;
    let first = all.next().map(|address| address.ip());
    first.ok_or_else(|| unknown(io::Error::from(io::ErrorKind::NotFound)))
}

/// Returns the node's source address for a server. No packet is sent.
fn source_address(server: IpAddr) -> io::Result<IpAddr> {
    let any: SocketAddr = match server {
        IpAddr::V4(_) => ([0, 0, 0, 0], 0).into(),
        IpAddr::V6(_) => ([0_u16; 8], 0).into(),
    };
    let socket = UdpSocket::bind(any)?;
    socket.connect((server, PORT))?;
    Ok(socket.local_addr()?.ip())
}

/// The `mountOptions` of a volume, in the form that mount(2) needs.
#[derive(Debug, PartialEq, Eq)]
struct MountOptions {
    flags: MsFlags,
    versions: Vec<String>,
    /// The remaining options.
    data: Vec<String>,
}

impl MountOptions {
    fn parse(written: &[String]) -> Result<Self, NfsError> {
        let mut options = Self {
            flags: MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
            versions: Vec::new(),
            data: Vec::new(),
        };
        for option in written {
            let version = ["nfsvers=", "vers="]
                .iter()
                .find_map(|key| option.strip_prefix(key));
            if let Some(version) = version {
                options.versions = vec![version.to_owned()];
            } else if let Some((_, flag)) = FLAGS.iter().find(|(name, _)| name == option) {
                options.flags |= *flag;
            } else if !IGNORED_OPTIONS.contains(&option.as_str()) {
                options.data.push(option.clone());
            }
        }
        if options.versions.is_empty() {
            options.versions = VERSIONS.map(str::to_owned).to_vec();
        }
        let locks = !options.data.iter().any(|option| option == "nolock");
        match options.versions.iter().any(|version| version == "3") && locks {
            true => Err(NfsError::NeedsNolock),
            false => Ok(options),
        }
    }

    /// Returns the `data` argument of mount(2).
    fn data(&self, version: &str, server: IpAddr, own: IpAddr) -> String {
        let mut words = vec![format!("vers={version}"), format!("addr={server}")];
        match version {
            "3" => words.push("mountproto=tcp".to_owned()),
            _ => words.push(format!("clientaddr={own}")),
        }
        words.extend(self.data.iter().cloned());
        words.join(",")
    }
}

fn mount_export(target: &Path, share: &str, server: IpAddr, options: &MountOptions) -> Result<(), NfsError> {
    let own = source_address(server).map_err(|source| NfsError::Mount {
        share: share.to_owned(),
        advice: "the node has no route to the server",
        source,
    })?;
    let mut first = None;
    for version in &options.versions {
        let kind = if version == "3" { "nfs" } else { "nfs4" };
        let data = options.data(version, server, own);
        let mounted = nix::mount::mount(
            Some(share),
            target,
            Some(kind),
            options.flags,
            Some(data.as_str()),
        );
        let Err(error) = mounted else { return Ok(()) };
        let first = *first.get_or_insert(error);
        // The server or this kernel does not support the version.
        let is_older = matches!(error, Errno::EPROTONOSUPPORT | Errno::EPROTO | Errno::EINVAL);
        if !is_older || version == options.versions.last().unwrap_or(version) {
            let error = if is_older { first } else { error };
            return Err(NfsError::Mount {
                share: share.to_owned(),
                advice: advice(error),
                source: error.into(),
            });
        }
    }
    Ok(())
}

/// Returns the next step for the user after this error.
fn advice(error: Errno) -> &'static str {
    match error {
        Errno::ENODEV => {
            "this node's kernel has no NFS client: install its module `nfs` (check with `modprobe nfs`)"
        }
        Errno::EACCES | Errno::EPERM => "the server denies this node access: check its exports",
        Errno::ENOENT => "the server exports no such path",
        Errno::ECONNREFUSED => "the server refuses connections: check that its NFS service is running",
        Errno::ETIMEDOUT | Errno::EHOSTUNREACH | Errno::ENETUNREACH => {
            "the server does not respond: check that it is up and that no firewall blocks it"
        }
        Errno::EPROTONOSUPPORT | Errno::EPROTO => {
            "the server does not support NFS 4: use a PersistentVolume with mountOptions: [nfsvers=3, nolock]"
        }
        Errno::EINVAL => "the kernel rejects these mountOptions",
        _ => "the kernel rejected the mount",
    }
}

#[cfg(test)]
mod tests {
    use base::error_chain;

    use super::*;

    fn split_options(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn mount_options_split_into_flags_versions_and_data() {
        let options =
            MountOptions::parse(&split_options("ro noatime _netdev soft timeo=30 nfsvers=4.1")).unwrap();
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_RDONLY | MsFlags::MS_NOATIME;
        assert_eq!(options.flags, flags);
        let (server, own) = ([192, 0, 2, 1].into(), [192, 0, 2, 7].into());
        assert_eq!(
            options.data("4.1", server, own),
            "vers=4.1,addr=192.0.2.1,clientaddr=192.0.2.7,soft,timeo=30"
        );
        assert_eq!(options.versions, ["4.1"]);
        assert_eq!(MountOptions::parse(&[]).unwrap().versions, VERSIONS);
        assert!(matches!(
            MountOptions::parse(&split_options("vers=3")),
            Err(NfsError::NeedsNolock)
        ));
        let third = MountOptions::parse(&split_options("vers=3 nolock")).unwrap();
        assert_eq!(
            third.data("3", server, own),
            "vers=3,addr=192.0.2.1,mountproto=tcp,nolock"
        );
    }

    #[test]
    fn failed_mount_suggests_the_next_step() {
        if !nix::unistd::geteuid().is_root() {
            testkit::skip("failed_mount_suggests_the_next_step", "needs root");
            return;
        }
        // The mount runs in an empty network namespace.
        let mount = || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            let up = std::process::Command::new("ip")
                .args(["link", "set", "lo", "up"])
                .status();
            assert!(up.unwrap().success());
            let temp = tempfile::tempdir().unwrap();
            mount_in_process(temp.path(), "127.0.0.1", "/files", &[]).unwrap_err()
        };
        let refused = std::thread::spawn(mount).join().unwrap();
        let text = error_chain(&refused);
        // The advice also covers a kernel without NFS.
        let helps = ["modprobe nfs", "the server refuses connections"]
            .iter()
            .any(|advice| text.contains(advice));
        assert!(text.contains("127.0.0.1:/files") && helps, "{text}");
    }
}
