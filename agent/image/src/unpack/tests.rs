//! Tests of layer unpacking with generated archives, including malicious ones.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};

use tar::{Builder, EntryType, Header};

use super::*;

/// Builds an archive from (name, type, content or link target). Names are written without validation, as a malicious tool would
/// write them.
fn build_archive(entries: &[(&str, EntryType, &str)]) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    for (name, kind, content) in entries {
        let mut header = Header::new_gnu();
        header.set_entry_type(*kind);
        header.set_mode(0o755);
        header.set_uid(7);
        header.set_gid(8);
        header.set_mtime(1_000_000_000);
        let raw = header.as_old_mut();
        raw.name[..name.len()].copy_from_slice(name.as_bytes());
        let data: &[u8] = match kind {
            Symlink | Link => {
                raw.linkname[..content.len()].copy_from_slice(content.as_bytes());
                &[]
            }
            _ => content.as_bytes(),
        };
        header.set_size(data.len() as u64);
        header.set_cksum();
        builder.append(&header, data).unwrap();
    }
    builder.into_inner().unwrap()
}

struct TestLayer {
    /// Contains `root` and its sibling `outside`, which no archive may modify.
    dir: tempfile::TempDir,
}

impl TestLayer {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("root")).unwrap();
        fs::write(dir.path().join("outside"), "untouched").unwrap();
        Self { dir }
    }

    fn unpack(&self, bytes: &[u8]) -> Result<UnpackSummary, UnpackError> {
        let root = File::open(self.root("")).unwrap();
        let result = unpack(root.as_fd(), &LowerLayers::default(), bytes, bytes.len() as u64);
        assert_eq!(
            fs::read_to_string(self.dir.path().join("outside")).unwrap(),
            "untouched"
        );
        assert_eq!(
            fs::read_dir(self.dir.path()).unwrap().count(),
            2,
            "nothing appears outside the root"
        );
        result
    }

    fn root(&self, path: &str) -> PathBuf {
        self.dir.path().join("root").join(path)
    }
}

use EntryType::{Block, Char, Directory, Fifo, Link, Regular, Symlink};

#[test]
fn files_keep_owner_mode_time_and_content() {
    let layer = TestLayer::new();
    let done = layer
        .unpack(&build_archive(&[
            ("bin/", Directory, ""),
            ("bin/sh", Regular, "shell"),
            ("bin/ash", Link, "bin/sh"),
            ("sh", Symlink, "/bin/sh"),
            ("pipe", Fifo, ""),
            ("not/listed/before", Regular, "x"),
        ]))
        .unwrap();
    assert_eq!(
        done,
        UnpackSummary {
            bytes: 6,
            skipped_devices: 0,
            id_max: 8,
            depends_on_lower_layers: true, // `not` and `listed`
        }
    );
    let sh = fs::metadata(layer.root("bin/sh")).unwrap();
    assert_eq!(
        (sh.uid(), sh.gid(), sh.permissions().mode() & 0o7777, sh.mtime()),
        (7, 8, 0o755, 1_000_000_000)
    );
    assert_eq!(fs::metadata(layer.root("bin/ash")).unwrap().ino(), sh.ino());
    assert_eq!(fs::metadata(layer.root("bin")).unwrap().mtime(), 1_000_000_000);
    assert_eq!(fs::read_link(layer.root("sh")).unwrap(), Path::new("/bin/sh"));
    assert!(fs::metadata(layer.root("pipe")).unwrap().file_type().is_fifo());
    assert_eq!(fs::read_to_string(layer.root("not/listed/before")).unwrap(), "x");
}

#[test]
fn paths_that_escape_the_root_are_rejected() {
    for name in ["../outside", "a/../../outside", "/../outside"] {
        let refused = TestLayer::new().unpack(&build_archive(&[(name, Regular, "bad")]));
        assert!(
            matches!(refused, Err(UnpackError::Refused { .. })),
            "{name}: {refused:?}"
        );
    }
}

#[test]
fn absolute_paths_stay_inside_the_root() {
    let layer = TestLayer::new();
    layer
        .unpack(&build_archive(&[("/etc/passwd", Regular, "inside")]))
        .unwrap();
    assert_eq!(fs::read_to_string(layer.root("etc/passwd")).unwrap(), "inside");
}

#[test]
fn symlinks_cannot_escape_the_root() {
    // Write through an absolute symlink, through a symlink with `..`, and over a symlink that stands in place of a file.
    let layer = TestLayer::new();
    layer
        .unpack(&build_archive(&[
            ("absolute", Symlink, "/tmp"),
            ("tmp/", Directory, ""),
            ("absolute/file", Regular, "1"),
            ("climbs", Symlink, "../../../.."),
            ("climbs/file", Regular, "2"),
            ("outside", Symlink, "../outside"),
            ("outside", Regular, "3"),
        ]))
        .unwrap();
    assert_eq!(fs::read_to_string(layer.root("tmp/file")).unwrap(), "1");
    assert_eq!(fs::read_to_string(layer.root("file")).unwrap(), "2");
    assert_eq!(fs::read_to_string(layer.root("outside")).unwrap(), "3");
}

#[test]
fn hard_links_out_of_the_layer_are_refused() {
    for target in ["../outside", "/../outside", "nowhere", "up/outside", "/"] {
        let refused = TestLayer::new().unpack(&build_archive(&[
            ("up", Symlink, "../.."),
            ("stolen", Link, target),
        ]));
        assert!(
            matches!(refused, Err(UnpackError::Refused { .. })),
            "{target}: {refused:?}"
        );
    }
}

#[test]
fn proc_magic_link_cannot_escape_the_root() {
    let layer = TestLayer::new();
    // Following this magic link would reach the host's root.
    let result = layer.unpack(&build_archive(&[
        ("p", Symlink, "/proc/self/root"),
        ("p/tmp/bulkhead-escape", Regular, "bad"),
    ]));
    assert!(!Path::new("/tmp/bulkhead-escape").exists());
    // The entry is either rejected or created under the layer's own root.
    if result.is_ok() {
        assert!(layer.root("proc/self/root/tmp/bulkhead-escape").exists());
    }
}

#[test]
fn device_nodes_are_skipped() {
    let layer = TestLayer::new();
    let done = layer
        .unpack(&build_archive(&[("dev/sda", Block, ""), ("dev/null", Char, "")]))
        .unwrap();
    assert_eq!(done.skipped_devices, 2);
    assert!(!layer.root("dev/sda").exists());
}

#[test]
fn whiteouts_are_converted_to_overlayfs_format() {
    let layer = TestLayer::new();
    layer
        .unpack(&build_archive(&[
            ("a/.wh.gone", Regular, ""),
            ("b/.wh..wh..opq", Regular, ""),
            ("c/kept", Regular, "1"),
            ("c/.wh.kept", Regular, ""),
        ]))
        .unwrap();
    let gone = fs::symlink_metadata(layer.root("a/gone")).unwrap();
    assert!(gone.file_type().is_char_device() && gone.rdev() == 0);
    let opaque = File::open(layer.root("b")).unwrap();
    let mut value = [0; 4];
    assert_eq!(
        rustix::fs::fgetxattr(&opaque, "trusted.overlay.opaque", &mut value),
        Ok(1)
    );
    assert_eq!(fs::read_to_string(layer.root("c/kept")).unwrap(), "1");
    let refused = TestLayer::new().unpack(&build_archive(&[("a/.wh...", Regular, "")]));
    assert!(matches!(refused, Err(UnpackError::Refused { .. })));
}

/// An archive of one empty file with a pax record.
fn archive_with_pax_record(key: &str, value: &[u8]) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    builder.append_pax_extensions([(key, value)]).unwrap();
    let mut header = Header::new_ustar();
    header.set_entry_type(Regular);
    header.set_path("file").unwrap();
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1);
    header.set_size(0);
    header.set_cksum();
    builder.append(&header, &[][..]).unwrap();
    builder.into_inner().unwrap()
}

#[test]
fn host_specific_xattrs_are_skipped() {
    for name in ["com.apple.provenance", "security.ima", "trusted.overlay.redirect"] {
        let layer = TestLayer::new();
        layer
            .unpack(&archive_with_pax_record(&format!("SCHILY.xattr.{name}"), b"1"))
            .unwrap();
        let mut value = [0; 4];
        let found = rustix::fs::lgetxattr(layer.root("file"), name, &mut value);
        assert!(found.is_err(), "{name}: {found:?}");
    }
}

#[test]
fn sparse_files_of_gnu_tar_are_unpacked_in_every_format() {
    use std::os::unix::fs::FileExt;
    let source = tempfile::tempdir().unwrap();
    let file = File::create(source.path().join("lastlog")).unwrap();
    for piece in 1..60 {
        file.write_all_at(b"content", piece << 15).unwrap();
    }
    file.set_len(2 << 20).unwrap();
    fs::write(source.path().join("next"), "after").unwrap();
    for format in [
        "--format=gnu",
        "--sparse-version=0.0",
        "--sparse-version=0.1",
        "--sparse-version=1.0",
    ] {
        let mut tar = std::process::Command::new("tar");
        tar.args(["--format=posix", format, "--sparse", "-c", "lastlog", "next"]);
        let packed = tar.current_dir(source.path()).output().unwrap();
        assert!(
            packed.status.success() && packed.stdout.len() < 1 << 20,
            "{format}"
        );
        let layer = TestLayer::new();
        layer.unpack(&packed.stdout).unwrap();
        for name in ["lastlog", "next"] {
            let original = fs::read(source.path().join(name)).unwrap();
            assert!(
                fs::read(layer.root(name)).unwrap() == original,
                "{format}: {name}"
            );
        }
    }
    let result = TestLayer::new().unpack(&archive_with_pax_record("GNU.sparse.major", b"1"));
    assert!(matches!(result, Err(UnpackError::Archive { .. })), "{result:?}");
}

#[test]
fn root_directory_entry_is_ignored() {
    for name in ["./", ".", "/", "a/.."] {
        let layer = TestLayer::new();
        layer.unpack(&build_archive(&[(name, Directory, "")])).unwrap();
        assert_ne!(fs::metadata(layer.root("")).unwrap().uid(), 7, "{name}");
    }
}

#[test]
fn lenient_headers_are_accepted_as_by_go_archive_tar() {
    let mut bytes = Vec::new();
    // A pre-POSIX directory, a directory and a link with a size but no content, and blank owner and time fields throughout.
    for (name, flag, size) in [
        ("old/", 0, 0),
        ("sized/", b'5', 4096),
        ("old/../file", b'0', 0),
        ("link", b'1', 9),
        ("pipe", b'6', 0),
    ] {
        let mut header = Header::new_old();
        header.set_mode(0o777);
        header.set_size(size);
        let raw = header.as_old_mut();
        raw.name[..name.len()].copy_from_slice(name.as_bytes());
        raw.linkname[..4].copy_from_slice(b"file");
        (raw.linkflag, raw.mtime) = ([flag], [0; 12]);
        header.set_cksum();
        bytes.extend(header.as_bytes());
    }
    let layer = TestLayer::new();
    layer.unpack(&bytes).unwrap();
    assert!(layer.root("old").is_dir() && layer.root("sized").is_dir());
    assert_eq!(fs::metadata(layer.root("link")).unwrap().nlink(), 2);
    assert_eq!(fs::metadata(layer.root("pipe")).unwrap().mode() & 0o777, 0o777);
}

#[test]
fn a_later_entry_replaces_an_earlier_one() {
    let layer = TestLayer::new();
    layer
        .unpack(&build_archive(&[
            ("x/deep/file", Regular, "1"),
            ("x", Regular, "a file now"),
            ("y", Regular, "1"),
            ("y/", Directory, ""),
            ("y/in", Regular, "2"),
        ]))
        .unwrap();
    assert_eq!(fs::read_to_string(layer.root("x")).unwrap(), "a file now");
    assert_eq!(fs::read_to_string(layer.root("y/in")).unwrap(), "2");
}

#[test]
fn every_valid_uid_is_accepted() {
    for (owner, taken) in [(65_536, true), (u32::MAX - 1, true), (u32::MAX, false)] {
        let layer = TestLayer::new();
        let done = layer.unpack(&archive_with_pax_record("uid", owner.to_string().as_bytes()));
        match done {
            Ok(done) if taken => assert_eq!(done.id_max, owner),
            Err(UnpackError::Refused { .. }) if !taken => continue,
            done => panic!("{owner}: {done:?}"),
        }
        assert_eq!(fs::metadata(layer.root("file")).unwrap().uid(), owner);
    }
}

#[test]
fn xattr_values_may_contain_newlines() {
    let layer = TestLayer::new();
    let value = b"\n\x00a\n\n7 a=b\n";
    layer
        .unpack(&archive_with_pax_record("SCHILY.xattr.user.note", value))
        .unwrap();
    let mut found = [0; 64];
    let length = rustix::fs::lgetxattr(layer.root("file"), "user.note", &mut found).unwrap();
    assert_eq!(&found[..length], value);
    // CAP_NET_BIND_SERVICE, plus capabilities whose bits encode a newline byte.
    let capability = [1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 10, 0, 0, 0, 0, 0, 0, 0];
    layer
        .unpack(&archive_with_pax_record(
            "SCHILY.xattr.security.capability",
            &capability,
        ))
        .unwrap();
    let length = rustix::fs::lgetxattr(layer.root("file"), "security.capability", &mut found).unwrap();
    assert_eq!(&found[..length], capability);
}

#[test]
fn decompression_bomb_is_rejected() {
    // 65 GiB of zeros that take a few bytes: refused by the header alone.
    let mut header = Header::new_gnu();
    header.set_entry_type(Regular);
    header.set_path("zeros").unwrap();
    header.set_mode(0o644);
    header.set_size(65 << 30);
    header.set_cksum();
    let refused = TestLayer::new().unpack(header.as_bytes());
    assert!(
        matches!(refused, Err(UnpackError::TooLarge { .. })),
        "{refused:?}"
    );
}

#[test]
fn whiteout_content_counts_towards_the_size_limit() {
    // The content of a whiteout is skipped, but must still be read.
    let mut header = Header::new_gnu();
    header.set_entry_type(Regular);
    header.set_path(".wh.file").unwrap();
    header.set_size(65 << 30);
    header.set_cksum();
    let refused = TestLayer::new().unpack(header.as_bytes());
    assert!(
        matches!(refused, Err(UnpackError::TooLarge { .. })),
        "{refused:?}"
    );
}

#[test]
fn zeros_are_written_as_holes() {
    let layer = TestLayer::new();
    let content = format!("a{}b{}", "\0".repeat(1 << 20), "\0".repeat(1 << 20));
    layer
        .unpack(&build_archive(&[
            ("file", Regular, &content),
            ("empty", Regular, ""),
        ]))
        .unwrap();
    assert_eq!(fs::read_to_string(layer.root("file")).unwrap(), content);
    let meta = fs::metadata(layer.root("file")).unwrap();
    assert!(meta.blocks() * 512 < 1 << 20, "{} blocks", meta.blocks());
    assert_eq!(fs::metadata(layer.root("empty")).unwrap().len(), 0);
}

#[test]
fn directories_above_the_depth_limit_are_rejected() {
    // Each link leads 40 directories further down.
    let down = "d/".repeat(40);
    let names: Vec<(String, String)> = (0..8)
        .map(|number| match number {
            0 => (format!("{down}f"), down.clone()),
            _ => (
                format!("l{}/{down}f", number - 1),
                format!("l{}/{down}", number - 1),
            ),
        })
        .collect();
    let links: Vec<String> = (0..8).map(|number| format!("l{number}")).collect();
    let entries = |count: usize| -> Vec<(&str, EntryType, &str)> {
        names
            .iter()
            .zip(&links)
            .take(count)
            .flat_map(|((file, target), link)| {
                [
                    (file.as_str(), Regular, ""),
                    (link.as_str(), Symlink, target.as_str()),
                ]
            })
            .collect()
    };
    TestLayer::new().unpack(&build_archive(&entries(6))).unwrap();
    let refused = TestLayer::new().unpack(&build_archive(&entries(8)));
    assert!(
        matches!(&refused, Err(UnpackError::Refused { reason, .. }) if reason.contains("deeper")),
        "{refused:?}"
    );
}

#[test]
fn rejected_path_is_escaped_and_truncated_in_errors() {
    let refused = TestLayer::new()
        .unpack(&build_archive(&[("../\u{1b}[2J\n", Regular, "")]))
        .unwrap_err();
    assert!(
        refused.to_string().chars().all(|c| !c.is_control()),
        "{refused:?}"
    );
    assert_eq!(
        escape_for_display(Path::new(&"n".repeat(5000))).as_os_str().len(),
        259
    );
}

#[test]
fn truncated_archive_fails_and_empty_archive_succeeds() {
    let bytes = build_archive(&[("file", Regular, "some content")]);
    for cut in [100, 511, 513, 515] {
        assert!(
            matches!(
                TestLayer::new().unpack(&bytes[..cut]),
                Err(UnpackError::Archive { .. })
            ),
            "cut at {cut}"
        );
    }
    assert!(TestLayer::new().unpack(&[]).is_ok_and(|done| done.bytes == 0));
}

#[path = "../../../../tests/fuzz/checks/layer.rs"]
mod layer_checks;

/// Replays the fuzzer's corpus, so that every input that `tests/fuzz` has found remains a regression test.
#[test]
fn fuzz_corpus_never_escapes_or_creates_forbidden_files() {
    testkit::corpus::replay("layer", |bytes| {
        layer_checks::layer(bytes, |root, bytes| {
            let read =
                super::super::layer::read(root, &LowerLayers::default(), bytes, bytes.len() as u64, true);
            read.map(|layer| layer.unpacked.bytes)
                .map_err(|error| error.to_string())
        });
    });
}

#[test]
fn remove_stops_at_a_mount_point() {
    if !nix::unistd::geteuid().is_root() {
        testkit::skip("remove_stops_at_a_mount_point", "needs root");
        return;
    }
    // Use a private mount namespace, so that the mount disappears with the thread.
    let tried = std::thread::spawn(|| {
        use nix::mount::{MsFlags, mount};
        let none = None::<&str>;
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        let temp = tempfile::tempdir().unwrap();
        let share = temp.path().join("tree/share");
        fs::create_dir_all(&share).unwrap();
        mount(Some("tmpfs"), &share, Some("tmpfs"), MsFlags::empty(), none).unwrap();
        fs::write(share.join("file"), "theirs").unwrap();
        let directory = File::open(temp.path()).unwrap();
        assert_eq!(remove(directory.as_fd(), "tree".as_ref(), 0), Err(Errno::XDEV));
        assert_eq!(fs::read(share.join("file")).unwrap(), b"theirs");
        nix::mount::umount(&share).unwrap();
        remove(directory.as_fd(), "tree".as_ref(), 0).unwrap();
    });
    tried.join().unwrap();
}
