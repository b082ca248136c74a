//! A pod's directories, and the files of /etc that its containers share.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use agent_plugin::KubeletDir;
use nix::mount::MsFlags;
use proto::v1::Pod;
use runtime::transient;
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use super::oci::hostname_dns::{self, ClusterDns, PodHostname};
pub(super) use crate::host::files::{FileError, create_dir, file_error, remove_file, remove_tree};
pub(super) use crate::host::mounts::{is_mounted, unmount_below};
use crate::settings::{LAST_POD_FILE, Settings};

/// The extended attribute that SELinux reads.
const SELINUX: &str = "security.selinux";
/// The size of the tmpfs for the files that a pod's containers share with the node. It is many times what resolv.conf and termination
/// messages need.
const TMPFS_BYTES: u64 = 4 << 20;
/// The mount flags of every file system in memory.
const MEMORY_FLAGS: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV);
/// The maximum size of a node's file that is copied into a pod.
const NODE_FILE_BYTES_MAX: u64 = 64 << 10;

/// The locations of a pod's files.
#[derive(Clone, Debug)]
pub(super) struct Paths {
    /// The monitor's directory; volatile.
    pub(super) monitor: PathBuf,
    /// Volumes and writable layers; on disk.
    pub(super) data: PathBuf,
    /// The volumes of claims, which outlive the pod.
    pub(super) claims: PathBuf,
    /// The directory in which CSI drivers publish volumes, under the pod's UID.
    pub(super) kubelet: KubeletDir,
    pub(super) uid: String,
}

impl Paths {
    pub(super) fn new(settings: &Settings, uid: &str) -> Self {
        Self {
            monitor: settings.monitor_dir(uid),
            data: settings.pod_dir(uid),
            claims: settings.volumes_dir(),
            kubelet: settings.kubelet_dir.clone(),
            uid: uid.to_owned(),
        }
    }

    /// The last known pod, for an agent that must stop it after it is no longer desired.
    pub(super) fn pod(&self) -> PathBuf {
        self.monitor.join(LAST_POD_FILE)
    }

    /// The pod's resolver configuration as chosen for its sandbox. It is a separate copy, because containers can write to the mounted
    /// file.
    fn stored_resolv_conf(&self) -> PathBuf {
        self.monitor.join("resolv.conf")
    }

    /// The pod's files that its containers can write. They are on a size-limited tmpfs, because containers could otherwise fill the
    /// node's disk or /run and keep other pods from starting.
    fn tmpfs_dir(&self) -> PathBuf {
        self.data.join("small")
    }

    /// The path of one of the pod's files in /etc: hosts, hostname or resolv.conf.
    pub(super) fn etc(&self, name: &str) -> PathBuf {
        self.tmpfs_dir().join(name)
    }

    /// The location that an earlier version used. Containers that it started still mount those files.
    fn old_etc(&self, name: &str) -> PathBuf {
        self.runs().join("etc").join(name)
    }

    /// The pod's /dev/shm.
    pub(super) fn shm(&self) -> PathBuf {
        self.monitor.join("shm")
    }

    /// An empty file that exists once the volumes are set up for the current sandbox.
    pub(super) fn setup_marker(&self) -> PathBuf {
        self.monitor.join("volumes-ready")
    }

    /// The specification that a run was started with.
    pub(super) fn spec(&self, run: &str) -> PathBuf {
        self.monitor.join(format!("{run}.json"))
    }

    /// A run's termination message file.
    pub(super) fn termination(&self, run: &str) -> PathBuf {
        self.tmpfs_dir().join(format!("{run}.message"))
    }

    /// The termination message file of a run that an earlier version started.
    pub(super) fn old_termination(&self, run: &str) -> PathBuf {
        self.runs().join(format!("{run}.message"))
    }

    /// Writable layers of all runs.
    pub(super) fn runs(&self) -> PathBuf {
        self.data.join("containers")
    }

    /// A run's writable layer.
    pub(super) fn run(&self, run: &str) -> PathBuf {
        self.runs().join(run)
    }

    pub(super) fn volumes(&self) -> PathBuf {
        self.data.join("volumes")
    }

    pub(super) fn volume(&self, name: &str) -> PathBuf {
        self.volumes().join(name)
    }

    /// Whether any of the pod's directories exists.
    pub(super) fn exist(&self) -> bool {
        self.monitor.exists() || self.data.exists()
    }
}

/// The monitors' cache of compiled seccomp filters. Only root may write to it, because a writer could weaken every filter.
pub(super) fn seccomp_cache(settings: &Settings) -> PathBuf {
    settings.data_dir.join("seccomp-cache")
}

/// The owner of files for containers, and their label if SELinux is enabled.
#[derive(Clone, Debug)]
pub(super) struct Owner {
    /// The host id of the container's root user.
    pub(super) root: u32,
    pub(super) label: Option<String>,
}

impl Owner {
    /// Sets the owner of a file or directory to ids inside the container, and labels it.
    pub(super) fn assign(&self, path: &Path, uid: u32, gid: u32) -> Result<(), FileError> {
        let host = |id: u32| self.root.saturating_add(id);
        std::os::unix::fs::lchown(path, Some(host(uid)), Some(host(gid)))
            .map_err(file_error("set the owner of", path))?;
        self.set_label(path)
    }

    /// Labels a file or directory.
    pub(super) fn set_label(&self, path: &Path) -> Result<(), FileError> {
        self.set_label_with(|label, flags| rustix::fs::lsetxattr(path, SELINUX, label, flags))
            .map_err(file_error("label", path))
    }

    /// Labels an open file. This also works for an O_PATH descriptor, which fsetxattr(2) rejects. A correct label is not rewritten.
    pub(super) fn set_label_on_fd(&self, fd: BorrowedFd<'_>) -> io::Result<()> {
        let Some(label) = &self.label else { return Ok(()) };
        let path = format!("/proc/self/fd/{}", fd.as_raw_fd());
        // The kernel may append a NUL byte. Reading fails if the label is missing or longer, and the file is then labelled.
        let mut found = vec![0; label.len() + 1];
        if rustix::fs::getxattr(&path, SELINUX, &mut found[..]).is_ok()
            && found.strip_suffix(b"\0") == Some(label.as_bytes())
        {
            return Ok(());
        }
        self.set_label_with(|label, flags| rustix::fs::setxattr(path, SELINUX, label, flags))
    }

    fn set_label_with(
        &self,
        set: impl FnOnce(&[u8], XattrFlags) -> rustix::io::Result<()>,
    ) -> io::Result<()> {
        let Some(label) = &self.label else { return Ok(()) };
        match set(label.as_bytes(), XattrFlags::empty()) {
            // A file system without extended attributes has one label for all its files.
            Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Writes a file in place, so that bind mounts in containers keep referring to it.
fn write(path: &Path, text: &[u8], mode: u32) -> Result<(), FileError> {
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false) // truncate after writing, or a full disk would leave the file empty
        .mode(mode)
        .open(path)
        .map_err(file_error("write", path))?;
    file.write_all(text)
        .and_then(|()| file.set_len(text.len() as u64))
        .map_err(file_error("write", path))
}

/// Creates an empty file that any user in the container can write.
pub(super) fn create_message_file(path: &Path, owner: &Owner, uid: u32, gid: u32) -> Result<(), FileError> {
    write(path, b"", 0o666)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o666))
        .map_err(file_error("set the mode of", path))?;
    owner.assign(path, uid, gid)
}

/// Mounts the tmpfs for the pod's small files. Existing files are kept unless `fresh`, which means that no container runs.
pub(super) fn mount_pod_tmpfs(paths: &Paths, owner: &Owner, fresh: bool) -> Result<(), FileError> {
    let small = paths.tmpfs_dir();
    if fresh {
        remove_tree(&paths.runs())?;
        if is_mounted(&small).map_err(file_error("inspect", &small))? {
            unmount_below(&small)?;
        }
    }
    mount_memory("tmpfs", &small, &format!("mode=755,size={TMPFS_BYTES}"), owner)
}

/// Removes the files that were valid only for the pod's previous sandbox.
pub(super) fn remove_sandbox_files(paths: &Paths) -> Result<(), FileError> {
    remove_file(&paths.setup_marker())?;
    let shm = paths.shm();
    if is_mounted(&shm).map_err(file_error("inspect", &shm))? {
        unmount_below(&shm)?;
    }
    Ok(())
}

/// Chooses a new pod's resolver configuration for the lifetime of its sandbox. Without cluster DNS, `write_etc` chooses it as an
/// earlier version did, so that pods keep their configuration during an upgrade.
pub(super) fn store_resolv_conf(
    paths: &Paths,
    pod: &Pod,
    names: Option<&ClusterDns>,
) -> Result<(), FileError> {
    let path = paths.stored_resolv_conf();
    let Some(names) = names else {
        return remove_file(&path);
    };
    let text = hostname_dns::build_resolv_conf(pod, names, &node_resolv_conf(uses_host_network(pod))?);
    fs::write(&path, text).map_err(file_error("write", &path))
}

fn uses_host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| spec.host_network)
}

/// The node's resolv.conf, with name servers that a pod can reach.
fn node_resolv_conf(on_node: bool) -> Result<String, FileError> {
    let resolver = read_node_file(Path::new("/etc/resolv.conf"))?.unwrap_or_default();
    // systemd-resolved listens on the node's loopback, which pods cannot reach. Use its list of upstream servers.
    Ok(match !on_node && hostname_dns::has_loopback_server(&resolver) {
        true => read_node_file(Path::new("/run/systemd/resolve/resolv.conf"))?.unwrap_or(resolver),
        false => resolver,
    })
}

/// Writes the pod's hosts, hostname and resolv.conf.
pub(super) fn write_etc(
    paths: &Paths,
    pod: &Pod,
    address: Option<Ipv4Addr>,
    domain: &str,
    owner: &Owner,
) -> Result<(), FileError> {
    let (name, default) = (PodHostname::new(pod, domain, node_hostname), Default::default());
    let of_node = match (uses_host_network(pod), address) {
        (false, Some(_)) => None,
        _ => read_node_file(Path::new("/etc/hosts"))?,
    };
    let hosts = hostname_dns::build_hosts(pod.spec.as_ref().unwrap_or(&default), &name, address, of_node);
    let resolver = match read_node_file(&paths.stored_resolv_conf())? {
        Some(settled) => settled,
        None => node_resolv_conf(uses_host_network(pod))?,
    };
    let files = [
        ("hosts", hosts),
        ("hostname", format!("{}\n", name.hostname())),
        ("resolv.conf", resolver),
    ];
    for (name, text) in &files {
        // Truncate all files before writing any, because a container may have filled their tmpfs.
        truncate_to(&paths.etc(name), text.len() as u64)?;
    }
    for (name, text) in &files {
        let (new, old) = (paths.etc(name), paths.old_etc(name));
        for path in [Some(new), Some(old).filter(|old| old.exists())]
            .into_iter()
            .flatten()
        {
            write(&path, text.as_bytes(), 0o644)?;
            owner.assign(&path, 0, 0)?;
        }
    }
    Ok(())
}

/// Truncates a file to at most `bytes`. A missing file is not an error.
fn truncate_to(path: &Path, bytes: u64) -> Result<(), FileError> {
    let cut = |file: fs::File| match file.metadata()?.len() > bytes {
        true => file.set_len(bytes),
        false => Ok(()),
    };
    match OpenOptions::new().write(true).open(path).and_then(cut) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error("write", path)(error)),
        _ => Ok(()),
    }
}

/// The node's host name, which hostNetwork pods share. It is empty only if the name is not UTF-8.
pub(super) fn node_hostname() -> String {
    let name = nix::unistd::gethostname().unwrap_or_default();
    name.into_string().unwrap_or_default()
}

/// Reads a file of the node. Returns `None` if it is missing or permanently unreadable. A transient error is returned, because the pod
/// would otherwise lack the contents permanently.
fn read_node_file(path: &Path) -> Result<Option<String>, FileError> {
    let text = read_prefix(path, NODE_FILE_BYTES_MAX).map_err(file_error("read", path))?;
    Ok(text.map(|text| String::from_utf8_lossy(&text).into_owned()))
}

/// Reads the first bytes of a file. Returns `None` if it is missing or permanently unreadable, and an error only for a transient
/// failure.
pub(super) fn read_prefix(path: &Path, most: u64) -> io::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    let read = fs::File::open(path).and_then(|file| file.take(most).read_to_end(&mut bytes));
    match read {
        Ok(_) => Ok(Some(bytes)),
        Err(error) if transient::is_transient(&error) => Err(error),
        Err(_) => Ok(None),
    }
}

/// Creates a directory and mounts a tmpfs or a hugetlbfs on it. An existing mount is kept, because containers may be using it.
pub(super) fn mount_memory(kind: &str, path: &Path, options: &str, owner: &Owner) -> Result<(), FileError> {
    if is_mounted(path).map_err(file_error("inspect", path))? {
        return Ok(());
    }
    create_dir(path, 0o755)?;
    let label = owner.label.as_ref().map(|label| format!(",context=\"{label}\""));
    let options = format!("{options}{}", label.unwrap_or_default());
    let mounted = match kind {
        "tmpfs" => mount_unswappable(path, MEMORY_FLAGS, &options),
        _ => nix::mount::mount(Some(kind), path, Some(kind), MEMORY_FLAGS, Some(options.as_str())),
    };
    mounted.map_err(|error| file_error("mount memory on", path)(error.into()))
}

/// Mounts or remounts a tmpfs with `noswap`, so that Secrets never reach a disk. Like the kubelet (pkg/kubelet/util/swap), it omits the
/// option where the kernel rejects it: before Linux 6.4, and in a user namespace. A remount cannot add it either.
fn mount_unswappable(path: &Path, flags: MsFlags, options: &str) -> nix::Result<()> {
    /// The kernel logs each rejection, so the option is not tried again.
    static IS_UNSUPPORTED: AtomicBool = AtomicBool::new(false);
    let mount = |options: &str| nix::mount::mount(Some("tmpfs"), path, Some("tmpfs"), flags, Some(options));
    if IS_UNSUPPORTED.load(Ordering::Relaxed) {
        return mount(options);
    }
    match mount(&format!("noswap,{options}")) {
        Err(nix::Error::EINVAL) => mount(options)?,
        result => return result,
    }
    if !flags.contains(MsFlags::MS_REMOUNT) {
        IS_UNSUPPORTED.store(true, Ordering::Relaxed);
        tracing::info!(
            "the kernel has no tmpfs option `noswap`: if this node has swap, Secrets can be written to it"
        );
    }
    Ok(())
}

/// Raises the size of a mounted tmpfs to at least `bytes`. Its owner, mode and SELinux label stay unchanged.
pub(super) fn grow_tmpfs(path: &Path, bytes: u64) -> Result<(), FileError> {
    let grow = || -> io::Result<()> {
        let current = rustix::fs::statvfs(path)?;
        if current.f_blocks.saturating_mul(current.f_frsize) < bytes {
            let (flags, size) = (MEMORY_FLAGS | MsFlags::MS_REMOUNT, format!("size={bytes}"));
            mount_unswappable(path, flags, &size)?;
        }
        Ok(())
    };
    grow().map_err(file_error("resize", path))
}

/// Removes all of a pod's files except its logs, which `gc` removes later.
pub(super) fn remove_all(paths: &Paths) -> Result<(), FileError> {
    for directory in [&paths.monitor, &paths.data] {
        if directory.exists() {
            unmount_below(directory)?;
        }
    }
    super::ephemeral_storage::release_quotas(paths);
    // Remove the monitor's directory last, because a retry needs the last known pod in it.
    remove_tree(&paths.data)?;
    remove_tree(&paths.monitor)
}

#[cfg(test)]
mod tests {
    use std::error::Error;
    use std::process::Command;

    use super::*;
    use proto::v1::{ObjectMeta, PodSpec};
    use rustix::process::{Resource, getrlimit, setrlimit};

    fn paths(temp: &Path) -> Paths {
        Paths {
            monitor: temp.join("run/u1"),
            data: temp.join("data/u1"),
            claims: temp.join("volumes"),
            kubelet: KubeletDir::new(temp.join("kubelet")),
            uid: "u1".to_owned(),
        }
    }

    fn current_user() -> Owner {
        Owner {
            root: rustix::process::getuid().as_raw(),
            label: None,
        }
    }

    #[test]
    fn hosts_file_lists_the_pods_address() {
        let temp = tempfile::tempdir().unwrap();
        let paths = paths(temp.path());
        let pod = Pod {
            metadata: Some(ObjectMeta {
                name: "web".into(),
                ..ObjectMeta::default()
            }),
            spec: Some(PodSpec::default()),
            ..Pod::default()
        };
        create_dir(&paths.tmpfs_dir(), 0o755).unwrap();
        let written = || {
            write_etc(
                &paths,
                &pod,
                Some(Ipv4Addr::new(10, 244, 0, 2)),
                "cluster.local",
                &current_user(),
            )
            .unwrap()
        };
        written();
        let hosts = fs::read_to_string(paths.etc("hosts")).unwrap();
        assert!(hosts.contains("127.0.0.1\tlocalhost\n") && hosts.contains("10.244.0.2\tweb\n"));
        assert_eq!(fs::read_to_string(paths.etc("hostname")).unwrap(), "web\n");
        // Containers of an earlier version use another location.
        let old = paths.old_etc("hosts");
        create_dir(old.parent().unwrap(), 0o755).unwrap();
        fs::write(&old, "x".repeat(10_000)).unwrap();
        written();
        assert_eq!(fs::read_to_string(old).unwrap(), hosts);
    }

    #[test]
    fn host_network_pod_has_the_nodes_hostname() {
        let temp = tempfile::tempdir().unwrap();
        let paths = paths(temp.path());
        let pod = Pod {
            metadata: Some(ObjectMeta {
                name: "web".into(),
                ..ObjectMeta::default()
            }),
            spec: Some(PodSpec {
                host_network: true,
                hostname: "own".into(),
                ..PodSpec::default()
            }),
            ..Pod::default()
        };
        create_dir(&paths.tmpfs_dir(), 0o755).unwrap();
        write_etc(&paths, &pod, None, "cluster.local", &current_user()).unwrap();
        let node = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
        assert_eq!(fs::read_to_string(paths.etc("hostname")).unwrap(), node);
    }

    #[test]
    fn emfile_is_not_mistaken_for_a_missing_resolv_conf() {
        // The limit applies to all threads, so the test runs again in its own process.
        const ALONE: &str = "BULKHEAD_TEST_ALONE";
        if std::env::var_os(ALONE).is_none() {
            let mut again = Command::new(std::env::current_exe().unwrap());
            again.arg("emfile_is_not_mistaken").env(ALONE, "1");
            let said = String::from_utf8(again.output().unwrap().stdout).unwrap();
            assert!(said.contains("ok. 1 passed"), "{said}");
            return;
        }
        let mut limit = getrlimit(Resource::Nofile);
        limit.current = Some(0);
        setrlimit(Resource::Nofile, limit).unwrap();
        let error = node_resolv_conf(false).expect_err("a transient error must be returned");
        let cause: &io::Error = error.source().unwrap().downcast_ref().unwrap();
        assert_eq!(cause.raw_os_error(), Some(Errno::MFILE.raw_os_error()));
    }

    #[test]
    fn removal_keeps_only_the_logs() {
        let temp = tempfile::tempdir().unwrap();
        let paths = paths(temp.path());
        for path in [
            paths.monitor.join("x"),
            paths.volume("v"),
            temp.path().join("log/ns_a_u1/c"),
        ] {
            fs::create_dir_all(path).unwrap();
        }
        assert!(paths.exist());
        remove_all(&paths).unwrap();
        remove_all(&paths).unwrap();
        assert!(!paths.exist());
        assert!(temp.path().join("log/ns_a_u1/c").exists());
    }
}
