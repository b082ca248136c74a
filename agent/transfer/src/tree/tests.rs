use std::fs;
use std::os::unix::fs::symlink;

use rustix::fs::{CWD, FileType};

use super::*;
use crate::test_trees::{describe, fill, list, open, temporary};

fn own_attributes() -> Attributes {
    Attributes {
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
        mode: 0o700,
        ..Attributes::default()
    }
}

#[test]
fn reader_yields_every_path_in_sorted_order() {
    let root = temporary();
    fill(root.path());
    // As bytes, `a/b` sorts after `a.b`.
    fs::create_dir_all(root.path().join("a/b")).unwrap();
    fs::write(root.path().join("a.b"), "").unwrap();
    let entries = Reader::new(open(root.path()).as_fd()).unwrap();
    let paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path).collect();
    assert_eq!(paths, list(root.path()));
}

#[test]
fn entry_that_became_a_link_or_a_pipe_is_not_opened() {
    let (root, outside) = (temporary(), temporary());
    let (file, secret) = (root.path().join("file"), outside.path().join("secret"));
    fs::write(&file, "").unwrap();
    fs::write(&secret, "").unwrap();
    let entry = Reader::new(open(root.path()).as_fd())
        .unwrap()
        .last()
        .unwrap()
        .unwrap();
    assert!(entry.open().unwrap().is_some());
    fs::remove_file(&file).unwrap();
    symlink(&secret, &file).unwrap();
    assert!(entry.open().unwrap().is_none());
    fs::remove_file(&file).unwrap();
    rustix::fs::mknodat(CWD, &file, FileType::Fifo, Mode::RWXU, 0).unwrap();
    assert!(entry.open().unwrap().is_none());
}

#[test]
fn writer_changes_nothing_outside_its_root() {
    let (root, outside) = (temporary(), temporary());
    let secret = outside.path().join("secret");
    fs::write(&secret, "secret").unwrap();
    let before = describe(outside.path());
    let mut writer = Writer::new(open(root.path()).as_fd(), Origin::User).unwrap();
    for (name, target) in [("out", outside.path()), ("one", &secret), ("two", &secret)] {
        let link = Kind::Symlink(target.into());
        writer.create(Path::new(name), &link, &own_attributes()).unwrap();
    }
    let up = Path::new("..")
        .join(outside.path().file_name().unwrap())
        .join("secret");
    for path in [Path::new("out/secret"), Path::new("out/new/file"), &up, &secret] {
        let escapes = |error| matches!(error, TreeError::Escape { .. });
        assert!(writer.create_file(path).is_err_and(escapes), "{path:?}");
        assert!(writer.remove(path).is_err_and(escapes), "{path:?}");
        assert!(
            writer.hard_link(Path::new("link"), path).is_err_and(escapes),
            "{path:?}"
        );
        assert!(writer.open_file(path).is_err(), "{path:?}");
    }
    // These act on the links themselves.
    assert!(writer.open_file(Path::new("one")).is_err());
    writer.hard_link(Path::new("link"), Path::new("one")).unwrap();
    writer.create_file(Path::new("two")).unwrap();
    writer
        .create(Path::new("out"), &Kind::Directory, &own_attributes())
        .unwrap();
    writer.finish().unwrap();
    assert!(root.path().join("link").is_symlink());
    assert_eq!(describe(outside.path()), before);
}

#[test]
fn paths_beyond_the_limits_are_refused() {
    let root = temporary();
    let mut writer = Writer::new(open(root.path()).as_fd(), Origin::User).unwrap();
    let is_limit = |error| matches!(error, TreeError::Limit { .. });
    let deepest: PathBuf = ["d"; DEPTH_MAX].iter().collect();
    writer
        .create(&deepest, &Kind::Directory, &own_attributes())
        .unwrap();
    assert!(writer.create_file(&deepest.join("f")).is_err_and(is_limit));
    let long: PathBuf = vec!["n".repeat(255); 17].iter().collect();
    assert!(writer.create_file(&long).is_err_and(is_limit));
    let walk = || {
        Reader::new(open(root.path()).as_fd())
            .unwrap()
            .collect::<Result<Vec<_>, _>>()
    };
    assert_eq!(walk().unwrap().len(), DEPTH_MAX + 1);
    fs::write(root.path().join(deepest).join("f"), "").unwrap();
    assert!(walk().is_err_and(is_limit));
}

#[test]
fn user_cannot_create_devices_or_privileged_attributes() {
    let root = temporary();
    let mut writer = Writer::new(open(root.path()).as_fd(), Origin::User).unwrap();
    let attributes = Attributes {
        xattrs: vec![(b"trusted.overlay.opaque".to_vec(), b"y".to_vec())],
        ..own_attributes()
    };
    writer
        .create(Path::new("null"), &Kind::CharDevice(0x103), &attributes)
        .unwrap();
    writer
        .create(Path::new("d"), &Kind::Directory, &attributes)
        .unwrap();
    assert_eq!(
        writer.finish().unwrap(),
        [
            r#"left out device nodes: 1, the first at "./null""#,
            r#"left out privileged extended attributes: 1, the first at "./d""#
        ]
    );
    assert_eq!(list(root.path()), ["", "d"].map(PathBuf::from));
    assert!(describe(root.path())[Path::new("d")].ends_with("{}"));
}
