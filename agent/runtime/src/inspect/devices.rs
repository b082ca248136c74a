//! Compares a container's additional devices with the nodes in its root and with its device cgroup.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use nix::libc;
use oci_spec::runtime::{LinuxDevice, LinuxDeviceCgroup};
use sys::path::{self, Resolve};

use super::{InspectError, LayerComparison, read_error};
use crate::cgroup::{Cgroup, format_v1_rule};
use crate::defaults;
use crate::spec::ContainerSpec;

/// Returns the row `devices`, or `None` for a container that may open only the default devices, or all devices.
///
/// A missing node does not weaken the isolation, but a rule beyond the specification does. Only cgroup v1 lists its rules.
pub fn compare_devices(
    pid: i32,
    cgroup: &Cgroup,
    spec: &ContainerSpec,
) -> Result<Option<LayerComparison>, InspectError> {
    let Some(linux) = spec.config.linux() else {
        return Ok(None);
    };
    let rules = linux
        .resources()
        .iter()
        .flat_map(|resources| resources.devices().iter().flatten());
    let mut allowed = Vec::from_iter(rules.filter(|rule| rule.allow()).cloned());
    if allowed.is_empty() || allowed.iter().any(|rule| rule.major().is_none()) {
        return Ok(None);
    }
    let path = PathBuf::from(format!("/proc/{pid}/root"));
    let root = fs::File::open(&path).map_err(|source| read_error(pid, path, source))?;
    let devices = || linux.devices().iter().flatten();
    let missing = list_paths(devices().filter(|device| has_node(&root, device) != Some(true)));
    let mut observed = match missing.is_empty() {
        true => format!("{} present", devices().count()),
        false => format!("missing: {missing}"),
    };
    let mut isolated = true;
    if let Some(directory) = cgroup.controller("devices").filter(|_| !cgroup.layout().is_v2()) {
        let path = directory.join("devices.list");
        let list = fs::read_to_string(&path).map_err(|source| read_error(pid, path, source))?;
        allowed.extend(defaults::device_rules());
        let excess = find_excess_rule(&list, &allowed);
        isolated = excess.is_none();
        observed.push_str(&excess.map_or(", others denied".to_owned(), |rule| {
            format!(", also allowed: {rule}")
        }));
    }
    Ok(Some(LayerComparison {
        layer: "devices",
        expected: list_paths(devices()),
        observed,
        isolated,
    }))
}

fn list_paths<'a>(devices: impl Iterator<Item = &'a LinuxDevice>) -> String {
    Vec::from_iter(devices.map(|device| device.path().to_string_lossy())).join(",")
}

fn has_node(root: &fs::File, device: &LinuxDevice) -> Option<bool> {
    let inside = CString::new(device.path().as_os_str().as_bytes()).ok()?;
    let node = path::open(root.as_fd(), &inside, libc::O_PATH, 0, Resolve::InRoot).ok()?;
    Some(path::stat(node.as_fd()).ok()?.rdev == path::makedev(device.major() as u32, device.minor() as u32))
}

/// Returns the first line of `devices.list` that the rules do not cover. The kernel merges the letters of rules for one device.
fn find_excess_rule<'a>(list: &'a str, allowed: &[LinuxDeviceCgroup]) -> Option<&'a str> {
    let lines = Vec::from_iter(allowed.iter().map(format_v1_rule));
    let mut letters = BTreeMap::<&str, String>::new();
    for (device, access) in lines.iter().filter_map(|line| line.rsplit_once(' ')) {
        letters.entry(device).or_default().push_str(access);
    }
    list.lines().find(|line| {
        let (device, access) = line.rsplit_once(' ').unwrap_or_default();
        !letters
            .get(device)
            .is_some_and(|allowed| access.chars().all(|letter| allowed.contains(letter)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_device_or_access_is_an_excess_rule() {
        let allowed = defaults::device_rules();
        assert_eq!(find_excess_rule("c *:* m\nc 1:3 rw\n", &allowed), None);
        for line in ["a *:* rwm", "c *:* rm", "b 1:3 r"] {
            assert_eq!(find_excess_rule(line, &allowed), Some(line));
        }
    }
}
