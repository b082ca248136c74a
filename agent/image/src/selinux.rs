//! SELinux labels of the image store. An overlay mount has its own label, but a memory-mapped file has the label of its layer
//! (before Linux 6.5, for every protection check). Containers must therefore be allowed to read the layer's label.

use std::path::Path;

use super::ImageError;

/// Containers may read and execute files with this label, but not modify them. Every MCS category pair can read level `s0`.
const LABEL: &[u8] = b"system_u:object_r:container_ro_file_t:s0";
/// The directories in which layers are created. New files inherit the directory's SELinux type.
const DIRECTORIES: [&str; 3] = ["layers", "shifted", "tmp"];

/// Labels the store's directories if SELinux is enabled and the policy defines the type.
pub(super) fn label_store(store: &Path) -> Result<(), ImageError> {
    if !Path::new("/sys/fs/selinux/enforce").exists() {
        return Ok(());
    }
    for name in DIRECTORIES {
        let path = store.join(name);
        match rustix::fs::lsetxattr(&path, "security.selinux", LABEL, rustix::fs::XattrFlags::empty()) {
            // A file system without label support uses one label for all of its files.
            Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => {}
            Err(rustix::io::Errno::INVAL) => {
                tracing::warn!("the SELinux policy does not define container_ro_file_t; see deploy/selinux");
            }
            Err(error) => return Err(ImageError::io("label", &path)(error.into())),
        }
    }
    Ok(())
}
