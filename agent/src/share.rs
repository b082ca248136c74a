//! Shares of NFS servers, mounted by the kernel's own client: the node needs no program for them.
//!
//! Whoever touches a share whose server is gone waits for it, for ever, as what was written must not be lost (nfs(5), `hard`). So the agent
//! never does: a process of its own mounts a share, looks whether it answers, and is left behind when its time is over.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use nix::errno::Errno;
use nix::mount::MsFlags;
use proto::v1::NfsVolumeSource;
use tokio::process::Command;

/// How long a server may take. The kernel asks again after a minute (nfs(5), `timeo`): who has not answered by then is not there, or
/// something between drops what is asked.
const ANSWER_MAX: Duration = Duration::from_secs(20);
/// Where servers of version 4 listen (RFC 7530, section 3.1).
const PORT: u16 = 2049;
/// What servers are asked for, the newest first, where nobody says a version.
const VERSIONS: [&str; 3] = ["4.2", "4.1", "4.0"];
/// Bytes of what the process says of a failure.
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
/// Options that say what happens anyway, or are for tables of mounts (fstab(5)).
const NOTHING: [&str; 10] = [
    "defaults", "rw", "async", "exec", "suid", "dev", "auto", "_netdev", "nofail", "hard",
];

/// Why a share cannot be had.
#[derive(Debug, thiserror::Error)]
pub enum ShareError {
    /// The address of its server is not known.
    #[error("no address is known of the server {server}: is the name right? Nodes look it up, not pods")]
    Unknown {
        /// As it was written.
        server: String,
        /// What the node's resolver says.
        source: io::Error,
    },
    /// Version 3 locks by a program of the node.
    #[error(
        "NFS 3 keeps locks by programs that the node has not got: add `nolock` to mountOptions, or say nfsvers=4"
    )]
    Locks,
    /// The kernel said no.
    #[error("failed to mount {share}: {advice}")]
    Mount {
        /// SERVER:PATH.
        share: String,
        /// What to do about it.
        advice: &'static str,
        /// The kernel's own word.
        source: io::Error,
    },
    /// Something else went wrong on the node.
    #[error("failed to {action} {}", .path.display())]
    File {
        /// What was to be done.
        action: &'static str,
        /// With what.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
    /// It is there, and nobody answers.
    #[error("{share} did not answer within {} s: is its server there, and is no firewall between?", ANSWER_MAX.as_secs())]
    Silent {
        /// SERVER:PATH.
        share: String,
    },
    /// What the process that mounts has said.
    #[error("{message}")]
    Told {
        /// Its last line.
        message: String,
    },
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ShareError {
    let path = path.to_owned();
    move |source| ShareError::File { action, path, source }
}

/// As people call it.
fn name(source: &NfsVolumeSource) -> String {
    format!("{}:{}", source.server, source.path)
}

/// Has a share mounted on a directory, and looked at; fine where it is already.
pub(crate) async fn mount(source: &NfsVolumeSource, target: &Path) -> Result<(), ShareError> {
    let mut command = Command::new("/proc/self/exe"); // also where the file was replaced since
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
        .kill_on_drop(true); // the kernel heeds it where it waits for a server
    let output = match tokio::time::timeout(ANSWER_MAX, command.output()).await {
        Err(_) => return Err(ShareError::Silent { share: name(source) }),
        Ok(output) => output.map_err(failed("start a process of", Path::new("/proc/self/exe")))?,
    };
    if output.status.success() {
        return Ok(());
    }
    let said = output.stderr.get(..MESSAGE_BYTES_MAX).unwrap_or(&output.stderr);
    let said = String::from_utf8_lossy(said);
    let message = said.lines().last().unwrap_or_default();
    Err(ShareError::Told {
        message: message.strip_prefix("error: ").unwrap_or(message).to_owned(),
    })
}

/// The work of that process.
pub fn mount_here(target: &Path, server: &str, path: &str, options: &[String]) -> Result<(), ShareError> {
    if !is_mounted(target)? {
        fs::create_dir_all(target).map_err(failed("create", target))?;
        let address = address(server)?;
        let share = match server.contains(':') {
            true => format!("[{server}]:{path}"),
            false => format!("{server}:{path}"),
        };
        attach(target, &share, address, &Options::of(options)?)?;
    }
    // Waits until the server answers.
    fs::metadata(target).map(drop).map_err(failed("look at", target))
}

/// By the kernel's table: a look at the directory itself would wait for the server.
fn is_mounted(target: &Path) -> Result<bool, ShareError> {
    let table = Path::new("/proc/self/mountinfo");
    let text = fs::read_to_string(table).map_err(failed("read", table))?;
    let mut points = text.lines().filter_map(|line| line.split(' ').nth(4));
    Ok(points.any(|point| Path::new(&runtime::inspect::unescape(point)) == target))
}

fn address(server: &str) -> Result<IpAddr, ShareError> {
    let unknown = |source| ShareError::Unknown {
        server: server.to_owned(),
        source,
    };
    let mut all = (server, PORT).to_socket_addrs().map_err(unknown)?;
    let first = all.next().map(|address| address.ip());
    first.ok_or_else(|| unknown(io::Error::from(io::ErrorKind::NotFound)))
}

/// By which address the node reaches another one. Nothing is sent.
fn own_address(server: IpAddr) -> io::Result<IpAddr> {
    let any: SocketAddr = match server {
        IpAddr::V4(_) => ([0, 0, 0, 0], 0).into(),
        IpAddr::V6(_) => ([0_u16; 8], 0).into(),
    };
    let socket = UdpSocket::bind(any)?;
    socket.connect((server, PORT))?;
    Ok(socket.local_addr()?.ip())
}

/// What somebody has written as `mountOptions`, as mount(2) wants it.
#[derive(Debug, PartialEq, Eq)]
struct Options {
    flags: MsFlags,
    versions: Vec<String>,
    /// All others.
    data: Vec<String>,
}

impl Options {
    fn of(written: &[String]) -> Result<Self, ShareError> {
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
            } else if !NOTHING.contains(&option.as_str()) {
                options.data.push(option.clone());
            }
        }
        if options.versions.is_empty() {
            options.versions = VERSIONS.map(str::to_owned).to_vec();
        }
        let locks = !options.data.iter().any(|option| option == "nolock");
        match options.versions.iter().any(|version| version == "3") && locks {
            true => Err(ShareError::Locks),
            false => Ok(options),
        }
    }

    /// All that the kernel's client has to know.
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

fn attach(target: &Path, share: &str, server: IpAddr, options: &Options) -> Result<(), ShareError> {
    let own = own_address(server).map_err(|source| ShareError::Mount {
        share: share.to_owned(),
        advice: "the node has no way to its server",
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
        // A server, or this kernel, that does not know the version.
        let is_older = matches!(error, Errno::EPROTONOSUPPORT | Errno::EPROTO | Errno::EINVAL);
        if !is_older || version == options.versions.last().unwrap_or(version) {
            let error = if is_older { first } else { error };
            return Err(ShareError::Mount {
                share: share.to_owned(),
                advice: advice(error),
                source: error.into(),
            });
        }
    }
    Ok(())
}

/// What to do about what the kernel says.
fn advice(error: Errno) -> &'static str {
    match error {
        Errno::ENODEV => {
            "this node's kernel has no NFS client: install its module `nfs` (`modprobe nfs` tells)"
        }
        Errno::EACCES | Errno::EPERM => "its server does not let this node in: see the exports there",
        Errno::ENOENT => "its server exports no such path",
        Errno::ECONNREFUSED => "nobody serves NFS there: is the server's service started?",
        Errno::ETIMEDOUT | Errno::EHOSTUNREACH | Errno::ENETUNREACH => {
            "its server does not answer: is it there, and is no firewall between?"
        }
        Errno::EPROTONOSUPPORT | Errno::EPROTO => {
            "its server speaks no NFS 4: a PersistentVolume can say mountOptions: [nfsvers=3, nolock]"
        }
        Errno::EINVAL => "the kernel does not take these mountOptions",
        _ => "the kernel refuses",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn options_are_flags_versions_or_words_for_the_kernels_client() {
        let options = Options::of(&words("ro noatime _netdev soft timeo=30 nfsvers=4.1")).unwrap();
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_RDONLY | MsFlags::MS_NOATIME;
        assert_eq!(options.flags, flags);
        let (server, own) = ([192, 0, 2, 1].into(), [192, 0, 2, 7].into());
        assert_eq!(
            options.data("4.1", server, own),
            "vers=4.1,addr=192.0.2.1,clientaddr=192.0.2.7,soft,timeo=30"
        );
        assert_eq!(options.versions, ["4.1"]);
        assert_eq!(Options::of(&[]).unwrap().versions, VERSIONS);
        assert!(matches!(Options::of(&words("vers=3")), Err(ShareError::Locks)));
        let third = Options::of(&words("vers=3 nolock")).unwrap();
        assert_eq!(
            third.data("3", server, own),
            "vers=3,addr=192.0.2.1,mountproto=tcp,nolock"
        );
    }

    #[test]
    fn a_share_that_can_not_be_had_says_what_to_do() {
        if !nix::unistd::geteuid().is_root() {
            crate::skip::skip("a_share_that_can_not_be_had_says_what_to_do", "needs root");
            return;
        }
        // In a network of its own, in which nobody serves anything.
        let mount = || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            let up = std::process::Command::new("ip")
                .args(["link", "set", "lo", "up"])
                .status();
            assert!(up.unwrap().success());
            let temp = tempfile::tempdir().unwrap();
            mount_here(temp.path(), "127.0.0.1", "/files", &[]).unwrap_err()
        };
        let refused = std::thread::spawn(mount).join().unwrap();
        let text = runtime::monitor::chain(&refused);
        // Also where the kernel has no NFS.
        let helps = ["modprobe nfs", "nobody serves NFS there"]
            .iter()
            .any(|advice| text.contains(advice));
        assert!(text.contains("127.0.0.1:/files") && helps, "{text}");
    }
}
