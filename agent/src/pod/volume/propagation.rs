//! Mount propagation between the node and a container (Kubernetes, "Volumes", "Mount propagation"). The kernel propagates only within a
//! peer group, so a volume outside any peer group is rejected; it would otherwise silently propagate nothing.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::VolumeError;
use crate::host::files::file_error;

/// Returns the bind mount's option. Fails if the mount that contains the volume cannot propagate.
pub(super) fn mount_option(propagation: &str, source: &Path) -> Result<&'static str, VolumeError> {
    let (option, groups): (_, &[&str]) = match propagation {
        "HostToContainer" => ("rslave", &["shared:", "master:"][..]),
        "Bidirectional" => ("rshared", &["shared:"][..]),
        _ => return Ok("rprivate"),
    };
    let fields = optional_fields(source).map_err(file_error("find the mount of", source));
    let fields = fields.map_err(VolumeError::HostPath)?;
    let is_in_one = fields
        .iter()
        .any(|field| groups.iter().any(|group| field.starts_with(group)));
    match is_in_one {
        true => Ok(option),
        false => Err(VolumeError::Propagation {
            path: source.to_owned(),
            propagation: propagation.to_owned(),
        }),
    }
}

/// Returns the optional mountinfo fields, such as `shared:1`, of the mount that contains a path.
fn optional_fields(path: &Path) -> io::Result<Vec<String>> {
    let file = File::options()
        .read(true)
        .custom_flags(libc::O_PATH | libc::O_CLOEXEC)
        .open(path)?;
    let about = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    let id = about.lines().find_map(|line| line.strip_prefix("mnt_id:"));
    let id = id.map(str::trim).unwrap_or_default();
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    Ok(parse_optional_fields(&mounts, id))
}

/// Finds the optional fields of the mount with this id in a mountinfo file (proc_pid_mountinfo(5)).
fn parse_optional_fields(mounts: &str, id: &str) -> Vec<String> {
    let line = mounts.lines().find(|line| line.split(' ').next() == Some(id));
    let fields = line.into_iter().flat_map(|line| line.split(' ').skip(6));
    fields
        .take_while(|field| *field != "-")
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn optional_fields_end_at_the_dash() {
        let mounts = "21 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
                      22 21 8:2 / /a rw shared:3 master:1 - ext4 /dev/sda2 rw\n\
                      23 21 8:3 / /shared:4 rw - ext4 /dev/sda3 rw\n";
        assert_eq!(parse_optional_fields(mounts, "21"), ["shared:1"]);
        assert_eq!(parse_optional_fields(mounts, "22"), ["shared:3", "master:1"]);
        assert!(
            parse_optional_fields(mounts, "23").is_empty() && parse_optional_fields(mounts, "2").is_empty()
        );
    }

    #[test]
    fn private_propagation_does_not_check_the_mount() {
        let absent = Path::new("/nowhere/at/all");
        for said in ["", "None"] {
            assert_eq!(mount_option(said, absent).unwrap(), "rprivate");
        }
        assert!(mount_option("HostToContainer", absent).is_err());
    }
}
