//! Creates the installed service's directories when root runs the setup. They belong to the service's user.

use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::path::Path;

/// Finds the uid and gid of the service's user in the contents of passwd(5).
pub fn service_user(users: &str) -> Option<(u32, u32)> {
    let mut fields = users
        .lines()
        .find_map(|line| line.strip_prefix("bulkhead:"))?
        .split(':')
        .skip(1); // the password
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

/// Creates a directory for the service, like `deploy/controller/setup`. An existing directory is not changed.
pub fn create_owned_by((user, group): (u32, u32), directory: &Path) -> std::io::Result<()> {
    if directory.exists() {
        return Ok(());
    }
    if let Some(above) = directory.parent().filter(|above| !above.exists()) {
        std::fs::create_dir_all(above)?;
        // The service must be able to traverse the parent, regardless of the umask.
        std::fs::set_permissions(above, std::fs::Permissions::from_mode(0o755))?;
    }
    std::fs::DirBuilder::new().mode(0o700).create(directory)?;
    chown(directory, Some(user), Some(group))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn service_user_is_matched_by_exact_name() {
        let users = "root:x:0:0:root:/root:/bin/sh\nbulkheads:x:7:7::/:/bin/sh\nbulkhead:x:998:997:Bulkhead:/var:/sbin/nologin\n";
        assert_eq!(service_user(users), Some((998, 997)));
        assert_eq!(service_user("root:x:0:0:root:/root:/bin/sh\n"), None);
    }

    #[test]
    fn recreated_directory_is_owned_by_service_user() {
        if !rustix::process::geteuid().is_root() {
            return; // only root can chown
        }
        let top = tempfile::tempdir().unwrap();
        let directory = top.path().join("bulkhead/controller");
        create_owned_by((12_345, 12_346), &directory).unwrap();
        let seen = |path: &Path| {
            let seen = std::fs::metadata(path).unwrap();
            (seen.uid(), seen.gid(), seen.mode() & 0o777)
        };
        assert_eq!(seen(&directory), (12_345, 12_346, 0o700));
        assert_eq!(seen(&top.path().join("bulkhead")), (0, 0, 0o755));
        create_owned_by((1, 1), &directory).unwrap();
        assert_eq!(
            seen(&directory),
            (12_345, 12_346, 0o700),
            "an existing directory was changed"
        );
    }
}
