//! Builds the test image from the machine's busybox, C library and `getent`.

use tar::EntryType;

use agent_image::{RootfsDefaults, Store};

const FILES: [&str; 4] = [
    "usr/bin/busybox",
    "usr/bin/getent",
    #[cfg(target_arch = "x86_64")]
    "lib64/ld-linux-x86-64.so.2",
    #[cfg(target_arch = "x86_64")]
    "lib/x86_64-linux-gnu/libc.so.6",
    #[cfg(target_arch = "aarch64")]
    "lib/ld-linux-aarch64.so.1",
    #[cfg(target_arch = "aarch64")]
    "lib/aarch64-linux-gnu/libc.so.6",
];

/// Imports the image into a store as `hello:1`.
pub(crate) fn import(store: &Store) {
    let file = store.spool().unwrap();
    let mut archive = tar::Builder::new(&file.file);
    for path in FILES {
        let name = path.trim_start_matches("usr/");
        archive.append_path_with_name(format!("/{path}"), name).unwrap();
    }
    let header = |kind, size| {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(size);
        header.set_mode(0o777);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        header
    };
    for applet in ["sh", "sleep", "cat", "echo", "id", "hostname"] {
        let mut link = header(EntryType::Symlink, 0);
        archive
            .append_link(&mut link, format!("bin/{applet}"), "busybox")
            .unwrap();
    }
    for directory in ["etc", "proc", "sys", "dev", "tmp"] {
        let mut directory_header = header(EntryType::Directory, 0);
        archive
            .append_data(&mut directory_header, directory, std::io::empty())
            .unwrap();
    }
    let order = b"hosts: files dns\n";
    let mut regular = header(EntryType::Regular, order.len() as u64);
    archive
        .append_data(&mut regular, "etc/nsswitch.conf", order.as_slice())
        .unwrap();
    archive.finish().unwrap();
    let defaults = RootfsDefaults {
        cmd: vec!["sh".into()],
    };
    store.import(&file.file, Some("hello:1"), &defaults).unwrap();
}
