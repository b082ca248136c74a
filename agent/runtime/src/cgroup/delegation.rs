//! Cgroup ownership. With cgroup v2, an init system in a container can manage its own subtree.

use std::fs;
use std::io;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};

use oci_spec::runtime::{LinuxIdMapping, LinuxNamespaceType, Spec};

use super::{Cgroup, CgroupError, Layout, file_error};

/// The kernel's list of the files that the owner of a delegated cgroup needs.
const DELEGATE_LIST_PATH: &str = "/sys/kernel/cgroup/delegate";
/// runtime-spec 1.2, config-linux.md, Cgroup ownership: if there is no such file "the runtime MUST fall back to" these.
const DEFAULT_DELEGATED_FILES: &str = "cgroup.procs\ncgroup.subtree_control\ncgroup.threads\n";

/// Returns the host UID that should own the cgroup. Per config-linux.md, Cgroup ownership, there is an owner only if the
/// container has its own cgroup namespace and a writable `cgroup` mount on /sys/fs/cgroup.
pub fn delegation_owner(config: &Spec) -> Option<u32> {
    let linux = config.linux().as_ref()?;
    let own = |kind: LinuxNamespaceType| {
        let mut all = linux.namespaces().iter().flatten();
        all.any(|one| one.typ() == kind && one.path().as_ref().is_none_or(|path| path.as_os_str().is_empty()))
    };
    let writable = config.mounts().iter().flatten().any(|mount| {
        let options = mount.options().as_deref().unwrap_or_default();
        mount.source().as_deref() == Some(Path::new("cgroup"))
            && mount.destination() == Path::new("/sys/fs/cgroup")
            && !options.iter().any(|option| option == "ro")
    });
    if !own(LinuxNamespaceType::Cgroup) || !writable {
        return None;
    }
    let uid = config
        .process()
        .as_ref()
        .map_or(0, |process| process.user().uid());
    if !own(LinuxNamespaceType::User) {
        // Without a user namespace, the UID is a host UID. For a joined user namespace, the mapping is unknown.
        let joined = linux
            .namespaces()
            .iter()
            .flatten()
            .any(|one| one.typ() == LinuxNamespaceType::User);
        return (!joined).then_some(uid);
    }
    host_id(linux.uid_mappings().as_deref().unwrap_or_default(), uid)
}

/// Maps a container ID to the host ID.
pub(crate) fn host_id(maps: &[LinuxIdMapping], id: u32) -> Option<u32> {
    maps.iter().find_map(|map| {
        let offset = id
            .checked_sub(map.container_id())
            .filter(|offset| *offset < map.size())?;
        map.host_id().checked_add(offset)
    })
}

/// Returns the files to chown, given the content of `DELEGATE_LIST_PATH`.
fn delegated_files(kernel_list: Option<&str>) -> Vec<&str> {
    kernel_list
        .unwrap_or(DEFAULT_DELEGATED_FILES)
        .lines()
        .map(str::trim)
        .filter(|name| !name.is_empty() && !name.contains('/'))
        .collect()
}

fn chown_cgroup(directory: &Path, files: &[&str], uid: u32) -> Result<(), CgroupError> {
    let fail = |path: &Path| {
        let path = path.to_owned();
        move |source| CgroupError::File {
            action: "change the owner of",
            path,
            value: Some(uid.to_string()),
            source,
        }
    };
    chown(directory, Some(uid), None).map_err(fail(directory))?;
    for path in files.iter().map(|name| directory.join(name)) {
        match chown(&path, Some(uid), None) {
            // "not all files listed [...] necessarily exist in every cgroup. Runtimes MUST NOT fail in this scenario".
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            given => given.map_err(fail(&path))?,
        }
    }
    Ok(())
}

impl Cgroup {
    /// Delegates the cgroup to a user. Does nothing on v1, where delegation is unsafe.
    pub fn delegate_to(&self, uid: u32) -> Result<(), CgroupError> {
        let Layout::V2 { mount } = self.layout() else {
            return Ok(());
        };
        let path = PathBuf::from(DELEGATE_LIST_PATH);
        let kernel_list = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            text => Some(text.map_err(file_error("read", &path))?),
        };
        chown_cgroup(
            &mount.join(&self.path),
            &delegated_files(kernel_list.as_deref()),
            uid,
        )
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use serde_json::{Value, json};

    use super::*;

    fn owner(change: impl FnOnce(&mut Value)) -> Option<u32> {
        let mut config = json!({
            "ociVersion": "1.2.0",
            "process": {"user": {"uid": 5, "gid": 0}, "cwd": "/", "args": ["x"]},
            "mounts": [{"destination": "/sys/fs/cgroup", "type": "cgroup", "source": "cgroup", "options": ["nosuid"]}],
            "linux": {"namespaces": [{"type": "cgroup"}]},
        });
        change(&mut config);
        delegation_owner(&serde_json::from_value(config).unwrap())
    }

    /// config-linux.md, Cgroup ownership: "if and only if".
    #[test]
    fn delegation_needs_a_cgroup_namespace_and_writable_mount() {
        assert_eq!(owner(|_| {}), Some(5));
        let maps = json!([{"containerID": 0, "hostID": 1000, "size": 3}, {"containerID": 5, "hostID": 70, "size": 1}]);
        assert_eq!(
            owner(|config| {
                config["linux"]["namespaces"] = json!([{"type": "cgroup"}, {"type": "user"}]);
                config["linux"]["uidMappings"] = maps.clone();
            }),
            Some(70)
        );
        let none: [fn(&mut Value); 5] = [
            |config| config["mounts"][0]["options"] = json!(["ro"]),
            |config| config["mounts"][0]["destination"] = json!("/cgroup"),
            |config| config["mounts"][0]["source"] = json!("x"),
            |config| config["linux"]["namespaces"] = json!([]),
            |config| config["linux"]["namespaces"] = json!([{"type": "cgroup", "path": "/x"}]),
        ];
        for change in none {
            assert_eq!(owner(change), None);
        }
    }

    #[test]
    fn delegation_chowns_only_listed_files_that_exist() {
        if !nix::unistd::geteuid().is_root() {
            return testkit::skip("delegation_chowns_only_listed_files_that_exist", "not root");
        }
        assert_eq!(
            delegated_files(None),
            ["cgroup.procs", "cgroup.subtree_control", "cgroup.threads"]
        );
        let kernel_list = "cgroup.procs\nmemory.oom.group\nmemory.reclaim\n";
        assert_eq!(
            delegated_files(Some(kernel_list)),
            ["cgroup.procs", "memory.oom.group", "memory.reclaim"]
        );
        let group = tempfile::tempdir().unwrap();
        for name in ["cgroup.procs", "memory.max"] {
            fs::write(group.path().join(name), "").unwrap();
        }
        chown_cgroup(group.path(), &delegated_files(Some(kernel_list)), 77).unwrap();
        let owner = |name: &str| fs::metadata(group.path().join(name)).unwrap().uid();
        assert_eq!(
            (owner(""), owner("cgroup.procs"), owner("memory.max")),
            (77, 77, 0)
        );
    }
}
